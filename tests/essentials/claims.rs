//! Tests that a key has at most one live claim, despite duplicates, takeovers, lease renewals, retries and handlers
//! that keep failing.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::common::*;
use einmal::claim::Phase;
use einmal::worker::{Lanes, Limits};
use einmal::{Context, DedupStore, Failure, Policy};
use einmal_testkit::{Fault, ManualClock, Method, Settlement};
use metrics_util::debugging::{DebugValue, DebuggingRecorder};

#[tokio::test]
async fn duplicate_waits_for_the_running_original_and_settles_with_its_outcome() {
    let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
    let store = store(&clock);
    let limits = Limits { handlers: 2, waiting: 2, ..Limits::default() };
    gates.close("a");
    let mut running = start(
        store.clone(),
        gated_handler(&journal, &gates),
        settings(&clock, &MemoryDeadLetters::default()),
        with_limits(Lanes::None, limits),
    );
    let first = running.source.push(delivery(0, "a"));
    journal.wait_len(1).await;
    let duplicates = [running.source.push(delivery(1, "a")), running.source.push(delivery(2, "b"))];
    // The duplicate waits without holding a handler slot, so "b" can use the second slot.
    assert_eq!(drive(&clock, duplicates[1].wait()).await, Settlement::Settled);
    let third = running.source.push(delivery(3, "a"));
    drive(&clock, running.source.wait_taken(4)).await;
    run_until_idle().await;
    // Two waiting duplicates reach the `waiting` limit. The worker takes only the delivery that it has already
    // requested from the source.
    running.source.push(delivery(4, "a"));
    let late = running.source.push(delivery(5, "c"));
    advance_time(&clock, 20 * SECOND).await;
    assert_eq!(
        (first.fate(), duplicates[0].fate(), third.fate()),
        (Settlement::Pending, Settlement::Pending, Settlement::Pending)
    );
    assert_eq!(running.source.taken(), 5, "the `waiting` limit must apply backpressure");

    gates.open("a");
    running.source.end();
    assert_eq!(drive(&clock, late.wait()).await, Settlement::Settled);
    assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 6]);
    assert_eq!((journal.count("run a"), journal.count("run c")), (1, 1));
    let record = store.inner().get(&key("a")).await.unwrap().unwrap();
    assert!(matches!(record.phase, Phase::Completed(outcome) if outcome.attempt == 1));
    let summary = drive(&clock, running.ended()).await.unwrap();
    assert_eq!((summary.ran_ok, summary.duplicate), (3, 3));
    assert_counters_add_up(summary);
}

#[tokio::test]
async fn stale_claim_holder_neither_writes_nor_settles() {
    for lanes in [Lanes::Partition, Lanes::None] {
        check_stale_claim_holder(lanes).await;
    }
}

async fn check_stale_claim_holder(lanes: Lanes) {
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    let _metrics = metrics::set_default_local_recorder(&recorder);
    // The first worker has its own clock that never advances, as if its thread were blocked.
    let (frozen_clock, clock) = (ManualClock::new(), ManualClock::new());
    let (journal, gates) = (Journal::default(), Gates::default());
    let store = store(&clock);
    gates.close("a");
    let mut first = start(
        store.clone(),
        gated_handler(&journal, &gates),
        settings(&frozen_clock, &MemoryDeadLetters::default()),
        config(lanes),
    );
    let stale = first.source.push(delivery(0, "a"));
    journal.wait_len(1).await;
    clock.advance(LEASE + SECOND);

    let second_journal = Journal::default();
    let mut second = start(
        store.clone(),
        gated_handler(&second_journal, &Gates::default()),
        settings(&clock, &MemoryDeadLetters::default()),
        config(lanes),
    );
    let taken_over = second.source.push(delivery(0, "a"));
    assert_eq!(drive(&clock, taken_over.wait()).await, Settlement::Settled);

    gates.open("a");
    journal.wait_count("end a", 1).await;
    run_until_idle().await;
    assert_eq!(stale.fate(), Settlement::Pending, "a refused outcome must not settle the delivery");
    assert_eq!(store.inner().outcomes(), ["a"], "only one outcome is stored");
    assert!(counter(&snapshotter, "einmal_settle_refused_total") >= 1, "a refusal is counted");
    // The first worker claims again, and finds the outcome of the second worker.
    assert_eq!(drive(&frozen_clock, stale.wait()).await, Settlement::Settled);
    let summary = first.worker.summary();
    assert_eq!((summary.ran_ok, summary.duplicate), (0, 1));
}

#[tokio::test]
async fn retries_after_a_takeover_are_not_counted_as_takeovers() {
    let recorder = DebuggingRecorder::new();
    let _metrics = metrics::set_default_local_recorder(&recorder);
    let (frozen_clock, clock) = (ManualClock::new(), ManualClock::new());
    let (store, dead_letters) = (store(&clock), MemoryDeadLetters::default());
    let (journal, gates) = (Journal::default(), Gates::default());
    let handler = gated_handler(&journal, &gates);
    let mut frozen =
        start(store.clone(), handler, settings(&frozen_clock, &dead_letters), config(Lanes::None));
    for (offset, id) in [(0, "a"), (1, "b")] {
        gates.close(id);
        frozen.source.push(delivery(offset, id));
    }
    journal.wait_len(2).await;
    clock.advance(LEASE + SECOND);

    let failing = |context: Context| async move {
        if context.attempt() < 3 { Err(Failure::retry_after(SECOND)) } else { Ok(()) }
    };
    let mut second = start(store, failing, settings(&clock, &dead_letters), config(Lanes::None));
    for (offset, id) in [(0, "a"), (1, "b"), (2, "never interrupted")] {
        let handle = second.source.push(delivery(offset, id));
        assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
    }
    assert_eq!(counter(&recorder.snapshotter(), "einmal_lease_taken_over_total"), 2);
}

fn counter(snapshotter: &metrics_util::debugging::Snapshotter, name: &str) -> u64 {
    let all = snapshotter.snapshot().into_vec();
    let matching = all.into_iter().filter(|(key, ..)| key.key().name() == name);
    let value = |value| if let DebugValue::Counter(count) = value { count } else { 0 };
    matching.map(|(_, _, _, counted)| value(counted)).sum()
}

#[tokio::test]
async fn lease_is_renewed_while_a_long_handler_runs() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let store = store(&clock);
        gates.close("a");
        let handler = gated_handler(&journal, &gates);
        let mut running =
            start(store.clone(), handler, settings(&clock, &MemoryDeadLetters::default()), config(lanes));
        let handle = running.source.push(delivery(0, "a"));
        journal.wait_len(1).await;
        // One renewal hangs and another fails. Neither may cost the lease.
        store.faults().at(Method::SettleMany, 1, Fault::HangBefore);
        store.faults().at(Method::SettleMany, 3, Fault::ErrorBefore);
        advance_time(&clock, 3 * LEASE).await;
        assert!(store.faults().calls(Method::SettleMany) >= 6, "renewals were sent");
        gates.open("a");
        assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
        assert_eq!(journal.lines(), ["run a", "end a"], "{lanes:?}");
    }
}

#[tokio::test]
async fn failed_renewals_cancel_the_handler_and_leave_one_outcome() {
    for fault in [Fault::ErrorBefore, Fault::HangBefore] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let store = store(&clock);
        gates.close("a");
        let mut running = start(
            store.clone(),
            gated_handler(&journal, &gates),
            settings(&clock, &MemoryDeadLetters::default()),
            config(Lanes::Partition),
        );
        let handle = running.source.push(delivery(0, "a"));
        journal.wait_len(1).await;
        (1..=20).for_each(|nth| store.faults().at(Method::SettleMany, nth, fault));
        // The worker stops relying on the lease shortly before it expires, and cancels the handler.
        advance_time(&clock, LEASE - SECOND).await;
        assert_eq!(handle.fate(), Settlement::Pending);
        gates.open("a");
        run_until_idle().await;
        assert_eq!(journal.count("end a"), 0, "the handler was cancelled: {fault:?}");
        store.faults().clear();
        assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
        assert_eq!(journal.lines(), ["run a", "run a", "end a"]);
        assert_eq!(store.inner().outcomes(), ["a"]);
    }
}

#[tokio::test]
async fn lost_write_response_is_not_mistaken_for_a_lost_lease() {
    let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
    let store = store(&clock);
    gates.close("b");
    let mut running = start(
        store.clone(),
        gated_handler(&journal, &gates),
        settings(&clock, &MemoryDeadLetters::default()),
        config(Lanes::Partition),
    );
    // The claim of "a" already marks it as started, so the first write is its outcome.
    store.faults().at(Method::SettleMany, 1, Fault::ReplyLost);
    let first = running.source.push(delivery(0, "a"));
    journal.wait_count("end a", 1).await;
    with_timeout(store.faults().wait_hanging(1)).await;
    let second = running.source.push(delivery(1, "b"));
    assert_eq!(drive(&clock, first.wait()).await, Settlement::Settled);
    gates.open("b");
    assert_eq!(drive(&clock, second.wait()).await, Settlement::Settled);
    assert_eq!(journal.lines(), ["run a", "end a", "run b", "end b"]);
    assert_eq!(running.worker.summary().ran_ok, 2);
}

/// Returns a handler that fails the first `times` runs of payloads starting with "bad", and otherwise succeeds.
fn failing_handler(
    journal: &Journal,
    times: usize,
    failure: impl Fn() -> Failure + Send + Sync + 'static,
) -> impl Fn(Context) -> futures_util::future::BoxFuture<'static, Result<(), Failure>> + Send + Sync + 'static
{
    let (journal, runs) = (journal.clone(), Arc::new(AtomicUsize::new(0)));
    let failure = Arc::new(failure);
    move |context: Context| {
        let (journal, runs, failure) = (journal.clone(), Arc::clone(&runs), Arc::clone(&failure));
        Box::pin(async move {
            let name = String::from_utf8_lossy(context.payload()).into_owned();
            journal.append(format!("{name} {}", context.attempt()));
            if name.starts_with("bad") && runs.fetch_add(1, Ordering::SeqCst) < times {
                return Err(failure());
            }
            Ok(())
        })
    }
}

#[tokio::test]
async fn postponed_message_runs_on_redelivery() {
    let (clock, journal) = (ManualClock::new(), Journal::default());
    let store = store(&clock);
    let handler = || failing_handler(&journal, 1, || Failure::retry_after(10 * SECOND));
    let first_handler = handler();
    let mut first = start(
        store.clone(),
        first_handler,
        settings(&clock, &MemoryDeadLetters::default()),
        config(Lanes::None),
    );
    let handle = first.source.push(delivery(0, "bad"));
    journal.wait_len(1).await;
    run_until_idle().await;
    first.shutdown.cancel();
    let summary = drive(&clock, first.ended()).await.unwrap();
    assert_eq!((handle.fate(), summary.unsettled), (Settlement::Dropped, 1));

    let mut second = start(
        store,
        failing_handler(&journal, 0, Failure::ignore),
        settings(&clock, &MemoryDeadLetters::default()),
        config(Lanes::None),
    );
    let again = second.source.push(delivery(0, "bad"));
    assert_eq!(drive(&clock, again.wait()).await, Settlement::Settled);
    assert_eq!(journal.lines(), ["bad 1", "bad 2"]);
    assert_eq!(second.worker.summary().duplicate, 0);
}

#[tokio::test]
async fn message_is_dead_lettered_at_the_failure_limit() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, journal, dead_letters) =
            (ManualClock::new(), Journal::default(), MemoryDeadLetters::default());
        let store = store(&clock);
        let handler = failing_handler(&journal, usize::MAX, || Failure::retry("no"));
        let mut running = start(store.clone(), handler, settings(&clock, &dead_letters), config(lanes));
        running.source.push(delivery(0, "bad"));
        running.source.push(delivery(1, "good"));
        assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 2]);
        assert_eq!(journal.lines().iter().filter(|line| line.starts_with("bad")).count(), 5);
        let published = dead_letters.published();
        assert_eq!(published.len(), 1);
        assert_eq!((published[0].reason.code(), published[0].attempts), ("attempts", 5));
        let duplicate = running.source.push(delivery(2, "bad"));
        assert_eq!(drive(&clock, duplicate.wait()).await, Settlement::Settled);
        let summary = running.worker.summary();
        assert_eq!((summary.ran_ok, summary.ran_failed, summary.duplicate), (1, 1, 1), "{lanes:?}");
    }
}

#[tokio::test]
async fn handler_panic_fails_only_its_own_message() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, journal, dead_letters) =
            (ManualClock::new(), Journal::default(), MemoryDeadLetters::default());
        let store = store(&clock);
        let handler = failing_handler(&journal, 2, || panic!("the handler panics"));
        let mut running = start(store.clone(), handler, settings(&clock, &dead_letters), config(lanes));
        let bad = running.source.push(delivery(0, "bad"));
        let good = running.source.push(delivery(1, "good"));
        assert_eq!(drive(&clock, bad.wait()).await, Settlement::Settled);
        assert_eq!(drive(&clock, good.wait()).await, Settlement::Settled);
        let record = store.inner().get(&key("bad")).await.unwrap().unwrap();
        assert_eq!((record.counters.failures, record.counters.interruptions), (2, 0));
        let record = store.inner().get(&key("good")).await.unwrap().unwrap();
        assert_eq!(record.counters.failures, 0);
        assert!(dead_letters.published().is_empty());
    }
}

#[tokio::test]
async fn handler_that_exceeds_time_limit_is_cancelled_and_counts_as_a_failure() {
    let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
    let store = store(&clock);
    gates.close("a");
    let policy: Policy = policy().time_limit(Duration::from_secs(10)).build().unwrap();
    let mut running = start(
        store.clone(),
        gated_handler(&journal, &gates),
        settings(&clock, &MemoryDeadLetters::default()).policy(policy),
        config(Lanes::Partition),
    );
    let handle = running.source.push(delivery(0, "a"));
    drive(&clock, journal.wait_count("run a", 2)).await;
    gates.open("a");
    assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
    assert_eq!(journal.count("end a"), 1);
    let record = store.inner().get(&key("a")).await.unwrap().unwrap();
    assert_eq!((record.counters.failures, record.counters.interruptions), (1, 0));
}

/// The handler waits for its cancellation token and then returns an error.
#[tokio::test]
async fn handler_error_after_a_lost_lease_does_not_count_as_a_failure() {
    let (clock, journal) = (ManualClock::new(), Journal::default());
    let store = store(&clock);
    let handler = {
        let journal = journal.clone();
        move |context: Context| {
            let journal = journal.clone();
            async move {
                journal.append("run");
                if journal.count("run") == 1 {
                    context.cancelled().cancelled().await;
                    return Err(Failure::retry("cancelled"));
                }
                Ok(())
            }
        }
    };
    let mut running =
        start(store.clone(), handler, settings(&clock, &MemoryDeadLetters::default()), config(Lanes::None));
    let handle = running.source.push(delivery(0, "a"));
    journal.wait_len(1).await;
    // Only the nine renewals before the cancellation fail. So if the worker then wrongly recorded a failure, the
    // store would accept it.
    (1..=9).for_each(|nth| store.faults().at(Method::SettleMany, nth, Fault::ErrorBefore));
    drive(&clock, yield_until(|| store.faults().calls(Method::SettleMany) >= 9)).await;
    assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
    let record = store.inner().get(&key("a")).await.unwrap().unwrap();
    assert_eq!(record.counters.failures, 0);
}
