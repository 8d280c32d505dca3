//! `einmal pause` and `einmal resume`: stop and restart message processing in all workers of a scope.

use std::collections::BTreeSet;
use std::ffi::OsString;

use anyhow::Result;
use einmal::Scope;
use einmal::operator::{Pause, Report};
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
    /// Pause the scope although only workers of other scopes are running.
    #[arg(long)]
    without_workers: bool,
    #[command(flatten)]
    target: PauseArgs,
}

/// Says who paused a scope, when and why.
pub(crate) fn describe(Pause { scope, since, actor, .. }: &Pause) -> String {
    let why = if actor.why.is_empty() { String::new() } else { format!(" ({})", sanitize(&actor.why)) };
    format!(
        "\"{}\" was paused by {} at {}{why}.",
        sanitize(scope.as_str()),
        sanitize(&actor.who),
        local_time(*since)
    )
}

pub(crate) fn resume_command(scope: &Scope) -> String {
    let separator = if scope.as_str().starts_with('-') { "-- " } else { "" };
    format!("einmal resume {separator}{}", shell_word(scope.as_str()))
}

pub(crate) async fn pause(global: &GlobalArgs, options: &PauseOptions) -> Result<Exit> {
    let args = &options.target;
    let mut scope = filter::scope(&args.scope)?;
    let work = async |store: &mut Store| {
        dead_letters::check_queue(store)?;
        scope = crate::scope::resolve(&store.operator, scope.clone()).await?;
        let name = sanitize(scope.as_str());
        if let Some(pause) = store.operator.pauses().await?.iter().find(|pause| pause.scope == scope) {
            errln!("Nothing was changed: {}", describe(pause));
            return Ok(Some(false));
        }
        errln!(
            "Store: {}\nAbout to pause the workers of \"{name}\".\nRunning handlers finish. New messages and \
             redrives wait until you resume, also after a restart.",
            store.name
        );
        if warn_about_workers(store, &scope).await && !options.without_workers {
            errln!(
                "Nothing was changed. Check the name, or pass --without-workers to pause workers that start later."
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
        json(&json!({ "action": "pause", "scope": scope, "changed": is_changed }))?;
    } else {
        outln!("\"{}\" is paused. To continue, run `{}`.", sanitize(scope.as_str()), resume_command(&scope));
    }
    Ok(Exit::Success)
}

/// Warns if the pause would not stop what the operator expects: the scope may be misspelled, or its workers too old.
/// Returns whether only workers of other scopes are running.
async fn warn_about_workers(store: &Store, scope: &Scope) -> bool {
    let reports = stats::workers(store).await.reports.unwrap_or_default();
    let scopes: BTreeSet<_> = reports.iter().map(|report| report.scope.as_str()).collect();
    if !scopes.contains(scope.as_str()) {
        errln!("Warning: no running worker reports this scope.");
        if !scopes.is_empty() {
            errln!(
                "The running workers have these scopes: {}.",
                sanitize(Vec::from_iter(scopes.clone()).join(", "))
            );
        }
    }
    warn_about_old_workers(&reports, scope);
    !scopes.is_empty() && !scopes.contains(scope.as_str())
}

/// Warns about each worker of `scope` that ignores a pause.
pub(crate) fn warn_about_old_workers(reports: &[Report], scope: &Scope) {
    for report in reports.iter().filter(|report| report.scope == *scope && !report.obeys_pause) {
        errln!(
            "Warning: the worker {} keeps running messages and redrives, because its version can't be paused. Stop \
             or upgrade it.",
            sanitize(stats::host_and_pid(report))
        );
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
