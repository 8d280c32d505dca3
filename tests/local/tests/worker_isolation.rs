//! Tests that a key that was interrupted twice runs in isolation, while no other handler runs in the process. The
//! file also has the tests of job workers whose faults can cause such interruptions, and of a renamed job queue.
//!
//! The isolation lock is process-wide, and would block unrelated tests on other threads. Every test that can take the
//! lock therefore lives in this separate test program, and holds `SERIAL`.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a test reports a fault by failing"
)]

#[path = "worker_isolation/progress.rs"]
mod progress;

use std::sync::Arc;

use common::*;
use einmal::claim::{ClaimAnswer, ClaimRequest, Counters, Token};
use einmal::jobs::{Job, Jobs};
use einmal::worker::{Lanes, Limits, Worker};
use einmal::{
    Answers, Context, DedupStore, DedupStoreExt, Failure, Fingerprint, Idempotent, Mode, Reply,
    TransactionalStore,
};
use einmal_test_support::logs::TraceCapture;
use einmal_test_support::{database, worker as common};
use einmal_testkit::{Fault, ManualClock, Settlement};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

static SERIAL: Mutex<()> = Mutex::const_new(());

/// Simulates `times` crashes of a process in the handler of `id`.
async fn interrupt(store: &impl DedupStore, clock: &ManualClock, id: &str, times: u32) {
    for _ in 0..times {
        let request = ClaimRequest {
            key: key(id),
            token: Token::random(),
            fingerprint: Some(Fingerprint::raw(Some(id.as_bytes()))),
            rules: policy().build().unwrap().rules(),
            started: true,
            group: None,
        };
        let response = store.claim(request).await.unwrap();
        assert!(matches!(response, ClaimAnswer::Acquired(_)));
        clock.advance(LEASE);
    }
}

async fn counters(store: &TestStore, id: &str) -> Counters {
    store.inner().get(&key(id)).await.unwrap().unwrap().counters
}

#[tokio::test]
async fn key_interrupted_twice_runs_in_isolation() {
    let _serial = SERIAL.lock().await;
    for (lanes, handlers) in
        [(Lanes::Partition, 8), (Lanes::Key, 8), (Lanes::None, 8), (Lanes::Partition, 1), (Lanes::None, 1)]
    {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let store = store(&clock);
        interrupt(&store, &clock, "poison", 2).await;
        let limits = Limits { handlers, ..Limits::default() };
        gates.close("neighbour");
        gates.close("poison");
        let mut running = start(
            store.clone(),
            gated_handler(&journal, &gates),
            settings(&clock, &MemoryDeadLetters::default()),
            with_limits(lanes, limits),
        );
        running.source.push(delivery_from(0, 0, "neighbour"));
        journal.wait_len(1).await;
        running.source.push(delivery_from(1, 0, "poison"));
        with_timeout(running.source.wait_taken(2)).await;
        run_until_idle().await;
        assert_eq!(journal.count("run poison"), 0, "another handler is still running: {lanes:?}");
        gates.open("neighbour");
        drive(&clock, journal.wait_count("run poison", 1)).await;
        for partition in 2..6 {
            running.source.push(delivery_from(partition, 0, &format!("late {partition}")));
        }
        with_timeout(running.source.wait_taken(6)).await;
        advance_time(&clock, 2 * LEASE).await;
        assert_eq!(
            journal.lines(),
            ["run neighbour", "end neighbour", "run poison"],
            "must run in isolation: {lanes:?}"
        );
        gates.open("poison");
        assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 6]);
        assert_eq!(counters(&store, "poison").await, Counters { failures: 0, interruptions: 2, crashes: 0 });
    }
}

/// If the isolation ended earlier, a crash that another message causes during the write would count against the
/// isolated key.
#[tokio::test]
async fn isolation_lasts_until_the_outcome_is_stored() {
    let _serial = SERIAL.lock().await;
    for lanes in [Lanes::Partition, Lanes::Key, Lanes::None] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let store = store(&clock);
        interrupt(&store, &clock, "poison", 2).await;
        store.inner().stall(true);
        let handler = gated_handler(&journal, &gates);
        let mut running =
            start(store.clone(), handler, settings(&clock, &MemoryDeadLetters::default()), config(lanes));
        running.source.push(delivery_from(0, 0, "poison"));
        journal.wait_count("end poison", 1).await;
        running.source.push(delivery_from(1, 0, "neighbour"));
        with_timeout(running.source.wait_taken(2)).await;
        run_until_idle().await;
        assert_eq!(journal.count("run neighbour"), 0, "the outcome is still being written: {lanes:?}");
        store.inner().stall(false);
        assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 2]);
    }
}

#[tokio::test]
async fn crashes_in_isolation_count_only_against_the_isolated_key() {
    let _serial = SERIAL.lock().await;
    for lanes in [Lanes::Partition, Lanes::Key, Lanes::None] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let (store, dead_letters) = (store(&clock), MemoryDeadLetters::default());
        interrupt(&store, &clock, "poison", 2).await;
        gates.close("poison");
        let start_worker = || {
            let handler = gated_handler(&journal, &gates);
            let mut running = start(store.clone(), handler, settings(&clock, &dead_letters), config(lanes));
            running.source.push(delivery_from(0, 0, "poison"));
            running
        };
        for crash in 1..=5 {
            let mut running = start_worker();
            drive(&clock, journal.wait_count("run poison", crash)).await;
            for partition in 1..6 {
                running.source.push(delivery_from(partition, 0, &format!("neighbour {partition}")));
            }
            with_timeout(running.source.wait_taken(6)).await;
            run_until_idle().await;
            running.kill().await;
            clock.advance(LEASE);
        }
        let mut running = start_worker();
        for partition in 1..6 {
            running.source.push(delivery_from(partition, 0, &format!("neighbour {partition}")));
        }
        assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 6]);
        assert_eq!(journal.count("run poison"), 5, "must not run again at the crash limit: {lanes:?}");
        let published = dead_letters.published();
        assert_eq!(published.len(), 1);
        assert_eq!(published[0].reason.code(), "crash_loop");
        for partition in 1..6 {
            let counters = counters(&store, &format!("neighbour {partition}")).await;
            assert_eq!(counters, Counters::default(), "{lanes:?}");
        }
        let summary = running.worker.summary();
        assert_eq!((summary.ran_ok, summary.dead_lettered_without_run), (5, 1));
        assert_counters_add_up(summary);
    }
}

/// The cancelled wait must not block later messages.
#[tokio::test]
async fn wait_for_isolation_ends_when_the_assignment_is_lost() {
    let _serial = SERIAL.lock().await;
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let store = store(&clock);
        interrupt(&store, &clock, "poison", 2).await;
        gates.close("neighbour");
        let mut running = start(
            store.clone(),
            gated_handler(&journal, &gates),
            settings(&clock, &MemoryDeadLetters::default()),
            config(lanes),
        );
        running.source.push(delivery_from(0, 0, "neighbour"));
        journal.wait_len(1).await;
        let waits = running.source.push(delivery_from(1, 0, "poison"));
        with_timeout(running.source.wait_taken(2)).await;
        run_until_idle().await;
        running.source.lose();
        assert_eq!(drive(&clock, waits.wait()).await, Settlement::Dropped, "{lanes:?}");
        running.source.reassign();
        let next = running.source.push(delivery_from(2, 0, "next"));
        assert_eq!(drive(&clock, next.wait()).await, Settlement::Settled);
        // The claim was released, so the counters are unchanged.
        assert_eq!(counters(&store, "poison").await, Counters { failures: 0, interruptions: 2, crashes: 0 });
    }
}

#[tokio::test]
async fn other_messages_run_between_the_retries_of_an_isolated_key() {
    let _serial = SERIAL.lock().await;
    let (clock, journal, dead_letters) =
        (ManualClock::new(), Journal::default(), MemoryDeadLetters::default());
    let store = store(&clock);
    interrupt(&store, &clock, "poison", 2).await;
    let handler = {
        let journal = journal.clone();
        move |context: Context| {
            journal.append(context.key().id().as_str());
            async move { if context.interrupted() { Err(Failure::retry_after(SECOND)) } else { Ok(()) } }
        }
    };
    let mut running = start(store, handler, settings(&clock, &dead_letters), config(Lanes::Partition));
    for partition in 0..3 {
        running.source.push(delivery_from(partition, 0, ["poison", "a", "b"][partition as usize]));
    }
    assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 3]);
    assert_eq!((journal.count("poison"), journal.count("a"), journal.count("b")), (5, 1, 1));
    assert_eq!(dead_letters.published()[0].reason.code(), "attempts");
}

#[tokio::test]
async fn observed_handler_waits_for_an_isolated_handler() {
    let _serial = SERIAL.lock().await;
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let store = store(&clock);
        interrupt(&store, &clock, "poison", 2).await;
        gates.close("poison");
        let start_in = |mode| {
            let settings = settings(&clock, &MemoryDeadLetters::default()).mode(mode);
            start(store.clone(), gated_handler(&journal, &gates), settings, config(lanes))
        };
        let (mut enforced, mut observed) = (start_in(Mode::Enforce), start_in(Mode::Observe));
        enforced.source.push(delivery(0, "poison"));
        drive(&clock, journal.wait_count("run poison", 1)).await;
        observed.source.push(delivery(0, "neighbour"));
        advance_time(&clock, SECOND).await;
        assert_eq!(journal.count("run neighbour"), 0, "{lanes:?}");
        gates.open("poison");
        drive(&clock, journal.wait_count("end neighbour", 1)).await;
    }
}

/// A crash interrupts every message of the running batch.
#[tokio::test]
async fn batch_interrupted_twice_runs_each_message_in_isolation() {
    let _serial = SERIAL.lock().await;
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let store = store(&clock);
        let start_with = |ids: [&str; 4]| {
            let (journal, gates) = (journal.clone(), gates.clone());
            let handler = move |batch: Vec<Context>| {
                let name = Vec::from_iter(batch.iter().map(|context| context.key().id().as_str())).join(" ");
                journal.append(&name);
                let gates = gates.clone();
                async move {
                    gates.wait(&name).await;
                    Ok::<Answers, Failure>(batch.iter().map(|_| Ok(Reply::none())).collect())
                }
            };
            let policy = policy().batch(4, SECOND).build().unwrap();
            let settings = settings(&clock, &MemoryDeadLetters::default()).policy(policy);
            let idempotent = Idempotent::batch(store.clone(), handler, settings).unwrap();
            let mut running = run(Worker::new(&idempotent, config(lanes)).unwrap());
            (0..).zip(ids).for_each(|(offset, id)| drop(running.source.push(delivery(offset, id))));
            running
        };
        gates.close("b c");
        for crashes in 1..=2 {
            let running = start_with(["b", "c", "b", "c"]);
            journal.wait_len(crashes).await;
            running.kill().await;
            advance_time(&clock, LEASE).await;
        }
        let running = start_with(["b", "c", "d", "e"]);
        assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 4]);
        assert_counters_add_up(running.worker.summary());
        assert_eq!(["b", "c", "d e"].map(|batch| journal.count(batch)), [1; 3], "{:?}", journal.lines());
        for (id, attempts) in [("b", 2), ("c", 2), ("d", 0)] {
            assert_eq!(counters(&store, id).await.attempts(), attempts, "{id}");
        }
    }
}

/// Spawns a worker for the job queue `name`. It runs until the returned `JoinSet` is shut down.
fn spawn_job_worker(
    store: &outbox::Store,
    clock: &ManualClock,
    name: &str,
    journal: &Journal,
    gates: &Gates,
) -> (Jobs, JoinSet<()>) {
    let jobs = Jobs::builder(store.clone(), name).clock(clock.shared()).build().unwrap();
    let worker = jobs
        .worker()
        .policy(policy().build().unwrap())
        .build(store.clone(), gated_handler(journal, gates))
        .unwrap();
    let mut task = JoinSet::new();
    task.spawn(async move { _ = worker.run(CancellationToken::new()).await.unwrap() });
    (jobs, task)
}

#[tokio::test]
async fn long_jobs_interrupted_twice_do_not_block_the_queue() {
    let _serial = SERIAL.lock().await;
    let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
    let (store, long_jobs) = (outbox::store(&clock), ["a", "b", "c"]);
    long_jobs.iter().for_each(|id| gates.close(id));
    for runs in 1..=3 {
        let (jobs, mut task) = spawn_job_worker(&store, &clock, "q", &journal, &gates);
        jobs.enqueue_all(long_jobs.map(|id| Job::new(id, id))).await.unwrap();
        outbox::run_until(&clock, async || journal.lines().len() > 3 * (runs - 1)).await;
        if runs == 3 {
            assert_eq!(journal.lines().len(), 7, "the first job must start in isolation");
            jobs.enqueue(Job::new("new", "new")).await.unwrap();
            outbox::run_for(&clock, 5 * SECOND).await;
            assert_eq!(
                (journal.count("end new"), long_jobs.map(|id| journal.count(&format!("run {id}")))),
                (1, [3; 3])
            );
        }
        outbox::run_for(&clock, SECOND).await;
        task.shutdown().await;
    }
}

#[tokio::test]
async fn each_accepted_job_finishes_once_despite_store_faults() {
    let _serial = SERIAL.lock().await;
    for seed in 0..einmal_services::short_or_long(2, 8) {
        let (clock, journal) = (ManualClock::new(), Journal::default());
        let store = outbox::store(&clock);
        store.faults().seeded(seed, 0.25, &Fault::ERRORS);
        let (jobs, mut task) = spawn_job_worker(&store, &clock, "q", &journal, &Gates::default());
        for id in (0..60).map(|number| number.to_string()) {
            while drive(&clock, jobs.enqueue(Job::new(&id, id.clone()))).await.is_err() {}
        }
        outbox::run_until(&clock, async || outbox::is_queue_empty(&store).await).await;
        task.shutdown().await;
        assert!(store.faults().total() > 20);
        assert!((0..60).all(|number| journal.count(&format!("end {number}")) == 1), "seed {seed}");
    }
}

#[tokio::test]
async fn jobs_left_under_an_old_queue_name_are_logged_once() {
    let (_serial, logs) = (SERIAL.lock().await, TraceCapture::start());
    let clock = ManualClock::new();
    let store = outbox::store(&clock);
    Jobs::builder(store.clone(), "old").build().unwrap().enqueue(Job::new("a", "a")).await.unwrap();
    let _job_worker = spawn_job_worker(&store, &clock, "new", &Journal::default(), &Gates::default());
    for (seconds, expected) in [(50, 0), (20, 1), (200, 1)] {
        outbox::run_for(&clock, seconds * SECOND).await;
        let events = logs.events.lock().unwrap().clone();
        let lines = events.iter().map(|fields| format!("{fields:?}"));
        assert_eq!(
            lines.filter(|line| line.contains("jobs:old") && line.contains("renamed")).count(),
            expected
        );
    }
}

#[tokio::test]
async fn message_that_waited_for_isolation_does_not_start_in_a_pause() {
    let _serial = SERIAL.lock().await;
    for lanes in [Lanes::Partition, Lanes::None] {
        let (rig, journal, gates) = (controlled::Rig::default(), Journal::default(), Gates::default());
        let (store, switch) = (store(&rig.clock), einmal::worker::PauseSwitch::default());
        interrupt(&store, &rig.clock, "poison", 2).await;
        gates.close("neighbour");
        let builder = rig.builder(lanes).pause_switch(switch.clone());
        let mut running = run(builder.build(store.clone(), gated_handler(&journal, &gates)).unwrap());
        running.source.push(delivery_from(0, 0, "neighbour"));
        journal.wait_len(1).await;
        let poison = running.source.push(delivery_from(1, 0, "poison"));
        run_until_idle().await;
        switch.pause();
        gates.open("neighbour");
        rig.wait(SECOND).await;
        assert_eq!(journal.count("run poison"), 0, "{lanes:?}");
        switch.resume();
        rig.settle(&running, &[poison]).await;
        assert_eq!(journal.count("run poison"), 1, "{lanes:?}");
        assert_eq!(counters(&store, "poison").await, Counters { failures: 0, interruptions: 2, crashes: 0 });
    }
}

#[tokio::test]
async fn isolated_run_does_not_stop_the_process_while_the_pool_is_full() {
    let _serial = SERIAL.lock().await;
    for lanes in [Lanes::Partition, Lanes::None] {
        let (rig, journal) = (controlled::Rig::default(), Journal::default());
        let database = database::Database::new(rig.clock.shared(), rig.store());
        let store = database.connect(Arc::new(database::Direct)).with_pool(1);
        interrupt(&store, &rig.clock, "poison", 2).await;
        let busy = store.tx_capacity().unwrap().acquire_for_route().await.unwrap();
        let handler = late_tx::LateTx::new(&store, &journal, true);
        let mut running = run(rig.builder(lanes).build_run(store, handler).unwrap());
        let waiting = running.source.push(delivery_from(0, 0, "waiting"));
        run_until_idle().await;
        let poison = running.source.push(delivery_from(1, 0, "poison"));
        rig.wait(8 * SECOND).await;
        let mut other = rig.start(rig.builder(lanes), controlled::plain_error);
        for offset in 0..10 {
            other.source.push(delivery_from(0, offset, &format!("m{offset}")));
            rig.wait(2 * SECOND).await;
            assert_eq!(rig.calls.count(&format!("m{offset}")), 1, "{lanes:?} {offset}");
        }
        drop(busy);
        rig.settle(&running, &[waiting, poison]).await;
        assert_eq!(journal.lines(), ["waiting", "poison"]);
    }
}
