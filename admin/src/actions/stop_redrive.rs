//! The action that stops a redrive.

use einmal::operator::Redrive;
use maud::html;

use super::{Confirmation, redirect_with_notice};
use crate::context::{PageResult, RequestContext};
use crate::pages::redrives;
use crate::params::Params;
use crate::problem::Problem;

async fn find(context: &RequestContext) -> Result<Redrive, Problem> {
    let all = context.operator().redrives().await?;
    let found = all.into_iter().find(|redrive| Some(&*redrive.id) == context.query.get("redrive"));
    found.ok_or_else(|| Problem::missing("There is no such redrive."))
}

pub(crate) async fn confirm(context: RequestContext) -> PageResult {
    context.actor()?;
    let redrive = find(&context).await?;
    let pauses = context.operator().pauses().await?;
    // The summary needs no stop button on the page that confirms the stop.
    let offers_stop = false;
    let confirmation = Confirmation {
        title: "Stop this redrive".to_owned(),
        effect: html! {
            p { "No further dead letters are redriven. Messages in flight still run, and the rest remain dead letters." }
            (redrives::summary(&context, &redrive, &pauses, offers_stop))
        },
        fields: html! {},
        target: Params::new("redrive", &redrive.id).link("stop"),
        // No digest is needed, because stopping is valid regardless of the redrive's progress.
        digest: String::new(),
        cancel: "overview".to_owned(),
        is_destructive: false,
    };
    Ok(confirmation.page(&context))
}

pub(crate) async fn execute(context: RequestContext) -> PageResult {
    let actor = context.actor()?;
    let redrive = find(&context).await?;
    let was_open = context.operator().stop_redrive(&redrive, &actor).await?;
    Ok(redirect_with_notice("overview", Params::default(), if was_open { "stop" } else { "ended" }))
}
