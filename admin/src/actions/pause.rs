//! The actions that pause and resume the workers of a scope.

use axum::http::StatusCode;
use axum::response::Response;
use einmal::Scope;
use maud::{Html, html};

use super::{Confirmation, redirect_with_notice};
use crate::context::{PageResult, RequestContext};
use crate::pages::overview::endpoints::still_running;
use crate::pages::redrives;
use crate::params::Params;
use crate::problem::Problem;
use crate::text::{plain_text, relative_time, short_text};

pub(crate) async fn confirm_pause(context: RequestContext) -> PageResult {
    context.actor()?;
    let scope = scope(&context)?;
    // An operator must be able to pause even if the reports can't be read.
    let status = context.operator().worker_status().await.ok();
    let has_worker = status.iter().flat_map(|status| &status.reports).any(|report| report.scope == scope);
    let effect = html! {
        @if let Some(parts) = status.as_ref().and_then(|status| still_running(status, &scope)) {
            p.notice.warn { strong { "This does not stop the whole scope." } " " (parts) }
        } @else if !has_worker {
            p.notice.warn {
                "No running worker reports this scope. Webhooks in wait mode, HTTP routes and relays can't be paused."
            }
        }
        p { "The workers of this scope finish the messages that are running, and start no others. New messages wait in the broker or in the queue." }
        p { "Redrives wait too. The pause lasts until somebody resumes the scope, even if the workers restart." }
    };
    Ok(confirmation(&context, &scope, "Pause", effect))
}

pub(crate) async fn confirm_resume(context: RequestContext) -> PageResult {
    context.actor()?;
    let operator = context.operator();
    let scope = scope(&context)?;
    let (pauses, redrives) = tokio::try_join!(operator.pauses(), operator.redrives())?;
    let pause = pauses.iter().find(|pause| pause.scope == scope);
    let pause = pause.ok_or_else(|| Problem::missing("This scope is not paused."))?;
    let effect = html! {
        p { "The workers of this scope continue with the messages that have been waiting." }
        p.quiet {
            "Paused " (relative_time(pause.since, operator.now())) " by " (short_text(&pause.actor.who))
            @if !pause.actor.why.is_empty() { ": " (short_text(&pause.actor.why)) }
        }
        @for redrive in redrives.iter().filter(|one| !one.state.has_ended() && pause.holds_queue(&one.queue)) {
            p { "This redrive also runs: " (redrives::title(redrive)) }
        }
    };
    Ok(confirmation(&context, &scope, "Resume", effect))
}

pub(crate) async fn pause(context: RequestContext) -> PageResult {
    let actor = context.actor()?;
    let scope = scope(&context)?;
    if !context.operator().pause(&scope, &actor).await? {
        let pauses = context.operator().pauses().await?;
        let pause = pauses.iter().find(|pause| pause.scope == scope);
        let who = pause.map_or("another operator", |pause| pause.actor.who.as_str());
        let message = format!(
            "Already paused by {who}. Your reason was not stored, and any operator can resume the scope."
        );
        return Err(Problem::new(StatusCode::CONFLICT, "Nothing was done", message));
    }
    Ok(redirect_with_notice("overview", Params::default(), "pause"))
}

pub(crate) async fn resume(context: RequestContext) -> PageResult {
    let actor = context.actor()?;
    if !context.operator().resume(&scope(&context)?, &actor).await? {
        return Err(Problem::new(
            StatusCode::CONFLICT,
            "Nothing was done",
            "This scope is no longer paused.",
        ));
    }
    Ok(redirect_with_notice("overview", Params::default(), "resume"))
}

fn scope(context: &RequestContext) -> Result<Scope, Problem> {
    context.scope()?.ok_or_else(|| Problem::invalid("A scope is required."))
}

fn confirmation(context: &RequestContext, scope: &Scope, action: &str, effect: Html) -> Response {
    let confirmation = Confirmation {
        title: format!("{action} {}", plain_text(scope.as_str())),
        effect,
        fields: html! {},
        target: Params::new("scope", scope.as_str()).link(&action.to_lowercase()),
        // No digest is needed, because both actions check the state themselves.
        digest: String::new(),
        cancel: "overview".to_owned(),
        is_destructive: false,
    };
    confirmation.page(context)
}
