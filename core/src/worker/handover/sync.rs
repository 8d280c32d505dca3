//! Delays the acknowledgements of stored messages, if the store can confirm a write before its sync has finished, or before
//! a replica has it. Redis can do both. An ack waits for a fixed time, and then for as long as the store's
//! [checks](crate::process_state::write_checks) say that its write is not safe.
//!
//! Only the ack waits. The message's lane, its key and its share of the budget are free for other messages.
//!
//! The wait protects a message only if the server has survived it. So the store is called once more afterwards, and if
//! it has reconnected since a handover, that handover is repeated, and the acks wait again.
//!
//! Invariant: A stored message is settled no sooner than [`SYNC_TIME`](crate::process_state::SYNC_TIME) after its write.
//! Tested by `stored_message_is_settled_two_seconds_later_and_delays_no_other`.
//!
//! Invariant: A message that a lagging replica lacks in a failover is stored again.
//! Tested by `message_that_a_cut_off_replica_lacks_is_stored_again_after_the_failover`.
//!
//! Invariant: A message whose write the server loses meanwhile is stored again.
//! Tested by `message_that_a_crash_of_the_server_loses_is_stored_again_before_its_ack`.
//!
//! Invariant: A rejected message whose dead letter the server loses meanwhile runs again.
//! Tested by `rejected_message_runs_again_only_if_a_crash_of_the_server_loses_its_failure`.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use super::stored::is_stored;
use crate::cancellation::Stop;
use crate::error::StoreError;
use crate::flow::Flow;
use crate::flow::disposition::Unsettled;
use crate::health::IssueText;
use crate::worker::state::Shared;
use crate::worker::state::budget::BlockCause;
use crate::worker::state::handovers::Handovers;
use crate::worker::state::handovers::unsynced::needs_another_try;
use crate::worker::wait::in_place::RETRY_AFTER;

/// How often the acks that are due look for a newer check.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long they wait for one before that is a health issue.
const REPORT_AFTER: Duration = Duration::from_secs(5);

/// Why the acks that are due must wait longer.
enum Unconfirmed {
    Store(StoreError),
    Busy,
}

/// Settles the delayed acks, until it is dropped or the worker cancels its work.
pub(in crate::worker) async fn settle_after_syncs(shared: &Shared) -> Infallible {
    if let Some(handovers) = &shared.handover {
        let _end = scopeguard::guard(&handovers.unsynced, |unsynced| unsynced.end(shared));
        tokio::select! {
            biased;
            () = shared.cancelled.raised() => {}
            error = run(shared, handovers) => shared.fail(Unsettled::Store(error)),
        }
    }
    std::future::pending().await
}

/// Returns only with a fatal error.
async fn run(shared: &Shared, handovers: &Handovers) -> StoreError {
    let clock = &shared.flow.clock;
    let unsynced = &handovers.unsynced;
    let mut issue = None;
    loop {
        let Some(due_at) = unsynced.next_due_at() else {
            unsynced.added.notified().await;
            continue;
        };
        clock.sleep(due_at.saturating_sub(clock.monotonic())).await;
        let now = clock.monotonic();
        let reason = IssueText::from("stored messages are not acknowledged yet, because ");
        // This comes first, because the checks of a new server say nothing about the writes to the old one.
        let safe = shared.flow.client.store.local().write_checks().safe_writes();
        // In the mode `Off`, no further check comes.
        let safe = safe.filter(|_| shared.flow.mode.get().uses_store());
        let reason = match confirm(&shared.flow, handovers, now).await {
            Ok(()) => {
                unsynced.settle_due(shared, now, safe);
                let overdue = unsynced.next_due_at().and_then(|due_at| now.checked_sub(due_at));
                match safe.zip(overdue) {
                    Some((safe, overdue)) if overdue >= REPORT_AFTER => reason.then(safe.reason),
                    waiting => {
                        drop(issue.take());
                        if waiting.is_some() {
                            clock.sleep(CHECK_INTERVAL).await;
                        }
                        continue;
                    }
                }
            }
            Err(Unconfirmed::Store(error)) if error.is_fatal() => return error,
            Err(Unconfirmed::Store(error)) => {
                reason.then("the store can't confirm their writes: ").then(&error)
            }
            Err(Unconfirmed::Busy) => {
                reason.then("the store has lost their writes, and their IDs are still claimed")
            }
        };
        issue = Some(shared.budget.hold(BlockCause::Handover).with_reason(reason));
        clock.sleep(RETRY_AFTER).await;
    }
}

/// Makes sure that the writes that are due `now` went to the current server, or else repeats them.
async fn confirm(flow: &Flow, handovers: &Handovers, now: Duration) -> Result<(), Unconfirmed> {
    let unsynced = &handovers.unsynced;
    let Some(id) = unsynced.first_due_entry(now) else { return Ok(()) };
    // The entry may have finished already. The call only makes the store notice a lost connection.
    is_stored(flow, id).await.map_err(Unconfirmed::Store)?;
    let doubtful = unsynced.take_doubtful(flow.client.store.local().connections());
    if doubtful.is_empty() {
        return Ok(());
    }
    let never = CancellationToken::new();
    let mut calls = Vec::new();
    for write in &doubtful {
        calls.push(handovers.send(flow, write.requests.clone(), write.holds_keys, Stop(&never, None)));
    }
    let results = join_all(calls).await;
    let mut unfinished = Vec::new();
    let mut cause = Unconfirmed::Busy;
    for (mut write, result) in doubtful.into_iter().zip(results) {
        match result {
            Ok(responses) => write.retain(&responses, needs_another_try),
            Err(error) => cause = Unconfirmed::Store(error),
        }
        if !write.requests.is_empty() {
            unfinished.push(write);
        }
    }
    let result = if unfinished.is_empty() { Ok(()) } else { Err(cause) };
    unsynced.restart(flow, unfinished);
    result
}
