//! Explains the stored messages that no running worker will take, for health, the command and the doctor.

use super::waits::Reason;
use super::{Retries, RetryCounts, shell_word};
use crate::check::Finding;
use crate::message::id::Scope;
use crate::operator::{Operator, Result};
use crate::store::system_tables::{is_internal, is_queue_of, queue_scope};

const CHECK: &str = "stored_messages";

/// Returns what to do if these messages lack a worker or a subscription.
#[must_use]
pub fn stranded_remedy(counts: &RetryCounts) -> Option<String> {
    let scope = queue_scope(&counts.queue);
    match counts.waits_for {
        _ if counts.unsubscribed > 0 => Some(format!(
            "subscribe a consumer of the scope {scope:?} to that topic or queue until its messages have run; \
             otherwise they become dead letters after 19 hours or more, and a redrive passes those to any \
             handler of the scope, whatever its topic. If the topic is gone, as after a move to a mirror, stop \
             the scope's workers, run `einmal queue dead-letter {} --all --without-worker`, start them again, and \
             run `einmal redrive --scope {} --error \"had no worker\"`",
            shell_word(&counts.queue),
            shell_word(scope)
        )),
        Reason::Worker if counts.is_destination => {
            Some("run a service with that destination until its queue is empty".to_owned())
        }
        Reason::Worker if scope == counts.queue => {
            Some("run a worker of that queue until it is empty".to_owned())
        }
        Reason::Worker => Some(format!(
            "run their consumer with `.scope({scope:?})` in the mode `Enforce`, unless it is gone or has read them \
             again under another name. In that case, run `einmal queue dead-letter {} --all --without-worker`; if \
             it has read them again, also archive the dead letters, because a redrive would run them twice",
            shell_word(&counts.queue)
        )),
        _ => None,
    }
}

/// Checks that all stored messages have a consumer, and also returns the number of those that have none. A worker with
/// one of the `scopes` is about to start.
///
/// No finding is a warning, because the next deployment may start the missing consumer, and `--strict` would block it.
///
/// # Errors
/// When the store fails.
pub async fn check_stored_messages(operator: &Operator, scopes: &[String]) -> Result<(Vec<Finding>, u64)> {
    let all = operator.store.all_counts().await?;
    let mut findings = Vec::new();
    let mut stranded = 0;
    for stored in all.iter().filter(|stored| !is_internal(&stored.queue)) {
        let retries = operator.sample_retries(&all, &stored.queue).await?;
        let Some(fix) = stranded_remedy(&retries.counts) else { continue };
        stranded += match retries.counts.waits_for {
            Reason::Worker => retries.counts.total(),
            _ => retries.counts.unsubscribed,
        };
        let mut scopes = scopes.iter().filter_map(|scope| Scope::stored(scope));
        let will_start = scopes.any(|scope| is_queue_of(stored.queue.as_str(), &scope));
        let is_expected = will_start && retries.counts.unsubscribed == 0;
        let fix = if is_expected { "make sure that this worker still reads their topics" } else { &fix };
        findings.push(Finding::unchecked(CHECK, retries.describe(), fix));
    }
    if findings.is_empty() {
        let found = "no stored message lacks a worker, and no worker has reported a missing subscription";
        findings.push(Finding::passed(CHECK, found));
    }
    Ok((findings, stranded))
}

impl Retries {
    pub(crate) fn describe(&self) -> String {
        let counts = &self.counts;
        format!("{} messages of the queue {:?} wait in the store: {counts}", counts.total(), counts.queue)
    }
}
