//! Starts one retry early if none has started for a while, so that the end of an outage is noticed however long the
//! backoffs have become. Its success then makes the [`waker`](super::waker) start the others.

use std::sync::Arc;
use std::time::Duration;

use crate::error::StoreError;
use crate::flow::Flow;
use crate::flow::outcome::retries::recent::{PROBE_INTERVAL, PROBE_PERIOD};
use crate::flow::outcome::retries::resolve::EarlyRetries;
use crate::store::queue::{FirstEntry, InOrderQueue, Wake};
use crate::store::timed::{QUEUE_TIMEOUT, TimedStore};

/// How many keys are read to find a suitable one, and how often.
const CANDIDATES: usize = 8;
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The tries that the first, short backoffs and a rollout add to those of the probes.
const OTHER_TRIES: u64 = 15;

/// Runs until it is dropped. It calls the store only while a key has recently begun to fail.
pub(in crate::worker) async fn run(flow: &Flow) {
    let store = TimedStore::new(flow.client.store.inner(), Arc::clone(&flow.clock), QUEUE_TIMEOUT);
    let Some(queue) = store.queue().filter(|_| flow.retries.early_retries == EarlyRetries::Always) else {
        return;
    };
    loop {
        let now = flow.clock.monotonic();
        let next = flow.schedule.recent().next_probe(CANDIDATES, now);
        match next {
            None => flow.schedule.stored.notified().await,
            Some((at, _)) if now < at => flow.clock.sleep(at - now).await,
            Some((_, orders)) => {
                let may_run = flow.mode.get().is_enforced() && !flow.pause.is_paused();
                if may_run && let Err(error) = store.call(wake_one(flow, queue, orders)).await {
                    tracing::debug!(%error, "no waiting message can be retried early");
                }
                flow.clock.sleep(RECHECK_INTERVAL).await;
            }
        }
    }
}

async fn wake_one(flow: &Flow, queue: &dyn InOrderQueue, orders: Vec<u64>) -> Result<(), StoreError> {
    for (first, order) in queue.first_entries(&flow.queue, orders.clone()).await?.into_iter().zip(orders) {
        let Some(first) = first.filter(|first| first.listed.history.failures > 0) else {
            flow.schedule.recent().remove(order);
            continue;
        };
        let is_woken = may_probe(&first) && queue.wake(&flow.queue, Wake::Failed(vec![order])).await? > 0;
        flow.schedule.recent().end_turn(order, flow.clock.monotonic());
        if is_woken {
            flow.schedule.recent().record_probe(flow.clock.monotonic());
            flow.schedule.expect_due(Duration::ZERO);
            break;
        }
    }
    Ok(())
}

/// The limit uses the stored history, so more workers and more restarts don't give a poison message more runs.
fn may_probe(FirstEntry { listed, delay, .. }: &FirstEntry) -> bool {
    let max_tries = OTHER_TRIES + listed.age.min(PROBE_PERIOD).as_secs() / PROBE_INTERVAL.as_secs();
    !delay.is_zero() && listed.history.postponed == 0 && u64::from(listed.history.failures) < max_tries
}
