//! The page for a single message: the state of its key, its dead letters and its audit entries.

use einmal::operator::Key;
use maud::{Markup, html};

use super::{audit, dead_letters, keys};
use crate::actions::decide;
use crate::components::{cell, facts};
use crate::context::{PageResult, RequestContext};
use crate::text::{count, long_text, number, relative_time_and_date, short_text};

pub(crate) async fn show(context: RequestContext) -> PageResult {
    let key = context.key()?;
    let (history, now) = (context.operator().history(&key).await?, context.operator().now());
    let body = html! {
        h1 { "Message " span.id { (short_text(key.id().as_str())) } }
        section.card #key {
            .heading {
                h2 { "Current state" }
                @if let (Some(key), true) = (&history.key, context.can_operate()) { p.buttons { (decide::buttons(key)) } }
            }
            @match &history.key {
                Some(key) => (key_details(key)),
                None => p.empty {
                    "There is no record of this message in the scope " (short_text(key.scope().as_str()))
                    ". It never arrived, was forgotten, or its retention has expired."
                },
            }
        }
        section.card { h2 { "Dead letters" } (dead_letters::list(&history.letters, now)) }
        section.card { h2 { "Operator actions on this message only" } (audit::list(&history.audit, now)) }
    };
    Ok(context.page("Message", "keys", &body))
}

pub(crate) fn key_details(key: &Key) -> Markup {
    let time = |at: Option<_>| at.map(|at| relative_time_and_date(at, key.now));
    let if_any = |times: u32| (times > 0).then(|| cell(number(times)));
    facts([
        ("ID", Some(html! { span.id { (short_text(key.key.id().as_str())) } })),
        ("Scope", Some(short_text(key.key.scope().as_str()))),
        ("State", Some(keys::state(key.state))),
        ("Reason", key.reason.map(cell)),
        ("Error", key.detail.as_ref().map(long_text)),
        ("Owner", key.owner.as_ref().map(short_text)),
        ("Lease expires", time(key.lease_until)),
        ("May run again", time(key.not_before)),
        ("Failures", if_any(key.counters.failures)),
        ("Interruptions", if_any(key.counters.interruptions)),
        ("Crashes", if_any(key.counters.crashes)),
        ("Result", key.result_bytes.map(|bytes| cell(count(bytes, "byte")))),
        ("Started", time(Some(key.first_at))),
        ("Ended", time(key.ended_at)),
        ("Expires", time(key.expires_at)),
        ("Generation", Some(cell(&key.generation))),
    ])
}
