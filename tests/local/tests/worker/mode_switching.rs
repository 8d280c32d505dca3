//! Tests of switching the `Mode` while messages are in flight, and of the modes in `Idempotent::process` and
//! `Idempotent::run`.

use std::collections::BTreeMap;

use crate::common::*;
use bytes::Bytes;
use einmal::worker::Lanes;
use einmal::{
    Answer, Context, DedupStore, Delivery, Disposition, Failure, Idempotent, Later, Mode, ModeSwitch, Reply,
    RunError, Settled,
};
use einmal_testkit::{Fault, Handle, ManualClock, Method, Settlement};
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio_util::sync::CancellationToken;

const LANES: [Lanes; 3] = [Lanes::Partition, Lanes::Key, Lanes::None];

struct Fixture {
    clock: ManualClock,
    store: TestStore,
    journal: Journal,
    gates: Gates,
    mode: ModeSwitch,
    running: RunningWorker,
}

impl Fixture {
    fn new(lanes: Lanes, mode: Mode) -> Self {
        let (clock, mode) = (ManualClock::new(), ModeSwitch::new(mode));
        let (store, journal, gates) = (store(&clock), Journal::default(), Gates::default());
        let settings = settings(&clock, &MemoryDeadLetters::default()).mode(mode.clone());
        let running = start(store.clone(), gated_handler(&journal, &gates), settings, config(lanes));
        Self { clock, store, journal, gates, mode, running }
    }

    fn push(&mut self, partition: i32, offset: i64, id: &str) -> Handle {
        let key = Bytes::copy_from_slice(id.as_bytes());
        self.running.source.push(delivery_from(partition, offset, id).with_key(Some(key)))
    }

    async fn phase(&self, id: &str) -> &'static str {
        self.store.inner().get(&key(id)).await.unwrap().map_or("absent", |record| record.phase_name())
    }
}

#[tokio::test]
async fn attempt_claimed_in_enforce_mode_finishes_in_enforce_mode() {
    for lanes in LANES {
        let mut fixture = Fixture::new(lanes, Mode::Enforce);
        fixture.gates.close("a");
        let first = fixture.push(0, 0, "a");
        fixture.journal.wait_count("run a", 1).await;
        fixture.mode.set(Mode::Observe);
        fixture.store.inner().stall(true);
        let duplicate = fixture.push(1, 0, "a");
        fixture.journal.wait_count("run a", 2).await;
        let behind = fixture.push(0, 1, "b");
        fixture.gates.open("a");
        assert_eq!(with_timeout(duplicate.wait()).await, Settlement::Settled, "{lanes:?}");
        fixture.journal.wait_count("end a", 2).await;
        run_until_idle().await;
        let runs = usize::from(lanes != Lanes::Partition);
        assert_eq!(
            fixture.journal.count("run b"),
            runs,
            "must wait for the earlier claim in its lane: {lanes:?}"
        );
        assert_eq!(first.fate(), Settlement::Pending, "settled before its outcome is stored: {lanes:?}");
        fixture.store.inner().stall(false);
        assert_eq!(with_timeout(first.wait()).await, Settlement::Settled, "{lanes:?}");
        assert_eq!(with_timeout(behind.wait()).await, Settlement::Settled, "{lanes:?}");
        assert_eq!(fixture.phase("a").await, "completed");
        let summary = fixture.running.worker.summary();
        assert_counters_add_up(summary);
        assert_eq!((summary.ran_ok, summary.observed.would_in_progress), (3, 1), "{lanes:?}");
    }
}

#[tokio::test]
async fn attempt_started_in_observe_mode_deduplicates_after_a_switch_to_enforce() {
    for lanes in LANES {
        let mut fixture = Fixture::new(lanes, Mode::Observe);
        fixture.gates.close("a");
        let first = fixture.push(0, 0, "a");
        fixture.journal.wait_count("run a", 1).await;
        fixture.mode.set(Mode::Enforce);
        let duplicate = fixture.push(1, 0, "a");
        advance_time(&fixture.clock, 2 * LEASE).await;
        assert_eq!(fixture.journal.count("run a"), 1, "the duplicate must wait: {lanes:?}");
        fixture.gates.open("a");
        assert_eq!(drive(&fixture.clock, first.wait()).await, Settlement::Settled, "{lanes:?}");
        assert_eq!(drive(&fixture.clock, duplicate.wait()).await, Settlement::Settled, "{lanes:?}");
        let summary = fixture.running.worker.summary();
        assert_eq!((summary.ran_ok, summary.duplicate), (1, 1), "{lanes:?}");
        assert_counters_add_up(summary);
    }
}

/// Switching the mode is the operator's escape hatch if the store stays unavailable.
#[tokio::test]
async fn switch_to_observe_or_off_unblocks_messages_during_a_store_outage() {
    for (lanes, mode) in LANES.into_iter().flat_map(|lanes| [(lanes, Mode::Observe), (lanes, Mode::Off)]) {
        let case = format!("{lanes:?} {mode}");
        let mut fixture = Fixture::new(lanes, Mode::Enforce);
        fixture.gates.close("done 0");
        let done = fixture.push(9, 0, "done 0");
        fixture.journal.wait_count("run done 0", 1).await;
        fixture.store.faults().down(true);
        // This handler finishes, but its outcome can't be stored.
        fixture.gates.open("done 0");
        let handles: Vec<_> = (0..9).map(|n| fixture.push(n % 3, i64::from(n), &format!("id {n}"))).collect();
        advance_time(&fixture.clock, 5 * SECOND).await;
        assert!(fixture.running.source.settled().is_empty() && !fixture.running.worker.health().read().ready);
        fixture.gates.close("id 8");
        fixture.mode.set(mode);
        for handle in handles[..8].iter().chain([&done]) {
            assert_eq!(drive(&fixture.clock, handle.wait()).await, Settlement::Settled, "{case}");
        }
        fixture.journal.wait_count("run id 8", 1).await;
        assert!(
            fixture.running.worker.health().read().ready,
            "must be ready while a slow handler runs: {case}"
        );
        fixture.gates.open("id 8");
        assert_eq!(drive(&fixture.clock, handles[8].wait()).await, Settlement::Settled, "{case}");
        assert!((0..9).all(|n| fixture.journal.count(&format!("run id {n}")) == 1), "{case}");
        // The attempt that was claimed in `Enforce` mode could not store its outcome before its lease expired, so the
        // message runs again.
        assert_eq!(fixture.journal.count("run done 0"), 2, "{case}");
        advance_time(&fixture.clock, 2 * SECOND).await;
        assert!(fixture.running.worker.health().read().ready, "{case}");
        assert_counters_add_up(fixture.running.worker.summary());
    }
}

#[tokio::test]
async fn shutdown_in_observe_mode_releases_claims_and_leaves_messages_unsettled() {
    for lanes in LANES {
        let mut fixture = Fixture::new(lanes, Mode::Observe);
        fixture.gates.close("a");
        let (running, behind) = (fixture.push(0, 0, "a"), fixture.push(0, 1, "a"));
        fixture.journal.wait_count("run a", 1).await;
        fixture.running.shutdown.cancel();
        let Fixture { clock, store, running: worker, .. } = fixture;
        let summary = drive(&clock, worker.ended()).await.unwrap();
        assert_counters_add_up(summary);
        assert_eq!(
            (running.fate(), behind.fate(), summary.unsettled),
            (Settlement::Dropped, Settlement::Dropped, 2)
        );
        let record = store.inner().get(&key("a")).await.unwrap().unwrap();
        assert_eq!((record.phase_name(), record.counters.attempts()), ("released", 0), "{lanes:?}");
    }
}

/// Every delivery has exactly one final result, whenever the mode is switched.
#[tokio::test]
async fn counters_add_up_across_mode_switches() {
    let (mut passed, mut observed_total) = (0, 0);
    for seed in 0..30 {
        let recorder = DebuggingRecorder::new();
        let snapshotter = recorder.snapshotter();
        let _metrics = metrics::set_default_local_recorder(&recorder);
        let mut random = StdRng::seed_from_u64(seed);
        let lanes = LANES[usize::try_from(seed % 3).unwrap()];
        let (clock, dead_letters, mode) =
            (ManualClock::new(), MemoryDeadLetters::default(), ModeSwitch::default());
        let store = store(&clock);
        store.faults().seeded(seed, 0.1, &Fault::ALL);
        dead_letters.fail_next(3);
        let handler = |context: Context| async move {
            match context.key().id().as_str().trim_end_matches(char::is_numeric) {
                "fails" => Err(Failure::retry("a cause")),
                "rejects" => Err(Failure::reject("a reason")),
                "parks" => Err(Failure::park("a reason")),
                "ignores" => Err(Failure::ignore()),
                _ => Ok(()),
            }
        };
        let settings = settings(&clock, &dead_letters).mode(mode.clone());
        let mut running = start(store.clone(), handler, settings, config(lanes));
        let kinds = ["ok", "ok", "ok", "fails", "rejects", "parks", "ignores", ""];
        let modes = [Mode::Off, Mode::Observe, Mode::Enforce];
        for offset in 0..80 {
            if random.random_bool(0.2) {
                mode.set(*modes.choose(&mut random).unwrap());
            }
            let kind = kinds.choose(&mut random).unwrap();
            let id =
                if kind.is_empty() { String::new() } else { format!("{kind}{}", random.random_range(0..6)) };
            let payload = if random.random_bool(0.1) { "another" } else { "content" };
            let position = einmal::Position::in_log("topic", random.random_range(0..3), offset);
            let message =
                Delivery::new(position, Some(Bytes::from(payload))).with_key(Some(id.clone().into()));
            running.source.push(message.with_headers(vec![header("message-id", &id)]));
            if random.random_bool(0.3) {
                advance_time(&clock, SECOND).await;
            }
            assert_counters_add_up(running.worker.summary());
        }
        store.faults().clear();
        mode.set(Mode::Enforce);
        let settlements = drive(&clock, running.source.wait_all()).await;
        assert_eq!(settlements, [Settlement::Settled; 80], "seed {seed}");
        running.shutdown.cancel();
        let summary = drive(&clock, running.ended()).await.unwrap();
        assert_counters_add_up(summary);
        assert_eq!((summary.received, summary.in_flight, summary.unsettled), (80, 0, 0), "seed {seed}");
        passed += summary.passed;
        observed_total += summary.observed.would_run + summary.observed.would_duplicate;

        // The metrics must agree with the summary.
        let mut counted: BTreeMap<(String, String), u64> = BTreeMap::new();
        for (key, _, _, value) in snapshotter.snapshot().into_vec() {
            if let DebugValue::Counter(count) = value {
                for label in key.key().labels().filter(|label| label.key() != "scope") {
                    let series = (key.key().name().to_owned(), label.value().to_owned());
                    *counted.entry(series).or_default() += count;
                }
            }
        }
        let counter = |name: &str, label: &str| {
            counted.get(&(name.to_owned(), label.to_owned())).copied().unwrap_or_default()
        };
        assert_eq!(counter("einmal_answered_total", "passed"), summary.passed);
        let observed = summary.observed;
        for (label, count) in [
            ("run", observed.would_run),
            ("duplicate", observed.would_duplicate),
            ("conflict", observed.would_conflict),
            ("in_progress", observed.would_in_progress),
            ("not_yet", observed.would_not_yet),
            ("dead_letter", observed.would_dead_letter),
            ("reject", observed.would_reject),
            ("unknown", observed.unknown),
            ("fail", observed.would_fail),
            ("give_up", observed.would_give_up),
            ("not_stored", observed.not_stored),
        ] {
            assert_eq!(counter("einmal_observed_total", label), count, "{label}: seed {seed}");
        }
    }
    assert!(
        passed > 100 && observed_total > 100,
        "every mode must occur: {passed} passed, {observed_total} observed"
    );
}

#[tokio::test]
async fn current_mode_is_exported_as_a_gauge() {
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    let _metrics = metrics::set_default_local_recorder(&recorder);
    let fixture = Fixture::new(Lanes::Partition, Mode::Observe);
    for (mode, number) in [(Mode::Observe, 1.0), (Mode::Off, 0.0), (Mode::Enforce, 2.0)] {
        fixture.mode.set(mode);
        advance_time(&fixture.clock, 2 * SECOND).await;
        let mut metrics = snapshotter.snapshot().into_vec().into_iter();
        let (_, _, _, value) = metrics.find(|(key, ..)| key.key().name() == "einmal_mode").unwrap();
        assert_eq!(value, DebugValue::Gauge(number.into()), "{mode}");
    }
}

#[tokio::test]
async fn process_in_observe_mode_settles_by_the_handler_result() {
    let (clock, journal, mode) = (ManualClock::new(), Journal::default(), ModeSwitch::new(Mode::Observe));
    let store = store(&clock);
    let handler_journal = journal.clone();
    let handler = move |context: Context| {
        let handler_journal = handler_journal.clone();
        async move {
            handler_journal.append("run");
            let after = handler_journal.clone();
            context.after_completion(async move { after.append("after") });
            match context.payload() {
                b"reject" => Err(Failure::reject("no")),
                b"later" => Err(Failure::retry_after(7 * SECOND)),
                _ => Ok(Reply::bytes("mine")),
            }
        }
    };
    let settings = settings(&clock, &MemoryDeadLetters::default()).mode(mode.clone());
    let idempotent = Idempotent::new(store.clone(), handler, settings).unwrap();
    let cancel = CancellationToken::new();
    for down in [false, false, true] {
        store.faults().down(down);
        let result = with_timeout(idempotent.process(&delivery(0, "a"), &cancel)).await;
        assert!(matches!(result, Disposition::Settle(Settled::Ran { result: Some(_) })), "{result:?}");
    }
    run_until_idle().await;
    assert_eq!((journal.count("run"), journal.count("after")), (3, 3));
    let observed = idempotent.observed();
    assert_eq!((observed.would_run, observed.would_duplicate, observed.unknown), (1, 1, 1));
    store.faults().down(false);
    clock.advance(10 * SECOND);
    for (id, wait) in [("reject", 0), ("later", 7)] {
        let result = with_timeout(idempotent.process(&delivery(1, id), &cancel)).await;
        let Disposition::Later { why: Later::FailedUncharged, retry_after } = result else {
            panic!("{result:?}")
        };
        assert_eq!(retry_after, wait * SECOND);
        let record = store.inner().get(&key(id)).await.unwrap().unwrap();
        assert_eq!((record.phase_name(), record.counters.failures), ("released", 0));
    }
    mode.set(Mode::Off);
    let result = with_timeout(idempotent.process(&delivery(0, "a"), &cancel)).await;
    assert!(matches!(result, Disposition::Settle(Settled::Passed { result: Some(_) })), "{result:?}");
    mode.set(Mode::Enforce);
    let result = with_timeout(idempotent.process(&delivery(0, "a"), &cancel)).await;
    assert!(matches!(result, Disposition::Settle(Settled::Duplicate(_))), "{result:?}");
}

#[tokio::test]
async fn run_always_executes_in_observe_mode_and_replays_in_enforce_mode() {
    let (clock, mode) = (ManualClock::new(), ModeSwitch::new(Mode::Observe));
    let store = store(&clock);
    let settings = settings(&clock, &MemoryDeadLetters::default()).mode(mode.clone());
    let idempotent = Idempotent::without_handler(store.clone(), settings).unwrap();
    let ok = |value: u32| move || async move { Ok::<_, std::io::Error>(value) };
    let failed = idempotent.run(&key("a"), None, || async { Err::<u32, _>("no") }).await;
    assert!(matches!(failed, Err(RunError::Work("no"))));
    for value in [1, 2] {
        assert_eq!(idempotent.run(&key("a"), None, ok(value)).await.unwrap(), Answer::Ran(value));
    }
    store.faults().down(true);
    assert_eq!(idempotent.run(&key("b"), None, ok(3)).await.unwrap(), Answer::Ran(3));
    store.faults().down(false);
    let calls = store.faults().calls(Method::ClaimMany);
    mode.set(Mode::Off);
    assert_eq!(idempotent.run(&key("a"), None, ok(4)).await.unwrap(), Answer::Ran(4));
    assert_eq!(store.faults().calls(Method::ClaimMany), calls);
    mode.set(Mode::Enforce);
    assert_eq!(idempotent.run(&key("a"), None, ok(5)).await.unwrap(), Answer::Replayed(1));
    let observed = idempotent.observed();
    assert_eq!((observed.would_run, observed.would_duplicate, observed.unknown), (2, 1, 1));
}
