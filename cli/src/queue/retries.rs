//! `einmal queue retries`, and the actions on a whole group of retrying messages.

use anyhow::{Result, bail};
use einmal::__private::{
    dead_letter_stranded, describe_holders, describe_release_by_group, is_destination, stranded_remedy,
};
use einmal::Timestamp;
use einmal::operator::{Retries, RetryAction, RetryGroup};
use serde_json::json;

use super::{RetryArgs, explain_no_match, explain_relay_pause, explain_wait, resolve};
use crate::args::GlobalArgs;
use crate::exit::Exit;
use crate::output::{errln, json, outln};
use crate::store::Store;
use crate::table::Table;
use crate::text::{self, sanitize};

const MAX_GROUPS: usize = 50;

pub(super) async fn list(global: &GlobalArgs, store: &Store, queue: Option<&str>) -> Result<Exit> {
    let queues = match queue {
        Some(queue) => vec![super::resolve_for_listing(store, queue).await?],
        None => store.operator.overview().await?.queues.into_iter().map(|queue| queue.name).collect(),
    };
    let mut all = Vec::new();
    let mut has_asked = false;
    for queue in &queues {
        let mut retries = store.operator.retries(queue).await?;
        let is_due = |group: &RetryGroup| group.due_at <= store.operator.now();
        let could_run = retries.counts.ready > 0 || retries.groups.iter().any(is_due);
        if could_run && !has_asked && stranded_remedy(&retries.counts).is_none() {
            // The workers' reports say whether something other than a busy handler delays these messages.
            store.operator.workers().await?;
            has_asked = true;
            retries = store.operator.retries(queue).await?;
        }
        if !retries.groups.is_empty() || retries.counts.ready + retries.counts.holding > 0 {
            all.push(retries);
        }
    }
    if global.json {
        json(&all)?;
        return Ok(Exit::Success);
    }
    for retries @ Retries { counts, groups, .. } in &all {
        outln!("{}: {counts}", sanitize(&counts.queue));
        if let Some(remedy) = stranded_remedy(counts) {
            outln!("What to do: {remedy}.");
        }
        for holder in describe_holders(retries) {
            outln!("{}", text::sanitize_with_limit(holder.as_bytes(), usize::MAX));
        }
        if !groups.is_empty() {
            outln!("{}\n", table(groups, store.operator.now()));
        }
    }
    match (all.iter().find(|retries| !retries.groups.is_empty()), queue.and(queues.first())) {
        (Some(first), _) => {
            let queue = text::shell_word(&first.counts.queue);
            errln!("List a group:        einmal queue list {queue} --group GROUP");
            errln!("Retry it now:        einmal queue run-now {queue} --group GROUP");
            if is_destination(&store.operator, &first.counts.queue).await? {
                errln!("Dead-letter one:     einmal queue dead-letter {queue} ID");
            } else {
                errln!("Dead-letter it now:  einmal queue dead-letter {queue} --group GROUP");
            }
        }
        _ if !all.is_empty() => {}
        (None, Some(queue)) => explain_no_match(store, queue).await?,
        (None, None) => errln!("No message waits for a retry in {}.", store.name),
    }
    Ok(Exit::Success)
}

fn table(groups: &[RetryGroup], now: Timestamp) -> String {
    let cells = |group: &RetryGroup| {
        [
            group.id.clone(),
            group.count.to_string(),
            group.held.to_string(),
            text::short_duration(now.since(group.since)),
            next_attempt(group, now),
            group.cause().to_owned(),
        ]
    };
    let headings = ["GROUP", "MESSAGES", "HELD", "OLDEST", "NEXT ATTEMPT", "ERROR"];
    let mut lines = Table::new(headings, groups.iter().take(MAX_GROUPS).map(cells)).lines();
    if groups.len() > MAX_GROUPS {
        lines.push(format!("Showing the largest {MAX_GROUPS} of {} groups.", groups.len()));
    }
    lines.join("\n")
}

/// A worker retries failed messages early to test whether their cause is gone, so their time is only a limit.
fn next_attempt(group: &RetryGroup, now: Timestamp) -> String {
    if group.due_at <= now {
        return "now".to_owned();
    }
    let limit = if group.error.is_some() { "at the latest " } else { "" };
    format!("{limit}{}", text::relative_time(group.due_at, now))
}

pub(super) async fn change(
    global: &GlobalArgs,
    store: &mut Store,
    args: &RetryArgs,
    action: RetryAction,
) -> Result<Exit> {
    let queue = resolve(store, &args.queue).await?;
    let id = args.group.as_deref();
    let is_destination = is_destination(&store.operator, &queue).await?;
    let is_refused = is_destination && action == RetryAction::DeadLetter;
    let Retries { counts, mut groups, .. } = store.operator.retries(&queue).await?;
    groups.retain(|group| id.map_or(group.error.is_some(), |id| group.id.eq_ignore_ascii_case(id)));
    let mut changed = 0;
    let mut skipped = 0;
    if !is_refused && (!groups.is_empty() || counts.is_estimate) {
        let verb = if action == RetryAction::RetryNow { "retry" } else { "dead-letter" };
        let estimated = if counts.is_estimate { " (estimated from a sample)" } else { "" };
        errln!(
            "Store: {}\nAbout to {verb} these messages of \"{}\"{estimated}:",
            store.name,
            sanitize(&queue)
        );
        errln!("{}\n{}", table(&groups, store.operator.now()), action.effect());
        if action == RetryAction::DeadLetter {
            let release = describe_release_by_group(&store.operator, &queue, id).await?;
            errln!("{release}");
        }
        if !store.confirm(global, &args.confirmation, "Continue?").await? {
            return Ok(Exit::NotDone);
        }
        let result =
            store.operator.change_retries(&queue, id, action, &args.confirmation.audit.actor()).await?;
        (changed, skipped) = (result.changed, result.skipped);
    }
    if global.json {
        json(
            &json!({ "action": action.name(), "queue": queue, "group": id, "changed": changed, "skipped": skipped }),
        )?;
    } else if changed > 0 {
        outln!(
            "Messages {}: {changed}.",
            if action == RetryAction::RetryNow { "due now" } else { "being dead-lettered" }
        );
        explain_wait(store, &queue).await?;
        if action == RetryAction::RetryNow {
            super::explain_held_jobs(store, Some(&queue)).await?;
        }
    }
    if is_refused {
        errln!("Nothing was changed: {}.", one_at_a_time(&queue));
    } else if skipped > 0 {
        errln!(
            "Skipped, because they were running or had ended: {skipped}. Repeat the command if they fail again."
        );
    } else if changed == 0 {
        explain_no_match(store, &queue).await?;
        errln!("List the groups:  einmal queue retries");
    }
    if counts.holding > 0 && id.is_none() {
        errln!(
            "Holding dead letters were not changed. Redrive or archive them, as `einmal queue retries` shows."
        );
    }
    if is_destination && !is_refused {
        explain_relay_pause();
    }
    Ok(if changed > 0 { Exit::Success } else { Exit::NotDone })
}

fn one_at_a_time(queue: &str) -> String {
    let queue = text::shell_word(queue);
    format!(
        "a destination's messages are dead-lettered one at a time, with `einmal queue dead-letter {queue} ID`"
    )
}

pub(super) async fn dead_letter_without_worker(
    global: &GlobalArgs,
    store: &mut Store,
    args: &RetryArgs,
) -> Result<Exit> {
    let queue = resolve(store, &args.queue).await?;
    if is_destination(&store.operator, &queue).await? {
        bail!("nothing was changed: {}", one_at_a_time(&queue));
    }
    let counts = store.operator.retries(&queue).await?.counts;
    errln!("Store: {}\nAbout to dead-letter all messages of \"{}\": {counts}.", store.name, sanitize(&queue));
    errln!("They become dead letters in the store. Only a worker of the same scope can redrive them.");
    if !store.confirm(global, &args.confirmation, "Continue?").await? {
        return Ok(Exit::NotDone);
    }
    let result = dead_letter_stranded(&store.operator, &queue, &args.confirmation.audit.actor()).await?;
    let changed = result.changed;
    let skipped = result.skipped;
    if global.json {
        json(
            &json!({ "action": "dead-letter", "queue": queue, "group": null, "changed": changed, "skipped": skipped }),
        )?;
    } else {
        outln!("Messages dead-lettered: {changed}.");
    }
    if skipped > 0 {
        errln!(
            "Skipped, because they are claimed: {skipped}. Repeat the command when their leases have expired."
        );
    }
    Ok(if changed > 0 { Exit::Success } else { Exit::NotDone })
}
