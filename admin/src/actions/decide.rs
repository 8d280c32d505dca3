//! Forget, force, fail and release, of one key.

use std::time::Duration;

use axum::http::StatusCode;
use einmal::operator::{Decided, Decision, Key};
use einmal::store::State;
use maud::{Markup, html};

use super::{Question, done};
use crate::pages::message::standing;
use crate::params::Params;
use crate::problem::Problem;
use crate::visit::{Answer, Visit};

const FORCE_WITHIN: &str = "24h";
/// The time of a force comes from the form.
const ALL: [(Decision, &str); 4] = [
    (Decision::Release, "Release"),
    (Decision::Fail, "Fail"),
    (Decision::Force(Duration::ZERO), "Force"),
    (Decision::Forget, "Forget"),
];

/// Those that can't work on a key which has ended are left out.
pub(crate) fn buttons(key: &Key) -> Markup {
    let has_ended = matches!(key.state, State::Completed | State::Failed);
    html! {
        @for (decision, verb) in ALL {
            @if !(has_ended && matches!(decision, Decision::Release | Decision::Fail)) {
                a.button id=(decision.name()) href=(link(key, decision)) { (verb) "…" }
            }
        }
    }
}

fn link(key: &Key, decision: Decision) -> String {
    Params::of_key(&key.key).with("action", decision.name()).link("decide")
}

/// A key that was done while its question stood must not be forgotten by that question's answer.
fn digest(key: &Key) -> String {
    format!("{:?}-{}", key.state, key.generation)
}

fn absent() -> Problem {
    Problem::missing("Nothing is known of this message. Nothing was done.")
}

async fn read(visit: &Visit) -> Result<(Key, Decision, &'static str), Problem> {
    let found = ALL.into_iter().find(|(decision, _)| Some(decision.name()) == visit.query.get("action"));
    let (decision, verb) = found.ok_or_else(|| Problem::invalid("There is no such action."))?;
    Ok((visit.operator().key(&visit.key()?).await?.ok_or_else(absent)?, decision, verb))
}

fn question(visit: &Visit, key: &Key, decision: Decision, verb: &str) -> Answer {
    let question = Question {
        title: format!("{verb} this message"),
        effect: html! { p.notice.warn { (decision.effect()) } (standing(key)) },
        fields: html! {
            @if let Decision::Force(_) = decision {
                label {
                    span { "If it is delivered within " small { "such as 30m or 2days" } }
                    input name="within" value=(visit.form.get("within").unwrap_or(FORCE_WITHIN)) required;
                }
            }
        },
        target: link(key, decision),
        digest: digest(key),
        cancel: Params::of_key(&key.key).link("message"),
        is_harmful: decision != Decision::Release,
    };
    Ok(question.page(visit))
}

pub(crate) async fn ask(visit: Visit) -> Answer {
    visit.actor()?;
    let (key, decision, verb) = read(&visit).await?;
    question(&visit, &key, decision, verb)
}

pub(crate) async fn act(visit: Visit) -> Answer {
    let (actor, (key, mut decision, verb)) = (visit.actor()?, read(&visit).await?);
    if visit.form.get("digest") != Some(&digest(&key)) {
        return question(&visit, &key, decision, verb);
    }
    if let Decision::Force(within) = &mut decision {
        let given = humantime::parse_duration(visit.form.get("within").unwrap_or(FORCE_WITHIN)).ok();
        let given = given.filter(|within| !within.is_zero());
        *within = given.ok_or_else(|| Problem::invalid("The time must be one such as 30m or 2days."))?;
    }
    match visit.operator().decide(&key.key, decision, &actor).await? {
        Decided::Done => Ok(done("message", Params::of_key(&key.key), decision.name())),
        Decided::Absent => Err(absent()),
        Decided::Refused(why) => {
            Err(Problem::new(StatusCode::CONFLICT, "Refused", format!("Nothing was changed: {why}.")))
        }
    }
}
