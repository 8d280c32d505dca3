//! Tests of graceful shutdown, revoked assignments and fatal store errors.
//!
//! Running handlers may finish within the drain time, unstarted deliveries go back to the broker, and a shutdown
//! never counts as an attempt.

use crate::common::*;
use einmal::worker::{Lanes, Limits, WorkerError};
use einmal::{DedupStore, StoreError, StoreErrorKind, Unsettled};
use einmal_test_support::hooks::{Hooked, Hooks};
use einmal_testkit::{Fault, ManualClock, Method, Settlement};

#[tokio::test]
async fn graceful_shutdown_finishes_running_handlers_and_they_do_not_run_again() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let store = store(&clock);
        let limits = Limits { handlers: 1, ..Limits::default() };
        gates.close("b");
        let mut running = start(
            store.clone(),
            gated_handler(&journal, &gates),
            settings(&clock, &MemoryDeadLetters::default()),
            with_limits(lanes, limits),
        );
        // When the shutdown starts, the outcome of "a" is being written, "b" is running, and "c" and "d" are waiting.
        store.faults().at(Method::SettleMany, 1, Fault::HangBefore);
        for (partition, id) in (0..).zip(["a", "b", "c", "d"]) {
            running.source.push(delivery_from(partition.min(2), partition.into(), id));
        }
        journal.wait_count("run b", 1).await;
        with_timeout(running.source.wait_taken(4)).await;
        running.shutdown.cancel();
        run_until_idle().await;
        assert_eq!(journal.count("run c") + journal.count("run d"), 0, "no new handler may start");
        gates.open("b");
        store.faults().release();
        let controller = &running.source;
        let settlements = drive(&clock, controller.wait_all()).await;
        assert_eq!(
            settlements,
            [Settlement::Settled, Settlement::Settled, Settlement::Dropped, Settlement::Dropped],
            "{lanes:?}"
        );
        let summary = drive(&clock, running.ended()).await.unwrap();
        assert_eq!((summary.ran_ok, summary.unsettled, summary.in_flight), (2, 2, 0));
        assert_counters_add_up(summary);

        let mut next = start(
            store.clone(),
            gated_handler(&journal, &gates),
            settings(&clock, &MemoryDeadLetters::default()),
            config(lanes),
        );
        for (partition, id) in (0..).zip(["a", "b", "c", "d"]) {
            next.source.push(delivery_from(partition.min(2), partition.into(), id));
        }
        assert_eq!(drive(&clock, next.source.wait_all()).await, [Settlement::Settled; 4]);
        for id in ["a", "b", "c", "d"] {
            assert_eq!(journal.count(&format!("run {id}")), 1, "{id}, {lanes:?}");
        }
    }
}

/// The handler is cancelled, and the next worker can claim its key immediately.
#[tokio::test]
async fn handler_that_outlasts_the_drain_time_is_released_without_counting_an_attempt() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let store = store(&clock);
        gates.close("a");
        let new_settings = || settings(&clock, &MemoryDeadLetters::default());
        let mut running =
            start(store.clone(), gated_handler(&journal, &gates), new_settings(), config(lanes));
        running.source.push(delivery(0, "a"));
        running.source.push(delivery(1, "b"));
        journal.wait_count("run a", 1).await;
        run_until_idle().await;
        running.shutdown.cancel();
        let summary = drive(&clock, running.ended()).await.unwrap();
        assert_eq!(summary.in_flight, 0);
        assert_eq!(journal.count("end a"), 0);
        let record = store.inner().get(&key("a")).await.unwrap().unwrap();
        assert_eq!(record.phase_name(), "released");
        assert_eq!((record.counters.failures, record.counters.interruptions), (0, 0), "{lanes:?}");

        gates.open("a");
        let mut next = start(store.clone(), gated_handler(&journal, &gates), new_settings(), config(lanes));
        let handle = next.source.push(delivery(0, "a"));
        assert_eq!(
            with_timeout(handle.wait()).await,
            Settlement::Settled,
            "must settle without waiting for a lease"
        );
    }
}

#[tokio::test]
async fn closing_assignment_settles_running_messages_and_starts_no_new_ones() {
    for lanes in [Lanes::Partition, Lanes::Key, Lanes::None] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let store = store(&clock);
        let limits = Limits { handlers: 1, ..Limits::default() };
        gates.close("a");
        let mut running = start(
            store.clone(),
            gated_handler(&journal, &gates),
            settings(&clock, &MemoryDeadLetters::default()),
            with_limits(lanes, limits),
        );
        let runs = running.source.push(delivery(0, "a"));
        journal.wait_count("run a", 1).await;
        let waits = running.source.push(delivery(1, "b"));
        with_timeout(running.source.wait_taken(2)).await;
        running.source.close();
        run_until_idle().await;
        gates.open("a");
        assert_eq!(drive(&clock, runs.wait()).await, Settlement::Settled, "{lanes:?}");
        assert_eq!(drive(&clock, waits.wait()).await, Settlement::Dropped, "{lanes:?}");
        assert_eq!(journal.count("run b"), 0);
        // The worker continues with its next assignment.
        running.source.reassign();
        let next = running.source.push(delivery(1, "b"));
        assert_eq!(drive(&clock, next.wait()).await, Settlement::Settled);
        assert_counters_add_up(running.worker.summary());
    }
}

#[tokio::test]
async fn nothing_is_settled_after_the_assignment_is_lost() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let store = store(&clock);
        gates.close("b");
        let mut running = start(
            store.clone(),
            gated_handler(&journal, &gates),
            settings(&clock, &MemoryDeadLetters::default()),
            config(lanes),
        );
        // The outcome of "a" is being written, and the handler of "b" is running.
        store.faults().at(Method::SettleMany, 1, Fault::HangBefore);
        let done = running.source.push(delivery(0, "a"));
        with_timeout(store.faults().wait_hanging(1)).await;
        let runs = running.source.push(delivery_from(1, 0, "b"));
        journal.wait_count("run b", 1).await;
        running.source.lose();
        run_until_idle().await;
        store.faults().release();
        assert_eq!(drive(&clock, done.wait()).await, Settlement::Dropped, "{lanes:?}");
        assert_eq!(drive(&clock, runs.wait()).await, Settlement::Dropped, "{lanes:?}");
        assert_eq!(journal.count("end b"), 0, "the running handler must be cancelled");
        // The outcome of "a" is stored anyway, so its redelivery is a duplicate.
        assert_eq!(store.inner().outcomes(), ["a"]);
        running.source.reassign();
        gates.open("b");
        let again = [running.source.push(delivery(0, "a")), running.source.push(delivery_from(1, 0, "b"))];
        for handle in again {
            assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
        }
        let summary = running.worker.summary();
        assert_eq!((summary.ran_ok, summary.duplicate, summary.unsettled), (1, 1, 2), "{lanes:?}");
        let record = store.inner().get(&key("b")).await.unwrap().unwrap();
        assert_eq!(record.counters.interruptions, 0);
    }
}

#[tokio::test]
async fn end_of_the_source_drains_all_messages_without_a_deadline() {
    let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
    gates.close("a");
    let store = store(&clock);
    let handler = gated_handler(&journal, &gates);
    let mut running =
        start(store, handler, settings(&clock, &MemoryDeadLetters::default()), config(Lanes::Partition));
    for (offset, id) in (0..).zip(["a", "b", "c"]) {
        running.source.push(delivery(offset, id));
    }
    running.source.end();
    advance_time(&clock, 60 * SECOND).await;
    gates.open("a");
    assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 3]);
    assert_eq!(drive(&clock, running.ended()).await.unwrap().ran_ok, 3);
}

/// A store that fails permanently once `is_poisoned` is set.
#[derive(Clone, Debug)]
struct PoisonableStore {
    inner: TestStore,
    is_poisoned: std::sync::Arc<std::sync::atomic::AtomicBool>,
}

impl PoisonableStore {
    fn errors_if_poisoned<T>(&self, count: usize) -> Option<Vec<Result<T, StoreError>>> {
        let error = || Err(StoreError::new(StoreErrorKind::Poisoned, "a write failed"));
        let is_poisoned = self.is_poisoned.load(std::sync::atomic::Ordering::SeqCst);
        is_poisoned.then(|| (0..count).map(|_| error()).collect())
    }
}

#[async_trait::async_trait]
impl Hooks for PoisonableStore {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.inner
    }

    async fn claim_many(
        &self,
        requests: Vec<einmal::claim::ClaimRequest>,
    ) -> Vec<Result<einmal::claim::ClaimAnswer, StoreError>> {
        match self.errors_if_poisoned(requests.len()) {
            Some(errors) => errors,
            None => self.inner.claim_many(requests).await,
        }
    }

    async fn settle_many(
        &self,
        requests: Vec<einmal::claim::SettleRequest>,
    ) -> Vec<Result<einmal::claim::SettleAnswer, StoreError>> {
        match self.errors_if_poisoned(requests.len()) {
            Some(errors) => errors,
            None => self.inner.settle_many(requests).await,
        }
    }

    async fn purge_expired(&self, limit: usize) -> Result<einmal::Purged, StoreError> {
        match self.errors_if_poisoned(1).and_then(|mut errors: Vec<_>| errors.pop()) {
            Some(error) => error,
            None => self.inner.purge_expired(limit).await,
        }
    }
}

#[tokio::test]
async fn permanent_store_failure_stops_the_worker() {
    for (lanes, failure_point) in [
        (Lanes::Partition, "claiming"),
        (Lanes::None, "claiming"),
        (Lanes::Partition, "completing"),
        (Lanes::None, "completing"),
        (Lanes::Partition, "idle"),
    ] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let store = Hooked(PoisonableStore { inner: store(&clock), is_poisoned: Default::default() });
        gates.close("a");
        let mut running = start(
            store.clone(),
            gated_handler(&journal, &gates),
            settings(&clock, &MemoryDeadLetters::default()),
            config(lanes),
        );
        if failure_point == "completing" {
            running.source.push(delivery(0, "a"));
            journal.wait_len(1).await;
        }
        store.is_poisoned.store(true, std::sync::atomic::Ordering::SeqCst);
        gates.open("a");
        if failure_point == "claiming" {
            running.source.push(delivery(0, "a"));
        }
        let worker = std::sync::Arc::clone(&running.worker);
        let error = drive(&clock, running.ended()).await.unwrap_err();
        let WorkerError::Fatal(Unsettled::Store(cause) | Unsettled::OutcomeUnknown(Some(cause))) = &error
        else {
            panic!("{failure_point}: {error:?}")
        };
        let (health, cause) = (worker.health().read_with_details(), cause.to_string());
        assert!(error.to_string().contains(&cause), "{failure_point}: {error}");
        assert!(
            !health.live && format!("{:?}", health.reasons).contains(&cause),
            "{failure_point}: {health:?}"
        );
        let summary = worker.summary();
        assert_eq!((summary.ran_ok, summary.in_flight), (0, 0), "{failure_point}");
        assert_counters_add_up(summary);
    }
}
