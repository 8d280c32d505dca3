//! A message is identified once, before it is claimed, and by that identity everything is decided that follows (rule 16).

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use crate::common::*;
use einmal::worker::{Lanes, Limits};
use einmal::{
    Context, DeadLetter, DedupStore, Delivery, Disposition, Failure, IdSource, Idempotent, Identify,
    MissingIdPolicy, Mode, NotNow, Settled, Timestamp, Unsettled,
};
use einmal_testkit::{Fate, Fault, ManualClock};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio_util::sync::CancellationToken;

const BOTH: [Lanes; 2] = [Lanes::Partition, Lanes::None];

/// The payload is the id. Each look at a message after the first finds none, or panics.
fn forgetful(panics: bool) -> IdSource {
    let looks = Mutex::new(HashMap::new());
    IdSource::custom(move |delivery: &Delivery| {
        let looks = {
            let mut all = looks.lock().unwrap();
            let looks = all.entry(delivery.position().clone()).or_insert(0);
            *looks += 1;
            *looks
        };
        assert!(looks == 1 || !panics, "the look-up behind it fails");
        (looks == 1).then(|| String::from_utf8(delivery.payload().unwrap().to_vec()).unwrap())
    })
}

fn noting(journal: &Journal) -> impl einmal::Handler + use<> {
    let journal = journal.clone();
    move |context: Context| {
        journal.note(format!("{} under {}", String::from_utf8_lossy(context.payload()), context.key().id()));
        async { Ok::<_, Failure>(()) }
    }
}

/// "a" is done; then its repeat comes, and "b".
#[tokio::test]
async fn id_source_that_works_only_once_per_delivery_does_not_skip_the_next_message() {
    for (lanes, panics) in BOTH.into_iter().flat_map(|lanes| [(lanes, false), (lanes, true)]) {
        let (clock, journal) = (ManualClock::new(), Journal::default());
        let settings = settings(&clock, &Letters::default()).identify(Identify::new([forgetful(panics)]));
        let mut running = start(Arc::new(store(&clock)), noting(&journal), settings, config(lanes));
        let first = running.hand.push(delivery(0, "a"));
        assert_eq!(drive(&clock, first.wait()).await, Fate::Settled);
        running.hand.push(delivery(1, "a"));
        running.hand.push(delivery(2, "b"));
        assert_eq!(drive(&clock, running.hand.wait_all()).await, [Fate::Settled; 3]);
        assert_eq!(journal.lines(), ["a under a", "b under b"], "{lanes:?}, panics: {panics}");
        let summary = running.worker.summary();
        assert_eq!((summary.ran_ok, summary.duplicate), (2, 1));
    }
}

/// Whatever else fails: what is asked a second time would not know its message again, and every message runs.
#[tokio::test]
async fn every_message_runs_when_the_id_source_works_only_once_per_delivery() {
    for (seed, lanes) in (0..10).flat_map(|seed| BOTH.map(|lanes| (seed, lanes))) {
        let (clock, journal, letters) = (ManualClock::new(), Journal::default(), Letters::default());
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
                    journal.note(format!("{} under {number}", String::from_utf8_lossy(context.payload())));
                    Ok(())
                }
            }
        };
        let settings =
            settings(&clock, &letters).identify(Identify::new([forgetful(seed.is_multiple_of(2))]));
        let mut running = start(store, handler, settings, config(lanes));
        let mut random = StdRng::seed_from_u64(seed);
        let mut offset = 0;
        for number in 0..100 {
            let repeated = random.random_range(0..=number);
            for id in [number, repeated] {
                running.hand.push(delivery_from(offset % 3, offset.into(), &id.to_string()));
                offset += 1;
            }
        }
        assert_eq!(drive(&clock, running.hand.wait_all()).await, [Fate::Settled; 200], "seed {seed}");
        for number in 0..100 {
            assert!(
                journal.count(&format!("{number} under {number}")) >= 1,
                "{number}: seed {seed}, {lanes:?}"
            );
        }
        assert!(letters.arrived().is_empty());
    }
}

fn text(letter: &DeadLetter) -> String {
    String::from_utf8(letter.delivery.payload().unwrap().to_vec()).unwrap()
}

/// One look-up in a hundred fails: as a function it has then found no id, and as a look-up it is asked again.
#[tokio::test]
async fn flaky_id_source_never_settles_a_message_without_a_run_or_dead_letter() {
    for (lanes, waits) in BOTH.into_iter().flat_map(|lanes| [(lanes, false), (lanes, true)]) {
        let (clock, journal, letters) = (ManualClock::new(), Journal::default(), Letters::default());
        let random = Mutex::new(StdRng::seed_from_u64(1));
        let find = move |delivery: &Delivery| {
            let fails = random.lock().unwrap().random_ratio(1, 100);
            (!fails).then(|| String::from_utf8(delivery.payload().unwrap().to_vec()).unwrap())
        };
        let source = if waits {
            IdSource::lookup(move |delivery| {
                let found = find(&delivery).ok_or_else(|| NotNow::new("a moment's trouble"));
                async { found.map(Some) }
            })
        } else {
            IdSource::custom(find)
        };
        let settings = settings(&clock, &letters).identify(Identify::new([source]));
        let mut running = start(Arc::new(store(&clock)), noting(&journal), settings, config(lanes));
        // Each comes twice, the second time among later ones.
        for offset in 0..2_000_i64 {
            let number = if offset % 2 == 0 { offset } else { (offset - 41).max(0) & !1 };
            running.hand.push(delivery(offset, &number.to_string()));
        }
        let fates = drive(&clock, running.hand.wait_all()).await;
        assert!(fates.iter().all(|fate| *fate == Fate::Settled));
        let lines: HashSet<_> = journal.lines().into_iter().collect();
        let aside: HashSet<_> = letters.arrived().iter().map(text).collect();
        for number in (0..2_000).step_by(2).map(|number| number.to_string()) {
            let ran = lines.contains(&format!("{number} under {number}"));
            assert!(ran || aside.contains(&number), "{number} was settled without a run: {lanes:?}, {waits}");
        }
        assert_eq!(lines.len(), journal.lines().len(), "none ran twice");
        assert_eq!(aside.is_empty(), waits, "who waits puts nothing aside");
    }
}

/// The payload is the id, which is looked up elsewhere; for "away" there is no answer while the door is closed.
#[derive(Clone, Default)]
struct Elsewhere {
    back: Arc<AtomicBool>,
    hangs: Arc<AtomicBool>,
    asked: Arc<AtomicUsize>,
}

impl Elsewhere {
    fn source(&self) -> IdSource {
        let this = self.clone();
        IdSource::lookup(move |delivery: Delivery| {
            let this = this.clone();
            async move {
                let id = String::from_utf8(delivery.payload().unwrap().to_vec())?;
                if id == "away" && !this.back.load(SeqCst) {
                    this.asked.fetch_add(1, SeqCst);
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
    for (lanes, hangs) in BOTH.into_iter().flat_map(|lanes| [(lanes, false), (lanes, true)]) {
        let (clock, journal, letters) = (ManualClock::new(), Journal::default(), Letters::default());
        let (store, elsewhere) = (Arc::new(store(&clock)), Elsewhere::default());
        elsewhere.hangs.store(hangs, SeqCst);
        let settings = || settings(&clock, &letters).identify(Identify::new([elsewhere.source()]));
        // One slot: who waits has none.
        let limits = Limits { handlers: 1, ..Limits::default() };
        let mut running = start(Arc::clone(&store), noting(&journal), settings(), with_limits(lanes, limits));
        let away = running.hand.push(delivery_from(0, 0, "away"));
        let behind = running.hand.push(delivery_from(0, 1, "behind"));
        let other = running.hand.push(delivery_from(1, 0, "other"));
        assert_eq!(drive(&clock, other.wait()).await, Fate::Settled);
        pass(&clock, 100 * SECOND).await;
        assert_eq!(away.fate(), Fate::Pending);
        assert_eq!(store.get(&key("away")).await.unwrap(), None);
        assert!((5..30).contains(&elsewhere.asked.load(SeqCst)), "with a back-off: {:?}", elsewhere.asked);
        let health = running.worker.health().read();
        assert!(health.live && !health.ready);
        assert!(health.reasons.concat().contains("look-up of a message id has no answer"), "{health:?}");
        if lanes == Lanes::Partition {
            assert_eq!(behind.fate(), Fate::Pending);
            assert_eq!(store.get(&key("behind")).await.unwrap(), None, "neither claimed nor run");
        }

        // A stop ends the wait, and another worker has the same to wait for.
        running.shutdown.cancel();
        let summary = within(running.ended()).await.unwrap();
        assert_eq!(summary.in_flight, 0);
        assert_eq!(away.fate(), Fate::Dropped);
        let mut running = start(Arc::clone(&store), noting(&journal), settings(), config(lanes));
        running.hand.push(delivery_from(0, 0, "away"));
        running.hand.push(delivery_from(0, 1, "behind"));
        pass(&clock, 20 * SECOND).await;
        // So does the loss of its partition.
        running.hand.lose();
        within(running.hand.wait_all()).await;
        running.hand.reassign();
        let away = running.hand.push(delivery_from(0, 0, "away"));
        let behind = running.hand.push(delivery_from(0, 1, "behind"));
        pass(&clock, 20 * SECOND).await;
        elsewhere.back.store(true, SeqCst);
        for handle in [away, behind] {
            assert_eq!(drive(&clock, handle.wait()).await, Fate::Settled);
        }
        assert!(running.worker.health().read().ready);
        let mut lines = journal.lines();
        if lanes == Lanes::None {
            lines.sort_by_key(|line| line != "other under other");
            lines[1..].sort();
        }
        assert_eq!(lines, ["other under other", "away under away", "behind under behind"]);
        let record = store.get(&key("away")).await.unwrap().unwrap();
        assert_eq!((record.counters.failures, record.counters.interruptions), (0, 0));
        assert!(letters.arrived().is_empty());
    }
}

/// It is asked for ahead of its turn, to save time, and not to take it.
#[tokio::test]
async fn hanging_id_lookup_does_not_block_earlier_messages() {
    let (clock, journal, elsewhere) = (ManualClock::new(), Journal::default(), Elsewhere::default());
    elsewhere.hangs.store(true, SeqCst);
    let settings = settings(&clock, &Letters::default()).identify(Identify::new([elsewhere.source()]));
    let mut running = start(Arc::new(store(&clock)), noting(&journal), settings, config(Lanes::Partition));
    let before = running.hand.push(delivery(0, "before"));
    let away = running.hand.push(delivery(1, "away"));
    settle_down().await;
    pass(&clock, 2 * SECOND).await;
    assert_eq!(within(before.wait()).await, Fate::Settled);
    assert_eq!(away.fate(), Fate::Pending);
}

/// `Ok(None)` and a panic are answers, and final.
#[tokio::test]
async fn id_lookup_that_finds_nothing_or_panics_counts_as_a_missing_id() {
    for (lanes, panics) in BOTH.into_iter().flat_map(|lanes| [(lanes, false), (lanes, true)]) {
        let (clock, journal, letters) = (ManualClock::new(), Journal::default(), Letters::default());
        let source = IdSource::lookup(move |_| async move {
            assert!(!panics, "the look-up's own fault");
            Ok(None)
        });
        let settings = settings(&clock, &letters).identify(Identify::new([source]));
        let mut running = start(Arc::new(store(&clock)), noting(&journal), settings, config(lanes));
        running.hand.push(delivery(0, "a"));
        assert_eq!(drive(&clock, running.hand.wait_all()).await, [Fate::Settled]);
        assert_eq!((letters.arrived().len(), journal.lines().len()), (1, 0));
        assert_eq!(running.worker.summary().rejected_before_claim, 1);
    }
}

/// There the loop goes on as it would without Einmal.
#[tokio::test]
async fn observe_mode_does_not_wait_for_an_unavailable_id_lookup() {
    for lanes in BOTH {
        let (clock, journal, elsewhere) = (ManualClock::new(), Journal::default(), Elsewhere::default());
        let settings = settings(&clock, &Letters::default()).mode(Mode::Observe);
        let settings = settings.identify(Identify::new([elsewhere.source()]));
        let mut running = start(Arc::new(store(&clock)), noting(&journal), settings, config(lanes));
        running.hand.push(delivery(0, "away"));
        running.hand.push(delivery(1, "b"));
        assert_eq!(within(running.hand.wait_all()).await, [Fate::Settled; 2]);
        let summary = running.worker.summary();
        assert_eq!((summary.passed, summary.ran_ok, summary.observed.unknown), (1, 1, 1));
    }
}

/// In a loop of one's own the answer says it.
#[tokio::test]
async fn process_returns_unsettled_while_the_id_lookup_is_unavailable() {
    let (clock, journal, elsewhere) = (ManualClock::new(), Journal::default(), Elsewhere::default());
    let settings = settings(&clock, &Letters::default()).identify(Identify::new([elsewhere.source()]));
    let once = Idempotent::new(store(&clock), noting(&journal), settings).unwrap();
    let (message, never) = (delivery(0, "away"), CancellationToken::new());
    let process = || once.process(&message, &never);
    assert!(matches!(process().await, Disposition::Unsettled(Unsettled::NoIdNow(_))));
    elsewhere.back.store(true, SeqCst);
    assert!(matches!(process().await, Disposition::Settle(Settled::Ran { .. })));
}

#[tokio::test]
async fn different_record_at_a_known_position_is_a_conflict() {
    let by_place = [Identify::new([IdSource::Position]), Identify::new([]).or(MissingIdPolicy::Position)];
    for (identify, lanes) in by_place.into_iter().zip(BOTH) {
        let (clock, journal) = (ManualClock::new(), Journal::default());
        let settings = settings(&clock, &Letters::default()).identify(identify);
        let mut running = start(store(&clock), noting(&journal), settings, config(lanes));
        // Offset, payload, time; and then how many have run, are duplicates, are conflicts.
        for (offset, payload, at, wanted) in [
            (0, "tick", Some(1), (1, 0, 0)),
            (0, "tick", Some(1), (1, 1, 0)),
            (0, "tick", Some(2), (1, 1, 1)),
            // Stored without its time, as by the first release.
            (1, "tick", None, (2, 1, 1)),
            (1, "tick", Some(1), (2, 2, 1)),
            (1, "tock", Some(2), (2, 2, 2)),
        ] {
            let record = delivery(offset, payload).with_sent_at(at.map(Timestamp::from_micros));
            assert_eq!(drive(&clock, running.hand.push(record).wait()).await, Fate::Settled);
            let summary = running.worker.summary();
            assert_eq!((summary.ran_ok, summary.duplicate, summary.conflict), wanted);
        }
    }
}
