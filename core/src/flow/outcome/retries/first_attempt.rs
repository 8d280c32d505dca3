//! Lets `max_age` count from a stored message's first attempt.
//!
//! The store knows only since when an entry is due, which includes the time in a backlog or behind its key. So if a first
//! attempt fails after such a wait, the wait is stored as the outcome of an internal key, which expires by itself. A
//! message that succeeds immediately, or whose deadline includes the wait, costs no call.

use std::time::Duration;

use super::plan;
use crate::claim::{ClaimAnswer, ClaimRequest, Phase, Rules, Token};
use crate::error::StoreError;
use crate::flow::Flow;
use crate::message::id::{DedupKey, MessageId, Scope};
use crate::store::DedupStoreExt;
use crate::store::queue::History;
use crate::store::queued_entry::QueuedEntry;

/// The scope of the internal keys. It and their results, which are milliseconds in big-endian order, are stored formats.
const SCOPE: &str = "einmal:first-attempts";
/// A shorter wait is not worth a record.
const MIN_WAIT: Duration = Duration::from_secs(1);
/// How long a record outlives the deadline, for the tries that follow it.
const MARGIN: Duration = Duration::from_secs(86_400);

/// Returns whether the entry's deadline leaves out its wait.
pub(in crate::flow) fn applies(flow: &Flow, entry: &QueuedEntry) -> bool {
    // A dead letter or a followed consumer can hold it for longer than any deadline.
    (!flow.retries.durable_limits.includes_time_behind || entry.can_hold_key || entry.follows_consumers)
        && plan::is_durable(flow, Some(entry))
        && !entry.has_other_source
}

/// Determines how long the entry had waited before its first attempt. Call this before each attempt.
pub(in crate::flow) async fn load(flow: &Flow, entry: &QueuedEntry) {
    if entry.initial_wait.get().is_some() {
        return;
    }
    // After an error, this attempt counts as the first, so that an outage of the store dead-letters nothing.
    let stored = if is_untried(entry) { None } else { read(flow, entry).await.ok() };
    entry.initial_wait.get_or_init(|| stored.unwrap_or_else(|| entry.age()));
}

/// Stores the wait of an entry whose attempt has not succeeded. Call this before its history changes.
pub(in crate::flow) async fn store(flow: &Flow, entry: &QueuedEntry) {
    let Some(&wait) = entry.initial_wait.get().filter(|wait| **wait >= MIN_WAIT && is_untried(entry)) else {
        return;
    };
    if let Err(error) = write(flow, entry, wait).await {
        tracing::debug!(%error, "the message's deadline includes the time before its first attempt");
    }
}

fn is_untried(entry: &QueuedEntry) -> bool {
    *entry.history() == History::default()
}

fn key(entry: &QueuedEntry) -> Option<DedupKey> {
    let id = MessageId::new(format!("{}-{}", entry.id, entry.place.number)).ok()?;
    Some(DedupKey::new(Scope::new(SCOPE).ok()?, id))
}

async fn read(flow: &Flow, entry: &QueuedEntry) -> Result<Duration, StoreError> {
    let Some(key) = key(entry) else { return Ok(Duration::ZERO) };
    let Some(Phase::Completed(outcome)) = flow.client.get(&key).await?.map(|record| record.phase) else {
        return Ok(Duration::ZERO);
    };
    let millis = outcome.result.bytes().and_then(|bytes| bytes.first_chunk().copied());
    Ok(Duration::from_millis(millis.map_or(0, u64::from_be_bytes)))
}

async fn write(flow: &Flow, entry: &QueuedEntry, wait: Duration) -> Result<(), StoreError> {
    let Some(key) = key(entry) else { return Ok(()) };
    let millis = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX).to_be_bytes();
    let retention = flow.retries.durable_limits.deadline.saturating_add(MARGIN);
    let rules = Rules { retention, max_result: millis.len(), ..flow.policy.rules() };
    let request =
        ClaimRequest { key, token: Token::random(), fingerprint: None, rules, started: false, group: None };
    let store = &entry.store;
    if let ClaimAnswer::Acquired(claim) = store.call(store.claim(request)).await? {
        store.call(store.complete(&claim, Some(millis.to_vec().into()))).await?;
    }
    Ok(())
}
