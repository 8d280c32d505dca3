//! The overview's charts of what the workers did, and the links that choose their period and scope.

use einmal::operator::{Activity, ActivityPoint, Period};
use maud::{Html, html};

use crate::chart::TimeAxis;
use crate::params::Params;
use crate::text::{number, short_text};

/// The query parameters that configure the charts.
pub(super) const PARAMS: [&str; 2] = ["period", "scope"];

fn link(query: &Params, name: &str, value: &str, section: &str) -> String {
    format!("{}#{section}", query.only(&PARAMS).with(name, value).link("overview"))
}

pub(super) fn periods(query: &Params, current: Period, section: &str) -> Html {
    html! {
        .pills role="group" aria-label="Period of the charts" {
            @for (period, value, name) in [(Period::Hour, "", "Last hour"), (Period::Day, "day", "Last 24 hours")] {
                a href=(link(query, "period", value, section)) aria-current=[(period == current).then_some("true")] {
                    (name)
                }
            }
        }
    }
}

pub(super) fn render(query: &Params, history: &[Activity], axis: TimeAxis) -> Html {
    let scopes = || history.iter().map(|activity| activity.scope.as_str());
    let chosen = scopes().find(|scope| query.get("scope") == Some(*scope));
    let figure = |name: &str, unit: &str, tone: &str, value: fn(&ActivityPoint) -> u64| {
        let shown =
            history.iter().filter(|activity| chosen.is_none_or(|scope| scope == activity.scope.as_str()));
        let counts =
            axis.sums(shown.flat_map(|activity| &activity.points).map(|point| (point.at, value(point))));
        html! {
            figure {
                figcaption { strong { (name) } " " small { (number(counts.iter().sum::<u64>())) " " (unit) } }
                (axis.chart(name, tone, &counts, 1))
            }
        }
    };
    html! {
        @if history.len() > 1 {
            .pills role="group" aria-label="Scope of the charts" {
                @for scope in std::iter::once(None).chain(scopes().map(Some)) {
                    a href=(link(query, "scope", scope.unwrap_or_default(), "activity"))
                        aria-current=[(scope == chosen).then_some("true")] {
                        (short_text(scope.unwrap_or("All scopes")))
                    }
                }
            }
        }
        @if history.is_empty() { p.empty { "No worker has recorded any activity in this period." } } @else {
            .charts {
                (figure("Throughput", "succeeded", "busy", |point| point.done))
                (figure("Duplicates", "detected", "", |point| point.duplicates))
                (figure("Failed attempts", "in total", "warn", |point| point.failed_attempts))
                (figure("New dead letters", "in total", "bad", |point| point.dead_lettered))
            }
            p { small { "Counts per " (axis.step_name()) ". Times are in UTC." } }
        }
    }
}
