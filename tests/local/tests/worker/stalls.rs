//! Tests that a worker or relay that has work and makes no progress reports a health issue within a minute, and that
//! the issue clears when its cause is gone. They also cover a failing purge and a store that is about to be full.

use std::time::Duration;

use einmal::jobs::{Job, Jobs};
use einmal::relay::Undelivered;
use einmal::worker::{HealthCell, Lanes, Worker};
use einmal::{Context, DedupStore, Failure, Idempotent, MemoryConfig, MemoryStore, Mode};
use einmal_testkit::{Fault, FaultyStore, ManualClock, Method, Settlement};
use metrics_util::debugging::{DebugValue, DebuggingRecorder};

use crate::common::fixture::Fixture;
use crate::common::inbox::{CommitFault, MemoryInbox};
use crate::common::outbox::{self, RunningRelay, ScriptedDestination, run_for};
use crate::common::*;
use crate::jobs::RunningJobWorker;

const MINUTE: Duration = Duration::from_secs(60);

#[track_caller]
fn assert_degraded(health: &HealthCell, reason: &str) {
    let health = health.read_with_details();
    assert!(health.is_degraded() && health.reasons.iter().any(|text| text.contains(reason)), "{health:?}");
}

#[track_caller]
fn assert_healthy(health: &HealthCell) {
    assert_eq!(health.read().reasons, [""; 0]);
}

struct RunCountingHandler(Journal);

#[async_trait::async_trait]
impl einmal::TxHandler<MemoryInbox> for RunCountingHandler {
    async fn handle(&self, _: Context, _: &mut Vec<String>) -> Result<einmal::Reply, Failure> {
        self.0.append("run");
        Ok(einmal::Reply::bytes("done"))
    }
}

fn inbox_worker(clock: &ManualClock, inbox: &MemoryInbox, journal: &Journal) -> RunningWorker {
    let idempotent = Idempotent::in_tx(
        inbox.clone(),
        RunCountingHandler(journal.clone()),
        settings(clock, &MemoryDeadLetters::default()),
    );
    run(Worker::new(&idempotent.unwrap(), config(Lanes::Partition)).unwrap())
}

#[tokio::test]
async fn hanging_dead_letter_is_reported_while_other_lanes_make_progress() {
    let mut fixture = Fixture::new(Lanes::Partition, Mode::Enforce);
    fixture.dead_letters.hang_before_publish(true);
    fixture.gates.close("slow");
    fixture.push_to(0, "rejects");
    fixture.push_to(1, "slow");
    advance_time(&fixture.clock, MINUTE).await;
    assert_degraded(fixture.running.worker.health(), "a dead letter has not been confirmed");
}

#[tokio::test]
async fn running_handler_and_scheduled_wait_count_as_progress() {
    for id in ["slow", "waits"] {
        let mut fixture = Fixture::new(Lanes::Partition, Mode::Enforce);
        fixture.gates.close("slow");
        fixture.push(id);
        fixture.push("behind");
        for _ in 0..110 {
            advance_time(&fixture.clock, SECOND).await;
            assert_healthy(fixture.running.worker.health());
        }
    }
}

#[tokio::test]
async fn store_call_with_a_long_timeout_is_reported_before_it_fails() {
    let (clock, journal) = (ManualClock::new(), Journal::default());
    let store = store(&clock);
    let settings =
        settings(&clock, &MemoryDeadLetters::default()).policy(policy().lease(60 * MINUTE).build().unwrap());
    let mut running =
        start(store.clone(), gated_handler(&journal, &Gates::default()), settings, config(Lanes::None));
    store.faults().at(Method::ClaimMany, 1, Fault::HangBefore);
    let handle = running.source.push(delivery(0, "a"));
    advance_time(&clock, MINUTE).await;
    assert_degraded(running.worker.health(), "the store has not responded");
    store.faults().release();
    advance_time(&clock, SECOND).await;
    assert_eq!(handle.fate(), Settlement::Settled);
    assert_healthy(running.worker.health());
}

#[tokio::test]
async fn wait_for_a_transaction_does_not_count_as_a_running_handler() {
    let (clock, journal) = (ManualClock::new(), Journal::default());
    let inbox = MemoryInbox::new(&clock);
    inbox.gates.close("begin");
    let mut running = inbox_worker(&clock, &inbox, &journal);
    running.source.push(delivery(0, "a"));
    advance_time(&clock, MINUTE).await;
    assert_degraded(running.worker.health(), "waiting for a database transaction");
    inbox.gates.open("begin");
    advance_time(&clock, SECOND).await;
    assert_healthy(running.worker.health());
}

#[tokio::test]
async fn retries_that_count_no_attempt_back_off_and_are_reported() {
    for (commit, reason) in [
        (CommitFault::Conflict, "keeps conflicting"),
        (CommitFault::ErrorBefore, "without an attempt being counted"),
    ] {
        let (clock, journal) = (ManualClock::new(), Journal::default());
        let inbox = MemoryInbox::new(&clock);
        inbox.fail_commits(&[commit; 10_000]);
        let mut running = inbox_worker(&clock, &inbox, &journal);
        let handle = running.source.push(delivery(0, "a"));
        run_for(&clock, MINUTE).await;
        assert_degraded(running.worker.health(), reason);
        let before = journal.count("run");
        run_for(&clock, 2 * MINUTE).await;
        assert!(journal.count("run") - before < 60, "{commit:?}: {} runs", journal.count("run") - before);

        inbox.commit_faults.lock().unwrap().clear();
        assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
        advance_time(&clock, SECOND).await;
        assert_healthy(running.worker.health());
    }
}

#[tokio::test]
async fn handler_that_keeps_failing_in_observe_mode_is_reported() {
    let mut fixture = Fixture::new(Lanes::None, Mode::Observe);
    fixture.push("fails");
    advance_time(&fixture.clock, 10 * SECOND).await;
    assert_degraded(fixture.running.worker.health(), "the mode is not `Enforce`");
}

#[tokio::test]
async fn failing_purge_is_counted_and_reported_until_it_works_again() {
    let recorder = DebuggingRecorder::new();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let (clock, journal) = (ManualClock::new(), Journal::default());
    let store = outbox::store(&clock);
    (1..=10).for_each(|nth| store.faults().at(Method::PurgeExpired, nth, Fault::ErrorBefore));
    let running = start(
        store,
        gated_handler(&journal, &Gates::default()),
        settings(&clock, &MemoryDeadLetters::default()),
        config(Lanes::None),
    );
    let value = |name: &str| {
        let mut metrics = recorder.snapshotter().snapshot().into_vec().into_iter();
        metrics.find(|(key, ..)| key.key().name() == name).map(|(.., value)| value)
    };
    advance_time(&clock, 10 * SECOND).await;
    assert_degraded(running.worker.health(), "expired records can't be purged");
    assert_eq!(value(einmal::names::HEALTH_ISSUE), Some(DebugValue::Gauge(1.0.into())));
    assert!(matches!(value(einmal::names::PURGE_ERRORS), Some(DebugValue::Counter(_))));
    advance_time(&clock, 2 * SECOND).await;
    assert_healthy(running.worker.health());
    assert_eq!(value(einmal::names::HEALTH_ISSUE), Some(DebugValue::Gauge(0.0.into())));
}

#[tokio::test]
async fn store_that_will_be_full_within_hours_warns_ahead() {
    let (day, many) = (24 * 60 * MINUTE, 1_000_000);
    // One new ID arrives per second. With a retention of ten minutes, the store never holds more than 600 keys.
    let cases = [
        (5000, many, day, true),
        (many, 5000, day, true),
        (many, many, day, false),
        (5000, many, 10 * MINUTE, false),
    ];
    for (max_keys, max_keys_per_scope, retention, warns) in cases {
        let (clock, journal) = (ManualClock::new(), Journal::default());
        let store = MemoryStore::new(
            MemoryConfig { max_keys, max_keys_per_scope, ..MemoryConfig::default() },
            clock.shared(),
        );
        let settings = settings(&clock, &MemoryDeadLetters::default())
            .policy(policy().retention(retention).build().unwrap());
        let mut running =
            start(store, gated_handler(&journal, &Gates::default()), settings, config(Lanes::None));
        for number in 0..90 {
            running.source.push(delivery(number, &number.to_string()));
            advance_time(&clock, SECOND).await;
        }
        if warns {
            assert_degraded(running.worker.health(), "the store will be full in about 8");
            run_for(&clock, 10 * MINUTE).await;
        }
        assert_healthy(running.worker.health());
    }
}

#[tokio::test]
async fn warning_that_the_store_will_be_full_continues_after_a_restart() {
    let (clock, journal) = (ManualClock::new(), Journal::default());
    let store = MemoryStore::new(MemoryConfig { max_keys: 5000, ..MemoryConfig::default() }, clock.shared());
    let start_worker = || {
        let policy = policy().retention(24 * 60 * MINUTE).build().unwrap();
        let settings = settings(&clock, &MemoryDeadLetters::default()).policy(policy);
        start(store.clone(), gated_handler(&journal, &Gates::default()), settings, config(Lanes::None))
    };
    let mut first = start_worker();
    for number in 0..130 {
        first.source.push(delivery(number, &number.to_string()));
        advance_time(&clock, SECOND).await;
    }
    assert_degraded(first.worker.health(), "the store will be full in about 8");
    first.kill().await;
    // The maintenance task ends with the last worker, and its samples with it.
    advance_time(&clock, 5 * SECOND).await;
    assert_healthy(store.local_state().unwrap().health());

    let second = start_worker();
    run_for(&clock, 5 * SECOND).await;
    assert_degraded(second.worker.health(), "the store will be full in about 8");
    run_for(&clock, 2 * MINUTE).await;
    assert_healthy(second.worker.health());
}

#[tokio::test]
async fn outbox_without_a_relay_degrades_its_worker_until_a_relay_starts() {
    let (clock, journal) = (ManualClock::new(), Journal::default());
    let store = outbox::store(&clock);
    outbox::send(&store, &clock, [outbox::message("a-1")]).await;
    let running = start(
        store.clone(),
        gated_handler(&journal, &Gates::default()),
        outbox::outbox_settings(&clock),
        config(Lanes::None),
    );
    advance_time(&clock, MINUTE).await;
    assert_degraded(running.worker.health(), "no relay is running");
    let _relay = RunningRelay::for_destination(&store, &clock, &ScriptedDestination::new(&clock));
    advance_time(&clock, 10 * SECOND).await;
    assert_healthy(running.worker.health());
}

#[tokio::test]
async fn relay_reports_a_message_that_is_postponed_again_and_again() {
    let clock = ManualClock::new();
    let (store, destination) = (outbox::store(&clock), ScriptedDestination::new(&clock));
    destination.respond_with(|_| Err(Undelivered::postponed("429 Too Many Requests")));
    outbox::send(&store, &clock, [outbox::message("a-1")]).await;
    let running_relay = RunningRelay::for_destination(&store, &clock, &destination);
    run_for(&clock, MINUTE).await;
    assert_degraded(running_relay.relay.health(), "429 Too Many Requests");
    destination.respond_with(|_| Ok(()));
    outbox::run_until(&clock, async || destination.confirmed_count() == 1).await;
    run_for(&clock, 3 * SECOND).await;
    assert_healthy(running_relay.relay.health());
}

#[tokio::test]
async fn relay_reports_leases_that_are_too_short_for_a_delivery() {
    let clock = ManualClock::new();
    let (store, mut destination) = (outbox::store(&clock), ScriptedDestination::new(&clock));
    destination.policy.time_limit = SECOND;
    outbox::send(&store, &clock, [outbox::message("a-1")]).await;
    // Every response takes 4 s, and a lease lasts 3 s.
    store.faults().seeded(0, 1.0, &[Fault::ReplyLost]);
    let running_relay = RunningRelay::for_destination(&store, &clock, &destination);
    for _ in 0..15 {
        advance_time(&clock, 4 * SECOND).await;
        store.faults().release();
    }
    run_until_idle().await;
    assert_degraded(running_relay.relay.health(), "raise `time_limit`");
    store.faults().clear();
    run_for(&clock, 10 * SECOND).await;
    assert_eq!(destination.confirmed_count(), 1);
    assert_healthy(running_relay.relay.health());
}

/// The relay can share its `HealthCell` with a worker that keeps running.
#[tokio::test]
async fn stopped_relay_leaves_no_health_issue_behind() {
    let clock = ManualClock::new();
    let (store, destination) = (outbox::store(&clock), ScriptedDestination::new(&clock));
    destination.respond_with(|_| Err(Undelivered::down("connection refused")));
    outbox::send(&store, &clock, [outbox::message("a-1")]).await;
    let running_relay = RunningRelay::for_destination(&store, &clock, &destination);
    run_for(&clock, 5 * SECOND).await;
    assert_degraded(running_relay.relay.health(), "connection refused");
    store.faults().down(true);
    run_for(&clock, 5 * SECOND).await;
    assert!(!running_relay.relay.health().read().ready);
    running_relay.shutdown.cancel();
    drive(&clock, running_relay.task).await.unwrap().unwrap();
    assert_healthy(running_relay.relay.health());
}

#[tokio::test]
async fn idle_job_worker_is_ready_again_after_a_store_outage() {
    let (clock, journal) = (ManualClock::new(), Journal::default());
    let store: FaultyStore<MemoryStore> = outbox::store(&clock);
    let jobs = Jobs::builder(store.clone(), "q").clock(clock.shared()).build().unwrap();
    let job_worker = RunningJobWorker::spawn(
        jobs.worker().build(store.clone(), gated_handler(&journal, &Gates::default())).unwrap(),
    );
    advance_time(&clock, 2 * SECOND).await;
    // The worker is woken for a job that is not due yet, and its read of the queue fails.
    let _ = jobs.enqueue(Job::new("later", "later").after(60 * MINUTE)).await.unwrap();
    store.faults().down(true);
    advance_time(&clock, 5 * SECOND).await;
    assert!(!job_worker.worker.health().read().ready);
    store.faults().down(false);
    advance_time(&clock, 5 * SECOND).await;
    assert_healthy(job_worker.worker.health());
}

/// This happens when a commit waits for a synchronous standby: the commit gets no response, and its key stays locked.
#[tokio::test]
async fn wait_for_the_claim_of_a_failed_commit_does_not_count_as_progress() {
    let (clock, journal) = (ManualClock::new(), Journal::default());
    let inbox = MemoryInbox::new(&clock);
    inbox.fail_commits(&[CommitFault::ErrorBefore]);
    // The claim can't be released, and its lease is long.
    inbox.dedup.faults().settles_down(true);
    let settings =
        settings(&clock, &MemoryDeadLetters::default()).policy(policy().lease(2 * MINUTE).build().unwrap());
    let idempotent = Idempotent::in_tx(inbox.clone(), RunCountingHandler(journal), settings).unwrap();
    let mut running = run(Worker::new(&idempotent, config(Lanes::Partition)).unwrap());
    let handle = running.source.push(delivery(0, "a"));
    advance_time(&clock, MINUTE).await;
    assert_degraded(running.worker.health(), "orders/a at topic[0]@0 is still claimed or locked");
    inbox.dedup.faults().clear();
    assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
    advance_time(&clock, 2 * SECOND).await;
    assert_healthy(running.worker.health());
}

/// This happens when a migration has locked the handler's table.
#[tokio::test]
async fn transaction_that_keeps_failing_on_a_reachable_store_only_degrades_the_worker() {
    let (clock, journal) = (ManualClock::new(), Journal::default());
    let inbox = MemoryInbox::new(&clock);
    inbox.begin_errors.lock().unwrap().extend([einmal::StoreErrorKind::Unavailable; 100]);
    let mut running = inbox_worker(&clock, &inbox, &journal);
    running.source.push(delivery(0, "a"));
    for _ in 0..60 {
        advance_time(&clock, SECOND).await;
        assert_degraded(running.worker.health(), "without an attempt being counted");
    }
}
