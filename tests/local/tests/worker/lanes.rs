//! Tests of ordered lanes: outcomes become durable in the order of their lane, no message is lost, and no lane blocks
//! another.

use std::sync::{Arc, Mutex};

use crate::common::recording_store::WriteFault;
use crate::common::*;
use bytes::Bytes;
use einmal::claim::Refusal;
use einmal::worker::{Lanes, Limits};
use einmal::{Clock, Context, DedupStore, Delivery, Failure, Settings};
use einmal_testkit::{Fault, ManualClock, Method, Settlement};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

struct Fixture {
    clock: ManualClock,
    journal: Journal,
    gates: Gates,
    dead_letters: MemoryDeadLetters,
}

impl Fixture {
    fn new() -> Self {
        let (clock, journal, gates, dead_letters) = Default::default();
        Self { clock, journal, gates, dead_letters }
    }

    fn settings(&self) -> Settings {
        settings(&self.clock, &self.dead_letters)
    }

    fn start<S: DedupStore>(&self, store: &Arc<S>, lanes: Lanes) -> RunningWorker {
        start(Arc::clone(store), gated_handler(&self.journal, &self.gates), self.settings(), config(lanes))
    }
}

#[tokio::test]
async fn lanes_with_duplicates_of_each_others_messages_do_not_deadlock() {
    let fixture = Fixture::new();
    let store = Arc::new(store(&fixture.clock));
    let mut running = fixture.start(&store, Lanes::Partition);
    for (offset, [one, two]) in [["y", "x"], ["x", "y"], ["x2", "y2"], ["y2", "x2"]].into_iter().enumerate() {
        let partition = i32::try_from(offset % 2).unwrap();
        running.source.push(delivery_from(partition, 2 * offset as i64, one));
        running.source.push(delivery_from(partition, 2 * offset as i64 + 1, two));
    }
    assert_eq!(drive(&fixture.clock, running.source.wait_all()).await, [Settlement::Settled; 8]);
    for id in ["x", "y", "x2", "y2"] {
        assert_eq!(fixture.journal.count(&format!("run {id}")), 1, "{id}");
    }
    let summary = running.worker.summary();
    assert_eq!((summary.ran_ok, summary.duplicate), (4, 4));
}

#[tokio::test]
async fn lane_is_replayed_in_order_after_a_failed_outcome_write() {
    let faults =
        [WriteFault::Unknown, WriteFault::UnknownApplied, WriteFault::Refused(Refusal::AlreadyEnded)];
    for (fault, is_second_still_running) in
        faults.into_iter().flat_map(|fault| [(fault, true), (fault, false)])
    {
        let clock = ManualClock::new();
        let (journal, gates) = (Journal::default(), Gates::default());
        let store = Arc::new(store(&clock));
        let state = Arc::new(Mutex::new(String::new()));
        store.inner().fail_next_write("1", fault);
        // When the first outcome fails to be stored, the second handler is either still running or already finished.
        if is_second_still_running {
            gates.close("2 before");
        }
        let handler = {
            let (journal, gates, state) = (journal.clone(), gates.clone(), Arc::clone(&state));
            move |context: Context| {
                let (journal, gates, state) = (journal.clone(), gates.clone(), Arc::clone(&state));
                async move {
                    let id = context.key().id().as_str().to_owned();
                    journal.append(format!("run {id}"));
                    gates.wait(&format!("{id} before")).await;
                    *state.lock().unwrap() = String::from_utf8_lossy(context.payload()).into_owned();
                    journal.append(format!("end {id}"));
                    Ok::<_, Failure>(())
                }
            }
        };
        let mut running = start(
            Arc::clone(&store),
            handler,
            settings(&clock, &MemoryDeadLetters::default()),
            config(Lanes::Partition),
        );
        for (offset, status) in [(1, "pending"), (2, "paid"), (3, "shipped")] {
            let id = offset.to_string();
            let delivery = Delivery::new(delivery(offset, "").position().clone(), Some(Bytes::from(status)));
            running.source.push(delivery.with_headers(vec![header("message-id", &id)]));
        }
        running.source.end();
        if is_second_still_running {
            let began = clock.monotonic();
            drive(&clock, journal.wait_count("run 2", 2)).await;
            let took = clock.monotonic() - began;
            assert!(took < 60 * SECOND, "must be cancelled immediately, and not by time_limit: {took:?}");
            gates.open("2 before");
        }
        assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 3]);
        assert_eq!(*state.lock().unwrap(), "shipped", "{fault:?}");
        assert_eq!(store.inner().outcomes(), ["1", "2", "3"], "{fault:?}");
        assert_eq!(running.source.settled(), [0, 1, 2]);
        // The replay is in order too. The first message runs again, unless its failed write was in fact applied.
        let ran: Vec<_> = journal.lines().into_iter().filter(|line| line.starts_with("run")).collect();
        let after = ran.iter().rposition(|line| line == "run 2").unwrap();
        assert_eq!(ran[after..], ["run 2", "run 3"], "{ran:?}");
        for id in ["1", "2", "3"] {
            let counters = store.get(&key(id)).await.unwrap().unwrap().counters;
            assert_eq!(
                (counters.failures, counters.interruptions),
                (0, 0),
                "{fault:?} must not count as an attempt"
            );
        }
        let summary = drive(&clock, running.ended()).await.unwrap();
        assert_counters_add_up(summary);
    }
}

/// Injects random handler, store and dead-letter faults. Every message must also be settled in the end.
#[tokio::test]
async fn durable_outcomes_are_a_prefix_of_their_lane() {
    for seed in 0..einmal_services::short_or_long(6, 30) {
        let fixture = Fixture::new();
        let store = Arc::new(store(&fixture.clock));
        let handler = move |context: Context| async move {
            let number: u64 = context.key().id().as_str().split('.').next_back().unwrap().parse().unwrap();
            match (number * 7 + seed) % 11 {
                0 if context.attempt() == 1 => Err(Failure::retry("first")),
                1 => Err(Failure::reject("no")),
                2 if context.attempt() == 1 => panic!("the handler panics"),
                3 => {
                    tokio::task::yield_now().await;
                    Ok(())
                }
                _ => Ok(()),
            }
        };
        let mut running = start(Arc::clone(&store), handler, fixture.settings(), config(Lanes::Partition));
        let mut random = StdRng::seed_from_u64(seed);
        store.faults().seeded(seed, 0.15, &Fault::ALL);
        fixture.dead_letters.fail_next(2);
        let mut injected = 0;
        for number in 0..60 {
            let partition = number % 2;
            running.source.push(delivery_from(partition, number.into(), &format!("{partition}.{number}")));
            if random.random_bool(0.1) && injected < 3 {
                injected += 1;
                store.inner().fail_next_write(&format!("{partition}.{number}"), WriteFault::Unknown);
            }
        }
        assert_eq!(
            drive(&fixture.clock, running.source.wait_all()).await,
            [Settlement::Settled; 60],
            "seed {seed}"
        );
        for partition in 0..2 {
            let lane: Vec<String> =
                (0..60).filter(|n| n % 2 == partition).map(|n| format!("{partition}.{n}")).collect();
            let outcomes =
                store.inner().outcomes().into_iter().filter(|id| id.starts_with(&format!("{partition}.")));
            assert_eq!(outcomes.collect::<Vec<_>>(), lane, "seed {seed}");
        }
        assert_counters_add_up(running.worker.summary());
    }
}

#[tokio::test]
async fn message_that_arrives_while_its_lane_is_rewound_is_not_lost() {
    let fixture = Fixture::new();
    let store = Arc::new(store(&fixture.clock));
    let mut running = fixture.start(&store, Lanes::Partition);
    store.inner().fail_next_write("a", WriteFault::Unknown);
    // The first write is the outcome. The second write releases the claim, and hangs.
    store.faults().at(Method::SettleMany, 2, Fault::HangBefore);
    let first = running.source.push(delivery(0, "a"));
    with_timeout(store.faults().wait_hanging(1)).await;
    let second = running.source.push(delivery(1, "b"));
    with_timeout(running.source.wait_taken(2)).await;
    run_until_idle().await;
    assert_eq!(first.fate(), Settlement::Pending, "the worker must keep the delivery");
    assert_eq!(drive(&fixture.clock, first.wait()).await, Settlement::Settled);
    assert_eq!(drive(&fixture.clock, second.wait()).await, Settlement::Settled);
    assert_eq!(store.inner().outcomes(), ["a", "b"]);
}

#[tokio::test]
async fn pending_dead_letter_is_recorded_after_earlier_outcomes_of_its_lane() {
    let fixture = Fixture::new();
    let store = Arc::new(store(&fixture.clock));
    fixture.dead_letters.fail_next(1);
    let rejecting = |_: Context| async { Err::<(), _>(Failure::reject("no")) };
    let mut first = start(Arc::clone(&store), rejecting, fixture.settings(), config(Lanes::Partition));
    first.source.push(delivery(1, "pending"));
    yield_until(|| fixture.dead_letters.attempts() > 0).await;
    run_until_idle().await;
    first.kill().await;

    let mut second = fixture.start(&store, Lanes::Partition);
    store.faults().at(Method::SettleMany, 1, Fault::ErrorBefore);
    store.faults().at(Method::SettleMany, 2, Fault::ErrorBefore);
    second.source.push(delivery(0, "a"));
    second.source.push(delivery(1, "pending"));
    assert_eq!(drive(&fixture.clock, second.source.wait_all()).await, [Settlement::Settled; 2]);
    assert_eq!(store.inner().outcomes(), ["a", "pending"]);
    assert_eq!(fixture.dead_letters.published().len(), 1);
}

#[tokio::test]
async fn retry_blocks_its_lane() {
    let fixture = Fixture::new();
    let store = Arc::new(store(&fixture.clock));
    let journal = fixture.journal.clone();
    let handler = move |context: Context| {
        let journal = journal.clone();
        async move {
            journal.append(format!("{} {}", context.key().id(), context.attempt()));
            if context.key().id().as_str() == "1" && context.attempt() < 3 {
                return Err(Failure::retry_after(10 * SECOND));
            }
            Ok(())
        }
    };
    let mut running = start(Arc::clone(&store), handler, fixture.settings(), config(Lanes::Partition));
    for offset in 0..3 {
        running.source.push(delivery(offset, &offset.to_string()));
    }
    assert_eq!(drive(&fixture.clock, running.source.wait_all()).await, [Settlement::Settled; 3]);
    assert_eq!(fixture.journal.lines(), ["0 1", "1 1", "1 2", "1 3", "2 1"]);
}

#[tokio::test]
async fn lane_claims_nothing_behind_a_waiting_head() {
    let fixture = Fixture::new();
    let store = Arc::new(store(&fixture.clock));
    fixture.gates.close("head");
    let mut other = fixture.start(&store, Lanes::Partition);
    other.source.push(delivery_from(7, 0, "head"));
    fixture.journal.wait_len(1).await;
    let mut running = fixture.start(&store, Lanes::Partition);
    running.source.push(delivery_from(0, 0, "head"));
    running.source.push(delivery_from(0, 1, "behind"));
    with_timeout(running.source.wait_taken(2)).await;
    advance_time(&fixture.clock, 10 * SECOND).await;
    assert_eq!(store.inner().get(&key("behind")).await.unwrap(), None, "never claimed");
    fixture.gates.open("head");
    assert_eq!(drive(&fixture.clock, running.source.wait_all()).await, [Settlement::Settled; 2]);
    assert_eq!(fixture.journal.count("run head"), 1);
}

#[tokio::test]
async fn consecutive_duplicates_settle_without_delay() {
    let fixture = Fixture::new();
    let store = Arc::new(store(&fixture.clock));
    let mut running = fixture.start(&store, Lanes::Partition);
    for (offset, id) in ["a", "a", "b", "a", "b", "c"].into_iter().enumerate() {
        running.source.push(delivery(offset as i64, id));
    }
    // The clock does not advance, so any timed wait would fail this assertion.
    assert_eq!(with_timeout(running.source.wait_all()).await, [Settlement::Settled; 6]);
    assert_eq!(running.worker.summary().duplicate, 3);
}

#[tokio::test]
async fn outcomes_are_stored_while_their_lane_waits_for_a_slot() {
    let fixture = Fixture::new();
    let store = Arc::new(store(&fixture.clock));
    let limits = Limits { handlers: 1, ..Limits::default() };
    let handler = gated_handler(&fixture.journal, &fixture.gates);
    let mut running =
        start(Arc::clone(&store), handler, fixture.settings(), with_limits(Lanes::Partition, limits));
    fixture.gates.close("b");
    store.faults().at(Method::SettleMany, 1, Fault::ErrorBefore);
    let first = running.source.push(delivery_from(0, 0, "a"));
    fixture.journal.wait_count("end a", 1).await;
    running.source.push(delivery_from(1, 0, "b"));
    fixture.journal.wait_count("run b", 1).await;
    running.source.push(delivery_from(0, 1, "c"));
    assert_eq!(drive(&fixture.clock, first.wait()).await, Settlement::Settled);
    assert_eq!(fixture.journal.count("run c"), 0, "another lane holds the only slot");
    fixture.gates.open("b");
    assert_eq!(drive(&fixture.clock, running.source.wait_all()).await, [Settlement::Settled; 3]);
}

#[tokio::test]
async fn pipeline_depth_limits_the_effects_without_a_durable_outcome() {
    let fixture = Fixture::new();
    let store = Arc::new(store(&fixture.clock));
    let policy = policy().pipeline(3).build().unwrap();
    let settings = fixture.settings().policy(policy);
    let handler = gated_handler(&fixture.journal, &fixture.gates);
    let mut running = start(Arc::clone(&store), handler, settings, config(Lanes::Partition));
    store.inner().stall(true);
    for offset in 0..10 {
        running.source.push(delivery(offset, &offset.to_string()));
    }
    run_until_idle().await;
    let ended = fixture.journal.lines().iter().filter(|line| line.starts_with("end")).count();
    assert_eq!(ended, 3, "effects that are not durable");
    store.inner().stall(false);
    assert_eq!(drive(&fixture.clock, running.source.wait_all()).await, [Settlement::Settled; 10]);
}

#[tokio::test]
async fn slow_key_neither_blocks_other_keys_nor_exceeds_the_delivery_limit() {
    for lanes in [Lanes::Key, Lanes::None] {
        let fixture = Fixture::new();
        let store = Arc::new(store(&fixture.clock));
        fixture.gates.close("slow");
        let limits = Limits { deliveries: 8, ..Limits::default() };
        let handler = gated_handler(&fixture.journal, &fixture.gates);
        let mut running = start(Arc::clone(&store), handler, fixture.settings(), with_limits(lanes, limits));
        let keyed = |offset, record_key: &'static str, id: &str, payload: &'static str| {
            Delivery::new(delivery(offset, "").position().clone(), Some(Bytes::from(payload)))
                .with_key(Some(Bytes::from(record_key)))
                .with_headers(vec![header("message-id", id)])
        };
        let mut slow = Vec::new();
        for offset in 0..4 {
            slow.push(running.source.push(keyed(offset, "slow", &format!("slow {offset}"), "slow")));
        }
        let mut others = Vec::new();
        for (offset, record_key) in (4..104).zip(["a", "b", "c"].into_iter().cycle()) {
            others.push(running.source.push(keyed(offset, record_key, &offset.to_string(), "other")));
        }
        for other in &others {
            assert_eq!(drive(&fixture.clock, other.wait()).await, Settlement::Settled);
            let held = running.source.taken() - running.source.settled().len();
            assert!(held <= 8, "{held} in flight");
        }
        assert!(slow.iter().all(|handle| handle.fate() == Settlement::Pending), "{lanes:?}");
        let concurrent = if lanes == Lanes::Key { 1 } else { 4 };
        assert_eq!(fixture.journal.count("run slow"), concurrent, "{lanes:?}");
        fixture.gates.open("slow");
        for handle in slow {
            assert_eq!(drive(&fixture.clock, handle.wait()).await, Settlement::Settled);
        }
    }
}

#[tokio::test]
async fn buffered_message_is_not_claimed_until_a_slot_is_free() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let fixture = Fixture::new();
        let store = Arc::new(store(&fixture.clock));
        let limits = Limits { handlers: 1, ..Limits::default() };
        fixture.gates.close("a");
        let handler = gated_handler(&fixture.journal, &fixture.gates);
        let mut running = start(Arc::clone(&store), handler, fixture.settings(), with_limits(lanes, limits));
        running.source.push(delivery_from(0, 0, "a"));
        running.source.push(delivery_from(1, 0, "b"));
        fixture.journal.wait_len(1).await;
        advance_time(&fixture.clock, 2 * LEASE).await;
        assert!(store.inner().get(&key("b")).await.unwrap().is_none(), "no claim without a slot");
        fixture.gates.open("a");
        assert_eq!(drive(&fixture.clock, running.source.wait_all()).await, [Settlement::Settled; 2]);
        assert_eq!(fixture.journal.lines(), ["run a", "end a", "run b", "end b"]);
    }
}

/// Other lanes must be able to run, even if there are as many lanes in backoff as there are slots.
#[tokio::test]
async fn lane_in_backoff_holds_no_handler_slot() {
    let fixture = Fixture::new();
    let limits = Limits { handlers: 1, ..Limits::default() };
    let failing = |context: Context| async move {
        if context.payload() == b"waits" { Err(Failure::retry_after(60 * SECOND)) } else { Ok(()) }
    };
    let store = Arc::new(store(&fixture.clock));
    let mut running = start(store, failing, fixture.settings(), with_limits(Lanes::Partition, limits));
    running.source.push(delivery_from(0, 0, "waits"));
    with_timeout(running.source.wait_idle()).await;
    run_until_idle().await;
    let other = running.source.push(delivery_from(1, 0, "other"));
    // The clock does not advance, so any timed wait would fail this assertion.
    assert_eq!(with_timeout(other.wait()).await, Settlement::Settled);
}
