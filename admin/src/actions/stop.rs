//! Stops a redrive.

use einmal::operator::Redrive;
use maud::html;

use super::{Question, done};
use crate::pages::redrives;
use crate::params::Params;
use crate::problem::Problem;
use crate::visit::{Answer, Visit};

async fn find(visit: &Visit) -> Result<Redrive, Problem> {
    let all = visit.operator().redrives().await?;
    let found = all.into_iter().find(|redrive| Some(&*redrive.id) == visit.query.get("redrive"));
    found.ok_or_else(|| Problem::missing("There is no such redrive."))
}

pub(crate) async fn ask(visit: Visit) -> Answer {
    visit.actor()?;
    let redrive = find(&visit).await?;
    let question = Question {
        title: "Stop this redrive".to_owned(),
        effect: html! {
            p { "Nothing more is given back. What is under way still runs, and the rest stay dead letters." }
            (redrives::one(&visit, &redrive, false))
        },
        fields: html! {},
        target: Params::of("redrive", &redrive.id).link("stop"),
        // Its id says all: a stop is right however far it has come.
        digest: String::new(),
        cancel: "overview".to_owned(),
        is_harmful: false,
    };
    Ok(question.page(&visit))
}

pub(crate) async fn act(visit: Visit) -> Answer {
    let (actor, redrive) = (visit.actor()?, find(&visit).await?);
    let was_open = visit.operator().stop_redrive(&redrive, &actor).await?;
    Ok(done("overview", Params::default(), if was_open { "stop" } else { "ended" }))
}
