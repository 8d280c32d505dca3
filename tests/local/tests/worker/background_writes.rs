//! Tests that the outcome of a finished handler is stored in the background, even if its delivery or caller is gone.

use einmal::worker::{Lanes, Worker};
use einmal::{
    Answer, Context, DedupStore, Disposition, Failure, Handler, Idempotent, MemoryConfig, MemoryStore, Reply,
    RunError, Settled, StoreErrorKind, Unsettled,
};
use einmal_testkit::{FaultyStore, ManualClock, Settlement};
use futures_util::FutureExt;
use tokio_util::sync::CancellationToken;

use crate::common::fixture::counting_handler;
use crate::common::recording_store::{RecordingStore, WriteFault};
use crate::common::*;

const IDS: [&str; 4] = ["a", "b", "c", "d"];

struct Fixture {
    clock: ManualClock,
    store: TestStore,
    journal: Journal,
    dead_letters: MemoryDeadLetters,
}

impl Fixture {
    /// Creates a shared store that grants claims but fails all other writes.
    fn in_outage() -> Self {
        let clock = ManualClock::new();
        let store = FaultyStore::new(RecordingStore::shared(MemoryStore::new(
            MemoryConfig::default(),
            clock.shared(),
        )));
        store.faults().settles_down(true);
        Self { clock, store, journal: Journal::default(), dead_letters: MemoryDeadLetters::default() }
    }

    fn idempotent(&self) -> Idempotent<TestStore, impl Handler> {
        let handler = counting_handler(&self.journal, &Gates::default());
        Idempotent::new(self.store.clone(), handler, settings(&self.clock, &self.dead_letters)).unwrap()
    }

    fn worker(&self, lanes: Lanes, has_batches: bool) -> RunningWorker {
        if !has_batches {
            return run(Worker::new(&self.idempotent(), config(lanes)).unwrap());
        }
        let handler = counting_handler(&self.journal, &Gates::default());
        let batch = move |batch: Vec<Context>| {
            futures_util::future::join_all(batch.into_iter().map(&handler)).map(Ok)
        };
        let idempotent =
            Idempotent::batch(self.store.clone(), batch, settings(&self.clock, &self.dead_letters));
        run(Worker::new(&idempotent.unwrap(), config(lanes)).unwrap())
    }

    /// Pushes `ids`, and waits until their handlers have run. It does not wait for the deliveries to be settled.
    async fn handle_all(&self, running: &mut RunningWorker, ids: &[&str]) {
        (0..).zip(ids).for_each(|(offset, id)| drop(running.source.push(delivery(offset, id))));
        drive(&self.clock, self.journal.wait_len(ids.len())).await;
        run_until_idle().await;
    }

    /// Ends the outage after all leases have expired, redelivers `ids`, and asserts that no handler runs again.
    async fn redeliver(&self, running: &mut RunningWorker, ids: &[&str]) {
        advance_time(&self.clock, 2 * LEASE).await;
        self.store.faults().clear();
        running.source.reassign();
        let handles: Vec<_> =
            (0..).zip(ids).map(|(offset, id)| running.source.push(delivery(offset, id))).collect();
        for handle in handles {
            assert_eq!(drive(&self.clock, handle.wait()).await, Settlement::Settled);
        }
        assert_eq!(self.journal.lines().len(), ids.len(), "{:?}", self.journal.lines());
    }
}

/// Returns each combination of a lane setting and whether the worker has a batch handler.
fn worker_kinds() -> impl Iterator<Item = (Lanes, bool)> {
    [Lanes::Partition, Lanes::None].into_iter().flat_map(|lanes| [(lanes, false), (lanes, true)])
}

#[tokio::test]
async fn rebalance_during_a_store_outage_runs_no_finished_handler_again() {
    for (lanes, has_batches) in worker_kinds() {
        let fixture = Fixture::in_outage();
        let mut running = fixture.worker(lanes, has_batches);
        fixture.handle_all(&mut running, &IDS).await;
        running.source.lose();
        assert_eq!(drive(&fixture.clock, running.source.wait_all()).await, [Settlement::Dropped; 4]);
        advance_time(&fixture.clock, 2 * SECOND).await;
        let reasons = running.worker.health().read().reasons;
        assert!(reasons.iter().any(|reason| reason.contains("not stored yet (4)")), "{reasons:?}");

        fixture.redeliver(&mut running, &IDS).await;
        if lanes == Lanes::Partition {
            assert_eq!(fixture.store.inner().outcomes(), IDS);
        }
        advance_time(&fixture.clock, 2 * SECOND).await;
        assert_eq!(running.worker.health().read().reasons, [""; 0]);
    }
}

#[tokio::test]
async fn worker_that_stops_during_an_outage_still_stores_its_outcomes_in_the_background() {
    for ((lanes, has_batches), is_graceful) in worker_kinds().flat_map(|kind| [(kind, true), (kind, false)]) {
        let fixture = Fixture::in_outage();
        let mut first = fixture.worker(lanes, has_batches);
        fixture.handle_all(&mut first, &IDS).await;
        if is_graceful {
            first.shutdown.cancel();
            drive(&fixture.clock, first.ended()).await.unwrap();
        } else {
            first.kill().await;
        }
        let mut second = fixture.worker(lanes, has_batches);
        advance_time(&fixture.clock, 2 * SECOND).await;
        assert!(second.worker.health().read().reasons.concat().contains("not stored yet (4)"));
        fixture.redeliver(&mut second, &IDS).await;
    }
}

#[tokio::test]
async fn graceful_shutdown_waits_for_outcomes_in_the_background() {
    let fixture = Fixture::in_outage();
    let mut running = fixture.worker(Lanes::Partition, false);
    fixture.handle_all(&mut running, &IDS).await;
    running.source.lose();
    drive(&fixture.clock, running.source.wait_all()).await;
    run_until_idle().await;
    running.shutdown.cancel();
    fixture.store.faults().clear();
    drive(&fixture.clock, running.ended()).await.unwrap();
    assert_eq!(fixture.store.inner().outcomes(), IDS);
}

#[tokio::test]
async fn message_that_was_parked_or_rejected_during_an_outage_does_not_run_again() {
    for ((lanes, has_batches), id) in worker_kinds().flat_map(|kind| [(kind, "parks"), (kind, "rejects")]) {
        let fixture = Fixture::in_outage();
        let mut running = fixture.worker(lanes, has_batches);
        fixture.handle_all(&mut running, &["a", id]).await;
        running.source.lose();
        fixture.redeliver(&mut running, &["a", id]).await;
        assert_eq!(fixture.dead_letters.published().len(), 1);
    }
}

#[tokio::test]
async fn process_call_that_is_cancelled_or_dropped_after_its_handler_still_stores_the_outcome() {
    for is_dropped in [false, true] {
        let fixture = Fixture::in_outage();
        let (idempotent, delivery, cancel) =
            (fixture.idempotent(), delivery(0, "a"), CancellationToken::new());
        let mut process = Box::pin(idempotent.process(&delivery, &cancel));
        assert!(process.as_mut().now_or_never().is_none());
        if !is_dropped {
            cancel.cancel();
            let result = drive(&fixture.clock, &mut process).await;
            assert!(matches!(result, Disposition::Unsettled(Unsettled::OutcomeUnknown(None))), "{result:?}");
        }
        drop(process);
        fixture.redeliver(&mut fixture.worker(Lanes::None, false), &["a"]).await;
    }
}

/// A password was rotated, or a privilege was revoked and granted again.
#[tokio::test]
async fn outcome_write_that_lacks_a_privilege_is_retried_without_running_the_handler() {
    let fixture = Fixture::in_outage();
    fixture.store.faults().clear();
    fixture.store.inner().fail_next_write("a", WriteFault::Denied);
    let (idempotent, cancel) = (fixture.idempotent(), CancellationToken::new());
    let result = drive(&fixture.clock, idempotent.process(&delivery(0, "a"), &cancel)).await;
    assert!(matches!(result, Disposition::Settle(Settled::Ran { .. })), "{result:?}");

    fixture.store.inner().fail_next_write("b", WriteFault::Denied);
    let work = async |value: u32| idempotent.run(&key("b"), None, async || Ok::<_, Failure>(value)).await;
    assert!(matches!(work(1).await, Err(RunError::Unsettled(Unsettled::OutcomeUnknown(Some(_))))));
    advance_time(&fixture.clock, SECOND).await;
    assert_eq!(work(2).await.unwrap(), Answer::Replayed(1));
}

#[tokio::test]
async fn full_backlog_refuses_new_work_and_drops_no_outcome() {
    // With results of 1 MiB each, this many fill the backlog of unstored outcomes.
    const RESULTS: usize = 64;
    let fixture = Fixture::in_outage();
    let idempotent = fixture.idempotent();
    let result = Reply::bytes(vec![0; 1 << 20]);
    let work = async |number: usize| {
        let work = async |_| Ok::<_, Failure>(result.clone().into());
        idempotent.run_claimed_with_steps(&key(&number.to_string()), None, |claim, _| work(claim)).await
    };
    for number in 0..RESULTS {
        assert!(
            work(number).now_or_never().is_none(),
            "the caller leaves while the outcome is being written"
        );
        run_until_idle().await;
    }
    let Some(Err(RunError::Store(error))) = work(RESULTS).now_or_never() else {
        panic!("new work was started")
    };
    assert!(error.kind() == StoreErrorKind::Full && error.to_string().contains("64 MiB"), "{error}");
    fixture.store.faults().clear();
    advance_time(&fixture.clock, 2 * SECOND).await;
    assert_eq!(fixture.store.inner().outcomes().len(), RESULTS);
    assert!(matches!(work(RESULTS).await, Ok(Answer::Ran(_))));
    assert_eq!(fixture.store.stats().await.unwrap().claims, Some(0));
}

#[tokio::test]
async fn dead_letter_is_published_once_while_the_store_accepts_claims_but_no_writes() {
    let fixture = Fixture::in_outage();
    fixture.store.faults().clear();
    fixture.dead_letters.fail_next(1);
    let mut running = fixture.worker(Lanes::Partition, false);
    fixture.handle_all(&mut running, &["rejects"]).await;
    fixture.store.faults().settles_down(true);
    for _ in 0..6 {
        advance_time(&fixture.clock, LEASE / 2).await;
        assert!(running.worker.health().read().reasons.concat().contains("injected into SettleMany"));
    }
    fixture.store.faults().clear();
    assert_eq!(drive(&fixture.clock, running.source.wait_all()).await, [Settlement::Settled]);
    assert_eq!(fixture.dead_letters.published().len(), 1);
}

#[tokio::test]
async fn redeliveries_that_wait_for_unstored_outcomes_fail_readiness() {
    let fixture = Fixture::in_outage();
    let mut running = fixture.worker(Lanes::Partition, false);
    fixture.handle_all(&mut running, &IDS).await;
    fixture.store.faults().down(true);
    running.source.lose();
    drive(&fixture.clock, running.source.wait_all()).await;
    running.source.reassign();
    running.source.push(delivery(0, "a"));
    advance_time(&fixture.clock, 2 * SECOND).await;
    let health = running.worker.health().read();
    assert!(!health.ready && health.reasons.concat().contains("the store is unavailable"), "{health:?}");
    assert!(!health.reasons.concat().contains("purged"), "{health:?}");
    fixture.store.faults().clear();
    advance_time(&fixture.clock, 3 * SECOND).await;
    assert_eq!(running.worker.health().read().reasons, [""; 0]);
}
