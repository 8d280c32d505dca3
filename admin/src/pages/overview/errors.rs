//! The overview's groups of dead letters. Each has its own chart, which shows when its error began and ended.

use std::cmp::Reverse;
use std::collections::HashMap;

use einmal::Timestamp;
use einmal::operator::{Filter, Group, Operator, OperatorError};
use maud::{Html, html};

use crate::chart::TimeAxis;
use crate::pages::dead_letters::{group_link, group_title};
use crate::text::{count, number, relative_time, short_text};

const MAX_GROUPS: usize = 5;

/// Returns each group with its counts along `axis`. The groups that grew most in that period come first, so that a
/// large old group does not hide a new error.
/// `operator` should be a snapshot, so that the counts agree.
pub(super) async fn read(
    operator: &Operator,
    axis: TimeAxis,
) -> Result<Vec<(Group, Vec<u64>)>, OperatorError> {
    let filter = Filter::default();
    let groups = operator.groups(&filter).await?;
    let series = operator.dead_letter_series(&filter, axis.start, axis.period.step(), axis.steps).await?;
    let key = |group: &Group| (group.scope.clone(), group.reason.clone(), group.id.clone());
    let mut series: HashMap<_, _> =
        series.into_iter().map(|series| (key(&series.group), series.counts)).collect();
    let with_counts = |group| {
        let counts = series.remove(&key(&group)).unwrap_or_default();
        (group, counts)
    };
    let mut groups: Vec<_> = groups.into_iter().map(with_counts).collect();
    groups.sort_by_cached_key(|(group, counts)| Reverse((counts.iter().sum::<u64>(), group.count)));
    Ok(groups)
}

pub(super) fn render(groups: &[(Group, Vec<u64>)], axis: TimeAxis, now: Timestamp) -> Html {
    // With separate scales, a trickle would look like an outage.
    let scale = groups.iter().take(MAX_GROUPS).flat_map(|(_, counts)| counts).copied().max().unwrap_or(1);
    html! {
        @for (group, counts) in groups.iter().take(MAX_GROUPS) {
            article.trend {
                span.number { (number(group.count)) }
                div {
                    h3 { a href=(group_link(group)) { (group_title(group)) } }
                    small {
                        (short_text(&group.scope)) " · first " (relative_time(group.first_at, now))
                        " · last\u{a0}" (relative_time(group.last_at, now))
                    }
                }
                (axis.chart("Dead letters", "bad", counts, scale))
            }
        }
        @if groups.is_empty() {
            p.empty {
                "There are no dead letters in the store. Run einmal collect to import those that exist only in a broker."
            }
        } @else {
            p.heading {
                a href="letters" {
                    @if groups.len() > MAX_GROUPS { "View all " (count(groups.len() as u64, "error")) }
                    @else { "View all dead letters" }
                }
                small { "Counts per " (axis.step_name()) ". Times are in UTC." }
            }
        }
    }
}
