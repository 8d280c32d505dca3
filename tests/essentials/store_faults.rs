//! Tests that store errors settle no message, lose no message, and do not count as attempts.

use std::collections::HashMap;

use crate::common::*;
use einmal::worker::{Lanes, Limits};
use einmal::{Context, DedupStore, Failure};
use einmal_testkit::{Fault, ManualClock, Method, Settlement};
use futures_util::future::BoxFuture;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const METHODS: [Method; 5] =
    [Method::ClaimMany, Method::SettleMany, Method::Get, Method::PurgeExpired, Method::Stats];

#[tokio::test]
async fn worker_settles_nothing_and_applies_backpressure_while_the_store_is_down() {
    for lanes in [Lanes::Partition, Lanes::Key, Lanes::None] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let store = store(&clock);
        let limits = Limits { handlers: 4, ..Limits::default() };
        for id in 30..34 {
            gates.close(&id.to_string());
        }
        let mut running = start(
            store.clone(),
            gated_handler(&journal, &gates),
            settings(&clock, &MemoryDeadLetters::default()),
            with_limits(lanes, limits),
        );
        let push = |running: &mut RunningWorker, number: i64| {
            let partition = i32::try_from(number % 4).unwrap();
            running.source.push(delivery_from(partition, number / 4, &number.to_string()))
        };
        let early: Vec<_> = (0..60).map(|number| push(&mut running, number)).collect();
        drive(&clock, running.source.wait_taken(60)).await;
        for id in 30..34 {
            journal.wait_count(&format!("run {id}"), 1).await;
        }
        // These duplicates must not run after the outage either.
        let duplicates: Vec<_> =
            (30..34).map(|id: i32| running.source.push(delivery_from(id, 0, &id.to_string()))).collect();
        drive(&clock, running.source.wait_taken(64)).await;
        // The store goes down while four handlers are running.
        store.faults().down(true);
        for id in 30..34 {
            gates.open(&id.to_string());
        }
        run_until_idle().await;
        let (settled, taken) = (running.source.settled().len(), running.source.taken());
        let late: Vec<_> = (60..200).map(|number| push(&mut running, number)).collect();
        advance_time(&clock, 60 * SECOND).await;
        assert_eq!(running.source.settled().len(), settled, "nothing is settled while the store is down");
        assert!(running.source.taken() <= taken + 1, "the worker must apply backpressure: {lanes:?}");
        assert!(!running.worker.health().read().ready);

        store.faults().down(false);
        for handle in early.iter().chain(&duplicates).chain(&late) {
            assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
        }
        let mut outcomes = store.inner().outcomes();
        outcomes.sort_by_key(|id| id.parse::<u32>().unwrap());
        assert_eq!(
            outcomes,
            (0..200).map(|id| id.to_string()).collect::<Vec<_>>(),
            "each message has exactly one outcome"
        );
        assert!(running.worker.health().read().ready, "the health issue must clear: {lanes:?}");
        for id in 0..200 {
            let record = store.inner().get(&key(&id.to_string())).await.unwrap().unwrap();
            assert_eq!(record.counters.failures, 0, "a store error must not count as a failure");
        }
        for id in 30..34 {
            let runs = journal.count(&format!("run {id}"));
            assert_eq!(runs, 1, "{id} was done before the outage, which outlasted its lease: {lanes:?}");
        }
        assert_counters_add_up(running.worker.summary());
    }
}

/// Backpressure ends with the store's first response, and not only when the handler that waited for the store has
/// finished.
#[tokio::test]
async fn consumption_resumes_after_an_outage_while_a_slow_handler_runs() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let store = store(&clock);
        gates.close("long");
        let handler = gated_handler(&journal, &gates);
        let mut running =
            start(store.clone(), handler, settings(&clock, &MemoryDeadLetters::default()), config(lanes));
        store.faults().down(true);
        running.source.push(delivery_from(0, 0, "long"));
        advance_time(&clock, 2 * SECOND).await;
        store.faults().down(false);
        drive(&clock, journal.wait_count("run long", 1)).await;
        assert!(running.worker.health().read().ready, "{lanes:?}");
        for partition in 1..4 {
            let handle = running.source.push(delivery_from(partition, 0, &format!("next {partition}")));
            assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled, "{lanes:?}");
        }
        gates.open("long");
        assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 4]);
    }
}

/// A duplicate that arrived during the outage keeps waiting for its original, and must not block other messages.
#[tokio::test]
async fn consumption_resumes_after_an_outage_while_a_duplicate_waits() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let store = store(&clock);
        gates.close("long");
        let handler = gated_handler(&journal, &gates);
        let mut running =
            start(store.clone(), handler, settings(&clock, &MemoryDeadLetters::default()), config(lanes));
        running.source.push(delivery_from(0, 0, "long"));
        journal.wait_count("run long", 1).await;
        store.faults().down(true);
        running.source.push(delivery_from(1, 0, "long"));
        advance_time(&clock, 2 * SECOND).await;
        store.faults().down(false);
        advance_time(&clock, 12 * SECOND).await;
        assert!(running.worker.health().read().ready, "{lanes:?}");
        let next = running.source.push(delivery_from(2, 0, "next"));
        assert_eq!(drive(&clock, next.wait()).await, Settlement::Settled, "{lanes:?}");
        assert_eq!(journal.count("run long"), 1, "{lanes:?}");
        gates.open("long");
        assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 3]);
    }
}

/// The health issue must clear even if no further message arrives.
#[tokio::test]
async fn health_issue_clears_when_the_blocked_delivery_is_revoked() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let clock = ManualClock::new();
        let store = store(&clock);
        let handler = |_: Context| async { Ok::<_, Failure>(()) };
        let mut running =
            start(store.clone(), handler, settings(&clock, &MemoryDeadLetters::default()), config(lanes));
        store.faults().down(true);
        let handle = running.source.push(delivery(0, "a"));
        advance_time(&clock, 2 * SECOND).await;
        assert!(!running.worker.health().read().ready);
        running.source.lose();
        assert_eq!(drive(&clock, handle.wait()).await, Settlement::Dropped);
        store.faults().down(false);
        advance_time(&clock, 2 * SECOND).await;
        assert!(running.worker.health().read().ready, "{lanes:?}");
    }
}

/// Returns a handler whose result depends on the start of the ID: "ok", "retry" (fails once), "reject" or "ignore".
fn logging_handler(
    journal: &Journal,
) -> impl Fn(Context) -> BoxFuture<'static, Result<(), Failure>> + Send + Sync + 'static {
    let journal = journal.clone();
    move |context: Context| {
        let journal = journal.clone();
        Box::pin(async move {
            let id = context.key().id().as_str().to_owned();
            journal.append(&id);
            match id.trim_end_matches(char::is_numeric) {
                "retry" if context.attempt() == 1 => Err(Failure::retry_after(SECOND)),
                "reject" => Err(Failure::reject("no")),
                "ignore" => Err(Failure::ignore()),
                _ => Ok(()),
            }
        })
    }
}

/// Returns the phase that the record of `id` must have after its message is settled.
fn expected_phase(id: &str) -> &'static str {
    match id.trim_end_matches(char::is_numeric) {
        "reject" => "failed",
        "ignore" => "absent",
        _ => "completed",
    }
}

async fn phase(clock: &ManualClock, store: &TestStore, id: &str) -> &'static str {
    // The record of an ignored message expires after one lease.
    if id.starts_with("ignore") {
        clock.advance(LEASE);
    }
    let record = store.inner().get(&key(id)).await.unwrap();
    record.map_or("absent", |record| record.phase_name())
}

#[tokio::test]
async fn single_store_fault_causes_no_extra_run_and_counts_no_attempt() {
    let ids = ["ok1", "retry1", "reject1", "ok2", "ignore1", "ok3"];
    for lanes in [Lanes::Partition, Lanes::None] {
        for (method, fault) in METHODS.into_iter().flat_map(|method| Fault::ALL.map(|fault| (method, fault)))
        {
            for nth in 1..=10 {
                let case = format!("{lanes:?}, {nth}. {method:?}: {fault:?}");
                let (clock, journal, dead_letters) =
                    (ManualClock::new(), Journal::default(), MemoryDeadLetters::default());
                let store = store(&clock);
                store.faults().at(method, nth, fault);
                let handler = logging_handler(&journal);
                let mut running =
                    start(store.clone(), handler, settings(&clock, &dead_letters), config(lanes));
                for (offset, id) in (0..).zip(ids) {
                    running.source.push(delivery(offset, id));
                }
                let settlements = drive(&clock, running.source.wait_all()).await;
                assert_eq!(settlements, [Settlement::Settled; 6], "{case}");
                for id in ids {
                    assert_eq!(phase(&clock, &store, id).await, expected_phase(id), "{id}: {case}");
                    let runs = if id == "retry1" { 2 } else { 1 };
                    assert_eq!(journal.count(id), runs, "runs of {id}: {case}");
                    let Some(record) = store.inner().get(&key(id)).await.unwrap() else { continue };
                    let failures = u32::from(id == "retry1");
                    assert_eq!(
                        (record.counters.failures, record.counters.interruptions),
                        (failures, 0),
                        "{case}"
                    );
                }
                assert_eq!(dead_letters.published().len(), 1, "{case}");
                assert_counters_add_up(running.worker.summary());
            }
        }
    }
}

/// Injects many overlapping faults and shuts the worker down halfway. Every settled message must have a record. After
/// the messages are redelivered, each must have exactly one outcome, unless it was ignored.
#[tokio::test]
async fn random_store_faults_leave_each_message_recorded_or_unsettled() {
    for seed in 0..einmal_services::short_or_long(12, 60) {
        let mut random = StdRng::seed_from_u64(seed);
        let lanes = [Lanes::Partition, Lanes::Key, Lanes::None][usize::try_from(seed % 3).unwrap()];
        let (clock, journal, dead_letters) =
            (ManualClock::new(), Journal::default(), MemoryDeadLetters::default());
        let store = store(&clock);
        store.faults().seeded(seed, random.random_range(0.05..0.4), &Fault::ALL);
        dead_letters.fail_next(random.random_range(0..3));
        let ids: Vec<String> = (0..24)
            .map(|n| format!("{}{n}", ["ok", "retry", "reject", "ignore", "ok"][random.random_range(0..5)]))
            .collect();
        let push_all = |running: &mut RunningWorker| {
            for (offset, id) in (0..).zip(&ids) {
                let partition = i32::try_from(offset % 3).unwrap();
                running.source.push(delivery_from(partition, offset, id).with_key(Some(id.clone().into())));
            }
        };
        let mut running =
            start(store.clone(), logging_handler(&journal), settings(&clock, &dead_letters), config(lanes));
        push_all(&mut running);
        let progress = random.random_range(1..30);
        let some_are_settled = async {
            yield_until(|| running.source.settled().len() >= progress.min(24)).await;
        };
        drive(&clock, some_are_settled).await;
        running.shutdown.cancel();
        let settlements = drive(&clock, running.source.wait_all()).await;
        for (id, settlement) in ids.iter().zip(&settlements) {
            match settlement {
                Settlement::Settled => {
                    assert_eq!(phase(&clock, &store, id).await, expected_phase(id), "{id}, seed {seed}")
                }
                Settlement::Dropped => {}
                other => panic!("{other:?}"),
            }
        }
        let settled =
            settlements.iter().filter(|settlement| **settlement == Settlement::Settled).count() as u64;
        let summary = drive(&clock, running.ended()).await.unwrap();
        assert_eq!((summary.unsettled, summary.in_flight), (24 - settled, 0), "seed {seed}");
        assert_counters_add_up(summary);

        store.faults().clear();
        let mut next =
            start(store.clone(), logging_handler(&journal), settings(&clock, &dead_letters), config(lanes));
        push_all(&mut next);
        assert_eq!(drive(&clock, next.source.wait_all()).await, [Settlement::Settled; 24], "seed {seed}");
        let mut outcomes: HashMap<String, usize> = HashMap::new();
        store.inner().outcomes().into_iter().for_each(|id| *outcomes.entry(id).or_default() += 1);
        for id in &ids {
            assert_eq!(phase(&clock, &store, id).await, expected_phase(id), "{id}, seed {seed}");
            let times = usize::from(expected_phase(id) != "absent");
            assert_eq!(outcomes.get(id).copied().unwrap_or_default(), times, "{id}, seed {seed}");
        }
    }
}
