//! Tests of the claims that a process tracks locally, which protect its keys when a store outage outlasts their
//! leases.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::common::recording_store::RecordingStore;
use crate::common::*;
use einmal::worker::Lanes;
use einmal::{
    Answer, Context, DedupStore, Disposition, Idempotent, Later, MemoryConfig, MemoryStore, RunError,
    Settled, Unsettled,
};
use einmal_testkit::{Fault, FaultyStore, ManualClock, Method, Settlement};
use futures_util::FutureExt;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

fn memory(clock: &ManualClock) -> MemoryStore {
    MemoryStore::new(MemoryConfig::default(), clock.shared())
}

fn shared_store(clock: &ManualClock) -> TestStore {
    FaultyStore::new(RecordingStore::shared(memory(clock)))
}

/// Returns a handler that logs each run, and whether an earlier attempt was interrupted.
fn recording_handler(journal: &Journal) -> impl einmal::Handler + use<> {
    let journal = journal.clone();
    move |context: Context| {
        journal.append(if context.interrupted() { "run, interrupted" } else { "run" });
        futures_util::future::ready(Ok::<(), einmal::Failure>(()))
    }
}

/// Covers a second `Idempotent`, a `process` call, and ordered and unordered workers. None of them may run the key,
/// although its lease has expired and the store would grant a claim.
#[tokio::test]
async fn finished_but_unstored_key_is_in_progress_for_every_caller_in_the_process() {
    let (clock, journal) = (ManualClock::new(), Journal::default());
    let store = shared_store(&clock);
    let new_settings = || settings(&clock, &MemoryDeadLetters::default());
    let first = Idempotent::without_handler(store.clone(), new_settings()).unwrap();
    let work = || {
        store.faults().down(true);
        async { Ok::<_, ()>(7) }
    };
    let result = drive(&clock, first.run(&key("a"), None, work)).await;
    assert!(matches!(result, Err(RunError::Unsettled(Unsettled::OutcomeUnknown(None)))), "{result:?}");
    advance_time(&clock, 2 * LEASE).await;

    store.faults().down(false);
    // No time passes in the next steps, so the write of the outcome is not retried yet.
    assert_eq!(store.expired_claims(10).await.unwrap().len(), 1, "the lease must have expired in the store");
    let other = Idempotent::without_handler(store.clone(), new_settings()).unwrap();
    let again = other.run(&key("a"), None, || async { Ok::<i32, ()>(8) }).await;
    assert!(matches!(again, Ok(Answer::InProgress { .. })), "{again:?}");
    let consumer = Idempotent::new(store.clone(), recording_handler(&journal), new_settings()).unwrap();
    let disposition = consumer.process(&delivery(0, "a"), &CancellationToken::new()).await;
    assert!(matches!(disposition, Disposition::Later { why: Later::InProgress, .. }), "{disposition:?}");
    let mut workers = [Lanes::None, Lanes::Partition]
        .map(|lanes| start(store.clone(), recording_handler(&journal), new_settings(), config(lanes)));
    let duplicates = workers.each_mut().map(|worker| worker.source.push(delivery(0, "a")));
    run_until_idle().await;
    assert!(
        duplicates.iter().all(|duplicate| duplicate.wait().now_or_never().is_none()),
        "the duplicates must wait"
    );

    for duplicate in duplicates {
        assert_eq!(drive(&clock, duplicate.wait()).await, Settlement::Settled);
    }
    assert_eq!(other.run(&key("a"), None, || async { Ok::<i32, ()>(8) }).await.unwrap(), Answer::Replayed(7));
    assert!(journal.lines().is_empty(), "{:?}", journal.lines());
}

/// If both claim requests were in flight, the network could delay one until the lease of the other had expired.
#[tokio::test]
async fn second_claim_of_a_key_waits_for_the_response_to_the_first() {
    let (clock, journal) = (ManualClock::new(), Journal::default());
    let store = shared_store(&clock);
    let idempotent = Idempotent::new(
        store.clone(),
        recording_handler(&journal),
        settings(&clock, &MemoryDeadLetters::default()),
    )
    .unwrap();
    store.faults().at(Method::ClaimMany, 1, Fault::HangBefore);
    let (delivery, cancel) = (delivery(0, "a"), CancellationToken::new());
    let mut first = Box::pin(idempotent.process(&delivery, &cancel));
    assert!(first.as_mut().now_or_never().is_none());
    let mut second = Box::pin(idempotent.process(&delivery, &cancel));
    assert!(second.as_mut().now_or_never().is_none());
    assert_eq!(store.faults().calls(Method::ClaimMany), 1, "the second claim must not be sent yet");
    drop(first);
    assert!(matches!(second.await, Disposition::Settle(Settled::Ran { .. })));
    assert_eq!(journal.lines(), ["run"]);
}

#[tokio::test]
async fn process_reuses_its_claim_after_a_lost_response() {
    for fault in [Fault::ErrorAfter, Fault::ReplyLost] {
        let (clock, journal) = (ManualClock::new(), Journal::default());
        let store = shared_store(&clock);
        let idempotent = Idempotent::new(
            store.clone(),
            recording_handler(&journal),
            settings(&clock, &MemoryDeadLetters::default()),
        )
        .unwrap();
        store.faults().at(Method::ClaimMany, 1, fault);
        let (delivery, cancel) = (delivery(0, "a"), CancellationToken::new());
        let lost = drive(&clock, idempotent.process(&delivery, &cancel)).await;
        assert!(matches!(lost, Disposition::Unsettled(Unsettled::Store(_))), "{lost:?}");
        // The retry succeeds without waiting for the lease to expire.
        let again = idempotent.process(&delivery, &cancel).await;
        assert!(matches!(again, Disposition::Settle(Settled::Ran { .. })), "{again:?}");
        assert_eq!(journal.lines(), ["run"], "nothing was interrupted");
    }
}

/// Cancelling a handler can leave its effect half done. That is unnecessary if no other process can claim the key.
#[tokio::test]
async fn handler_outlives_its_lease_if_no_other_process_can_take_over() {
    for (shared, only_process, continues) in [(false, false, true), (true, true, true), (true, false, false)]
    {
        let clock = ManualClock::new();
        let inner: Arc<dyn DedupStore> =
            if shared { Arc::new(RecordingStore::shared(memory(&clock))) } else { Arc::new(memory(&clock)) };
        let store = FaultyStore::new(inner);
        let (runs, finish) = (Arc::new(AtomicUsize::new(0)), Arc::new(Notify::new()));
        let policy = policy().only_process(only_process).build().unwrap();
        let settings = settings(&clock, &MemoryDeadLetters::default()).policy(policy);
        let handler = {
            let (runs, finish) = (Arc::clone(&runs), Arc::clone(&finish));
            move |_: Context| {
                let finish = Arc::clone(&finish);
                runs.fetch_add(1, Ordering::SeqCst);
                async move {
                    finish.notified().await;
                    Ok::<(), einmal::Failure>(())
                }
            }
        };
        let mut running = start(store.clone(), handler, settings, config(Lanes::None));
        let message = running.source.push(delivery(0, "a"));
        yield_until(|| runs.load(Ordering::SeqCst) == 1).await;
        store.faults().down(true);
        advance_time(&clock, 3 * LEASE).await;
        store.faults().down(false);
        advance_time(&clock, LEASE).await;
        finish.notify_waiters();
        assert_eq!(drive(&clock, message.wait()).await, Settlement::Settled);
        assert_eq!(runs.load(Ordering::SeqCst), if continues { 1 } else { 2 });
    }
}
