//! Tests of how a delivery gets its message ID: exactly once and before its claim, also if an ID lookup fails or
//! hangs.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use crate::common::*;
use einmal::worker::{Lanes, Limits};
use einmal::{
    Context, DeadLetter, DedupStore, Delivery, Disposition, Failure, IdSource, Idempotent, Identify,
    MissingIdPolicy, Mode, NotNow, Settled, Timestamp, Unsettled,
};
use einmal_testkit::{Fault, ManualClock, Settlement};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio_util::sync::CancellationToken;

const LANES: [Lanes; 2] = [Lanes::Partition, Lanes::None];

/// Returns an ID source that uses the payload as the ID. A second call for the same delivery finds no ID, or panics.
fn single_use_source(panics: bool) -> IdSource {
    let calls = Mutex::new(HashMap::new());
    IdSource::custom(move |delivery: &Delivery| {
        let calls = {
            let mut all = calls.lock().unwrap();
            let calls = all.entry(delivery.position().clone()).or_insert(0);
            *calls += 1;
            *calls
        };
        assert!(calls == 1 || !panics, "the ID source was called twice");
        (calls == 1).then(|| String::from_utf8(delivery.payload().unwrap().to_vec()).unwrap())
    })
}

fn recording_handler(journal: &Journal) -> impl einmal::Handler + use<> {
    let journal = journal.clone();
    move |context: Context| {
        journal.append(format!(
            "{} under {}",
            String::from_utf8_lossy(context.payload()),
            context.key().id()
        ));
        async { Ok::<_, Failure>(()) }
    }
}

/// After "a" has completed, its duplicate and "b" arrive together.
#[tokio::test]
async fn id_source_that_works_only_once_per_delivery_does_not_skip_the_next_message() {
    for (lanes, panics) in LANES.into_iter().flat_map(|lanes| [(lanes, false), (lanes, true)]) {
        let (clock, journal) = (ManualClock::new(), Journal::default());
        let settings = settings(&clock, &MemoryDeadLetters::default())
            .identify(Identify::new([single_use_source(panics)]));
        let mut running =
            start(Arc::new(store(&clock)), recording_handler(&journal), settings, config(lanes));
        let first = running.source.push(delivery(0, "a"));
        assert_eq!(drive(&clock, first.wait()).await, Settlement::Settled);
        running.source.push(delivery(1, "a"));
        running.source.push(delivery(2, "b"));
        assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 3]);
        assert_eq!(journal.lines(), ["a under a", "b under b"], "{lanes:?}, panics: {panics}");
        let summary = running.worker.summary();
        assert_eq!((summary.ran_ok, summary.duplicate), (2, 1));
    }
}

/// A second call of the ID source would fail, so no retry or store fault may cause one.
#[tokio::test]
async fn every_message_runs_when_the_id_source_works_only_once_per_delivery() {
    for (seed, lanes) in
        (0..einmal_services::short_or_long(2, 10)).flat_map(|seed| LANES.map(|lanes| (seed, lanes)))
    {
        let (clock, journal, dead_letters) =
            (ManualClock::new(), Journal::default(), MemoryDeadLetters::default());
        let store = Arc::new(store(&clock));
        store.faults().seeded(seed, 0.05, &Fault::ALL);
        let handler = {
            let journal = journal.clone();
            move |context: Context| {
                let journal = journal.clone();
                async move {
                    let number: u64 = context.key().id().as_str().parse().unwrap();
                    if (number + seed).is_multiple_of(7) && context.attempt() == 1 {
                        return Err(Failure::retry("first"));
                    }
                    journal.append(format!("{} under {number}", String::from_utf8_lossy(context.payload())));
                    Ok(())
                }
            }
        };
        let settings = settings(&clock, &dead_letters)
            .identify(Identify::new([single_use_source(seed.is_multiple_of(2))]));
        let mut running = start(store, handler, settings, config(lanes));
        let mut random = StdRng::seed_from_u64(seed);
        let mut offset = 0;
        for number in 0..100 {
            let repeated = random.random_range(0..=number);
            for id in [number, repeated] {
                running.source.push(delivery_from(offset % 3, offset.into(), &id.to_string()));
                offset += 1;
            }
        }
        assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 200], "seed {seed}");
        for number in 0..100 {
            assert!(
                journal.count(&format!("{number} under {number}")) >= 1,
                "{number}: seed {seed}, {lanes:?}"
            );
        }
        assert!(dead_letters.published().is_empty());
    }
}

fn text(dead_letter: &DeadLetter) -> String {
    String::from_utf8(dead_letter.delivery.payload().unwrap().to_vec()).unwrap()
}

/// One call in a hundred fails. For `IdSource::custom` that means a missing ID, while `IdSource::lookup` is retried.
#[tokio::test]
async fn flaky_id_source_never_settles_a_message_without_a_run_or_dead_letter() {
    for (lanes, uses_lookup) in LANES.into_iter().flat_map(|lanes| [(lanes, false), (lanes, true)]) {
        let (clock, journal, dead_letters) =
            (ManualClock::new(), Journal::default(), MemoryDeadLetters::default());
        let random = Mutex::new(StdRng::seed_from_u64(1));
        let find = move |delivery: &Delivery| {
            let fails = random.lock().unwrap().random_ratio(1, 100);
            (!fails).then(|| String::from_utf8(delivery.payload().unwrap().to_vec()).unwrap())
        };
        let source = if uses_lookup {
            IdSource::lookup(move |delivery| {
                let found = find(&delivery).ok_or_else(|| NotNow::new("a transient error"));
                async { found.map(Some) }
            })
        } else {
            IdSource::custom(find)
        };
        let settings = settings(&clock, &dead_letters).identify(Identify::new([source]));
        let mut running =
            start(Arc::new(store(&clock)), recording_handler(&journal), settings, config(lanes));
        // Each even offset has a new message. Each odd offset repeats the message from 41 offsets earlier, or the
        // first one.
        for offset in 0..2_000_i64 {
            let number = if offset % 2 == 0 { offset } else { (offset - 41).max(0) & !1 };
            running.source.push(delivery(offset, &number.to_string()));
        }
        let settlements = drive(&clock, running.source.wait_all()).await;
        assert!(settlements.iter().all(|settlement| *settlement == Settlement::Settled));
        let lines: HashSet<_> = journal.lines().into_iter().collect();
        let dead_lettered: HashSet<_> = dead_letters.published().iter().map(text).collect();
        for number in (0..2_000).step_by(2).map(|number| number.to_string()) {
            let ran = lines.contains(&format!("{number} under {number}"));
            assert!(
                ran || dead_lettered.contains(&number),
                "{number} was settled without a run: {lanes:?}, {uses_lookup}"
            );
        }
        assert_eq!(lines.len(), journal.lines().len(), "no message may run twice");
        assert_eq!(dead_lettered.is_empty(), uses_lookup, "a retried lookup dead-letters nothing");
    }
}

/// An ID lookup in a remote system, which returns the payload as the ID. For the payload "awaiting", it fails or
/// hangs until `is_available` is set.
#[derive(Clone, Default)]
struct RemoteLookup {
    is_available: Arc<AtomicBool>,
    hangs: Arc<AtomicBool>,
    calls: Arc<AtomicUsize>,
}

impl RemoteLookup {
    fn source(&self) -> IdSource {
        let this = self.clone();
        IdSource::lookup(move |delivery: Delivery| {
            let this = this.clone();
            async move {
                let id = String::from_utf8(delivery.payload().unwrap().to_vec())?;
                if id == "awaiting" && !this.is_available.load(SeqCst) {
                    this.calls.fetch_add(1, SeqCst);
                    if this.hangs.load(SeqCst) {
                        std::future::pending::<()>().await;
                    }
                    return Err(NotNow::new("its database is restarted"));
                }
                tokio::task::yield_now().await;
                Ok(Some(id))
            }
        })
    }
}

#[tokio::test]
async fn unavailable_id_lookup_delays_only_its_own_lane_and_counts_no_attempt() {
    for (lanes, hangs) in LANES.into_iter().flat_map(|lanes| [(lanes, false), (lanes, true)]) {
        let (clock, journal, dead_letters) =
            (ManualClock::new(), Journal::default(), MemoryDeadLetters::default());
        let (store, remote) = (Arc::new(store(&clock)), RemoteLookup::default());
        remote.hangs.store(hangs, SeqCst);
        let settings = || settings(&clock, &dead_letters).identify(Identify::new([remote.source()]));
        // There is only one handler slot, so a waiting message must not hold it.
        let limits = Limits { handlers: 1, ..Limits::default() };
        let mut running =
            start(Arc::clone(&store), recording_handler(&journal), settings(), with_limits(lanes, limits));
        let awaiting = running.source.push(delivery_from(0, 0, "awaiting"));
        let behind = running.source.push(delivery_from(0, 1, "behind"));
        let other = running.source.push(delivery_from(1, 0, "other"));
        assert_eq!(drive(&clock, other.wait()).await, Settlement::Settled);
        advance_time(&clock, 100 * SECOND).await;
        assert_eq!(awaiting.fate(), Settlement::Pending);
        assert_eq!(store.get(&key("awaiting")).await.unwrap(), None);
        assert!((5..30).contains(&remote.calls.load(SeqCst)), "the lookup must back off: {:?}", remote.calls);
        let health = running.worker.health().read();
        assert!(health.live && !health.ready);
        assert!(health.reasons.concat().contains("message ID lookup is unavailable"), "{health:?}");
        if lanes == Lanes::Partition {
            assert_eq!(behind.fate(), Settlement::Pending);
            assert_eq!(store.get(&key("behind")).await.unwrap(), None, "neither claimed nor run");
        }

        // A shutdown ends the wait, and the next worker waits for the same lookup.
        running.shutdown.cancel();
        let summary = with_timeout(running.ended()).await.unwrap();
        assert_eq!(summary.in_flight, 0);
        assert_eq!(awaiting.fate(), Settlement::Dropped);
        let mut running = start(Arc::clone(&store), recording_handler(&journal), settings(), config(lanes));
        running.source.push(delivery_from(0, 0, "awaiting"));
        running.source.push(delivery_from(0, 1, "behind"));
        advance_time(&clock, 20 * SECOND).await;
        // Losing the partition also ends the wait.
        running.source.lose();
        with_timeout(running.source.wait_all()).await;
        running.source.reassign();
        let awaiting = running.source.push(delivery_from(0, 0, "awaiting"));
        let behind = running.source.push(delivery_from(0, 1, "behind"));
        advance_time(&clock, 20 * SECOND).await;
        remote.is_available.store(true, SeqCst);
        for handle in [awaiting, behind] {
            assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
        }
        assert!(running.worker.health().read().ready);
        let mut lines = journal.lines();
        if lanes == Lanes::None {
            lines.sort_by_key(|line| line != "other under other");
            lines[1..].sort();
        }
        assert_eq!(lines, ["other under other", "awaiting under awaiting", "behind under behind"]);
        let record = store.get(&key("awaiting")).await.unwrap().unwrap();
        assert_eq!((record.counters.failures, record.counters.interruptions), (0, 0));
        assert!(dead_letters.published().is_empty());
    }
}

/// To save time, a lookup starts while earlier messages of its lane are still running. It must not delay them.
#[tokio::test]
async fn hanging_id_lookup_does_not_block_earlier_messages() {
    let (clock, journal, remote) = (ManualClock::new(), Journal::default(), RemoteLookup::default());
    remote.hangs.store(true, SeqCst);
    let settings = settings(&clock, &MemoryDeadLetters::default()).identify(Identify::new([remote.source()]));
    let mut running =
        start(Arc::new(store(&clock)), recording_handler(&journal), settings, config(Lanes::Partition));
    let before = running.source.push(delivery(0, "before"));
    let awaiting = running.source.push(delivery(1, "awaiting"));
    run_until_idle().await;
    advance_time(&clock, 2 * SECOND).await;
    assert_eq!(with_timeout(before.wait()).await, Settlement::Settled);
    assert_eq!(awaiting.fate(), Settlement::Pending);
}

/// `Ok(None)` and a panic are final results, so the lookup is not retried.
#[tokio::test]
async fn id_lookup_that_finds_nothing_or_panics_counts_as_a_missing_id() {
    for (lanes, panics) in LANES.into_iter().flat_map(|lanes| [(lanes, false), (lanes, true)]) {
        let (clock, journal, dead_letters) =
            (ManualClock::new(), Journal::default(), MemoryDeadLetters::default());
        let source = IdSource::lookup(move |_| async move {
            assert!(!panics, "the lookup panics");
            Ok(None)
        });
        let settings = settings(&clock, &dead_letters).identify(Identify::new([source]));
        let mut running =
            start(Arc::new(store(&clock)), recording_handler(&journal), settings, config(lanes));
        running.source.push(delivery(0, "a"));
        assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled]);
        assert_eq!((dead_letters.published().len(), journal.lines().len()), (1, 0));
        assert_eq!(running.worker.summary().rejected_before_claim, 1);
    }
}

/// In `Observe` mode, consumption continues as it would without Einmal.
#[tokio::test]
async fn observe_mode_does_not_wait_for_an_unavailable_id_lookup() {
    for lanes in LANES {
        let (clock, journal, remote) = (ManualClock::new(), Journal::default(), RemoteLookup::default());
        let settings = settings(&clock, &MemoryDeadLetters::default()).mode(Mode::Observe);
        let settings = settings.identify(Identify::new([remote.source()]));
        let mut running =
            start(Arc::new(store(&clock)), recording_handler(&journal), settings, config(lanes));
        running.source.push(delivery(0, "awaiting"));
        running.source.push(delivery(1, "b"));
        assert_eq!(with_timeout(running.source.wait_all()).await, [Settlement::Settled; 2]);
        let summary = running.worker.summary();
        assert_eq!((summary.passed, summary.ran_ok, summary.observed.unknown), (1, 1, 1));
    }
}

/// An application with its own consumer loop learns about the unavailable lookup from the `Disposition`.
#[tokio::test]
async fn process_returns_unsettled_while_the_id_lookup_is_unavailable() {
    let (clock, journal, remote) = (ManualClock::new(), Journal::default(), RemoteLookup::default());
    let settings = settings(&clock, &MemoryDeadLetters::default()).identify(Identify::new([remote.source()]));
    let idempotent = Idempotent::new(store(&clock), recording_handler(&journal), settings).unwrap();
    let (message, cancel) = (delivery(0, "awaiting"), CancellationToken::new());
    let process = || idempotent.process(&message, &cancel);
    assert!(matches!(process().await, Disposition::Unsettled(Unsettled::NoIdNow(_))));
    remote.is_available.store(true, SeqCst);
    assert!(matches!(process().await, Disposition::Settle(Settled::Ran { .. })));
}

#[tokio::test]
async fn different_record_at_a_known_position_is_a_conflict() {
    let by_position = [Identify::new([IdSource::Position]), Identify::new([]).or(MissingIdPolicy::Position)];
    for (identify, lanes) in by_position.into_iter().zip(LANES) {
        let (clock, journal) = (ManualClock::new(), Journal::default());
        let settings = settings(&clock, &MemoryDeadLetters::default()).identify(identify);
        let mut running = start(store(&clock), recording_handler(&journal), settings, config(lanes));
        // The columns are offset, payload, timestamp, and the expected totals of runs, duplicates and conflicts.
        for (offset, payload, sent_at, expected) in [
            (0, "tick", Some(1), (1, 0, 0)),
            (0, "tick", Some(1), (1, 1, 0)),
            (0, "tick", Some(2), (1, 1, 1)),
            // Existing records can lack their timestamp.
            (1, "tick", None, (2, 1, 1)),
            (1, "tick", Some(1), (2, 2, 1)),
            (1, "tock", Some(2), (2, 2, 2)),
        ] {
            let record = delivery(offset, payload).with_sent_at(sent_at.map(Timestamp::from_micros));
            assert_eq!(drive(&clock, running.source.push(record).wait()).await, Settlement::Settled);
            let summary = running.worker.summary();
            assert_eq!((summary.ran_ok, summary.duplicate, summary.conflict), expected);
        }
    }
}
