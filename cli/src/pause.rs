//! `einmal pause` and `einmal resume`: stop and restart message processing in all workers of a scope.

use std::collections::BTreeSet;
use std::ffi::OsString;

use anyhow::Result;
use einmal::__private::{EndpointReport, ignoring_pause};
use einmal::Scope;
use einmal::operator::{Actor, Pause, Report};
use serde_json::json;

use crate::args::GlobalArgs;
use crate::confirm::ConfirmArgs;
use crate::exit::Exit;
use crate::output::{errln, json, outln};
use crate::store::{self, Store};
use crate::text::{local_time, sanitize, shell_word};
use crate::{dead_letters, filter, redrive, stats};

#[derive(Debug, clap::Args)]
pub(crate) struct PauseArgs {
    /// The scope, as shown by stats. A job queue has the scope jobs:NAME.
    scope: OsString,
    #[command(flatten)]
    confirmation: ConfirmArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct PauseOptions {
    /// Pause the scope although only other scopes, or only parts that can't be paused, are running.
    #[arg(long)]
    without_workers: bool,
    #[command(flatten)]
    target: PauseArgs,
}

/// Says who paused a scope, when and why.
pub(crate) fn describe(Pause { scope, since, actor, .. }: &Pause) -> String {
    format!(
        "\"{}\" was paused by {} at {}{}.",
        sanitize(scope.as_str()),
        sanitize(&actor.who),
        local_time(*since),
        reason(actor)
    )
}

/// Describes a pause whose scope no running worker has.
pub(crate) fn describe_unused(Pause { scope, since, actor, .. }: &Pause) -> String {
    format!(
        "The pause of \"{}\", requested by {} at {}{}, stops nothing at present: no running worker has this scope. \
         Workers that start later will be paused, but outbox destinations can't be paused.",
        sanitize(scope.as_str()),
        sanitize(&actor.who),
        local_time(*since),
        reason(actor)
    )
}

fn reason(actor: &Actor) -> String {
    if actor.why.is_empty() { String::new() } else { format!(" ({})", sanitize(&actor.why)) }
}

pub(crate) fn resume_command(scope: &Scope) -> String {
    let separator = if scope.as_str().starts_with('-') { "-- " } else { "" };
    format!("einmal resume {separator}{}", shell_word(scope.as_str()))
}

pub(crate) async fn pause(global: &GlobalArgs, options: &PauseOptions) -> Result<Exit> {
    let args = &options.target;
    let mut scope = filter::scope(&args.scope)?;
    let mut parts = RunningParts::default();
    let work = async |store: &mut Store| {
        dead_letters::check_queue(store)?;
        scope = crate::scope::resolve(&store.operator, scope.clone()).await?;
        let name = sanitize(scope.as_str());
        parts = RunningParts::read(store, &scope).await;
        if let Some(pause) = store.operator.pauses().await?.iter().find(|pause| pause.scope == scope) {
            errln!("Nothing was changed: {}", describe(pause));
            return Ok(Some(false));
        }
        errln!(
            "Store: {}\nAbout to pause the workers of \"{name}\".\nRunning handlers finish. After about a second, \
             new messages and redrives wait until you resume, also after a restart.",
            store.name
        );
        if let Some(advice) = parts.warn(&scope).filter(|_| !options.without_workers) {
            errln!(
                "Nothing was changed. {advice}, or pass --without-workers to pause workers that start later."
            );
            return Ok(None);
        }
        if !store.confirm(global, &args.confirmation, "Pause them?").await? {
            return Ok(None);
        }
        Ok(Some(store.operator.pause(&scope, &args.confirmation.audit.actor()).await?))
    };
    let Some(is_changed) = store::with_store(global, work).await? else { return Ok(Exit::NotDone) };
    if global.json {
        json(
            &json!({ "action": "pause", "scope": scope, "changed": is_changed, "still_running": parts.endpoints }),
        )?;
    } else {
        outln!("{} To continue, run `{}`.", parts.summary(&scope), resume_command(&scope));
    }
    Ok(Exit::Success)
}

/// What is running, as far as it decides whether a pause does what the operator expects.
#[derive(Default)]
struct RunningParts {
    reports: Vec<Report>,
    /// The descriptions of the scope's endpoints that ignore a pause.
    endpoints: Vec<String>,
}

impl RunningParts {
    async fn read(store: &Store, scope: &Scope) -> Self {
        let Some(status) = stats::workers(store).await.status else { return Self::default() };
        let describe =
            |EndpointReport { kind, host, pid, .. }: &EndpointReport| format!("the {kind} in {host}:{pid}");
        let endpoints: BTreeSet<_> = ignoring_pause(&status, scope).map(describe).collect();
        Self { endpoints: Vec::from_iter(endpoints), reports: status.reports }
    }

    fn has_worker(&self, scope: &Scope) -> bool {
        self.reports.iter().any(|report| report.scope == *scope)
    }

    /// Warns of everything that the pause would not stop. Returns advice if it would stop nothing that is running.
    fn warn(&self, scope: &Scope) -> Option<&'static str> {
        for endpoint in &self.endpoints {
            errln!(
                "Warning: {} can't be paused, so every request still runs its handler.",
                sanitize(endpoint)
            );
        }
        if self.has_worker(scope) {
            return None;
        }
        errln!("Warning: no running worker reports this scope.");
        if !self.endpoints.is_empty() {
            return Some("Block the requests at your load balancer");
        }
        let scopes: BTreeSet<_> = self.reports.iter().map(|report| report.scope.as_str()).collect();
        if scopes.is_empty() {
            return None;
        }
        errln!("The running workers have these scopes: {}.", sanitize(Vec::from_iter(scopes).join(", ")));
        Some("Check the name")
    }

    fn summary(&self, scope: &Scope) -> String {
        let name = sanitize(scope.as_str());
        if !self.endpoints.is_empty() {
            let parts = sanitize(self.endpoints.join(", "));
            format!("\"{name}\" is only partly paused. Its handlers keep running in {parts}.")
        } else if self.has_worker(scope) {
            format!("\"{name}\" is paused.")
        } else {
            // Relays and plain calls don't report themselves.
            format!(
                "The pause of \"{name}\" is stored, but no running worker reports this scope. Webhooks in wait mode, HTTP \
                 routes, relays, calls of `Idempotent` and workers in the mode `Off` can't be paused, and keep running."
            )
        }
    }
}

pub(crate) async fn resume(global: &GlobalArgs, args: &PauseArgs) -> Result<Exit> {
    let mut scope = filter::scope(&args.scope)?;
    let work = async |store: &mut Store| {
        dead_letters::check_queue(store)?;
        scope = crate::scope::resolve(&store.operator, scope.clone()).await?;
        let name = sanitize(scope.as_str());
        let pauses = store.operator.pauses().await?;
        let Some(pause) = pauses.iter().find(|pause| pause.scope == scope) else {
            errln!("Nothing was changed: no operator has paused \"{name}\" in {}.", store.name);
            pauses.iter().for_each(|other| errln!("{}", describe(other)));
            return Ok(false);
        };
        errln!("Store: {}\n{}\nAbout to resume its workers.", store.name, describe(pause));
        for waiting in store.operator.redrives().await? {
            if !waiting.state.has_ended() && pause.holds_queue(&waiting.queue) {
                errln!("They will run {}.", redrive::describe(&waiting));
            }
        }
        Ok(store.confirm(global, &args.confirmation, "Resume them?").await?
            && store.operator.resume(&scope, &args.confirmation.audit.actor()).await?)
    };
    let is_changed = store::with_store(global, work).await?;
    if global.json {
        json(&json!({ "action": "resume", "scope": scope, "changed": is_changed }))?;
    } else if is_changed {
        outln!("Resumed \"{}\".", sanitize(scope.as_str()));
    }
    Ok(if is_changed { Exit::Success } else { Exit::NotDone })
}
