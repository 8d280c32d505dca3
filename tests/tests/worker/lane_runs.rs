//! A lane's run of claims: what is behind its head is held, and no more than that.

use std::sync::Arc;

use crate::common::watching::Spoil;
use crate::common::*;
use einmal::claim::{Phase, Record};
use einmal::worker::Lanes;
use einmal::{Context, DedupStore, Failure};
use einmal_testkit::{Fate, ManualClock, Method};

async fn record(store: &TestStore, id: &str) -> Record {
    store.inner().get(&key(id)).await.unwrap().unwrap()
}

/// Whether the store knows of a claim that its handler was started.
fn is_started(record: &Record) -> Option<bool> {
    if let Phase::InProgress { started, .. } = record.phase { Some(started) } else { None }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stops {
    ItIsRetried,
    ItsDeadLetterIsNotConfirmed,
    AnEarlierOutcomeIsUnknown,
}

#[tokio::test]
async fn claims_behind_a_blocked_lane_head_are_released_immediately() {
    for stops in [Stops::ItIsRetried, Stops::ItsDeadLetterIsNotConfirmed, Stops::AnEarlierOutcomeIsUnknown] {
        let (clock, journal, doors) = (ManualClock::new(), Journal::default(), Doors::default());
        let (store, letters) = (Arc::new(store(&clock)), Letters::default());
        letters.fail(1);
        doors.close("head");
        let handler = {
            let (journal, doors) = (journal.clone(), doors.clone());
            move |context: Context| {
                let (journal, doors) = (journal.clone(), doors.clone());
                async move {
                    let id = context.key().id().as_str().to_owned();
                    journal.note(format!("run {id}"));
                    doors.pass(&id).await;
                    match stops {
                        _ if id != "head" || journal.count("run head") > 1 => Ok(()),
                        Stops::ItIsRetried => Err(Failure::retry_after(10 * SECOND)),
                        Stops::ItsDeadLetterIsNotConfirmed => Err(Failure::reject("no")),
                        Stops::AnEarlierOutcomeIsUnknown => Ok(()),
                    }
                }
            }
        };
        let mut running =
            start(Arc::clone(&store), handler, settings(&clock, &letters), config(Lanes::Partition));
        store.inner().stall(true);
        for (offset, id) in (0..).zip(["earlier", "head", "behind"]) {
            running.hand.push(delivery(offset, id));
        }
        journal.wait_count("run head", 1).await;
        assert_eq!(store.faults().calls(Method::ClaimMany), 1, "all in one run");
        assert_eq!(is_started(&record(&store, "behind").await), Some(false), "held, and not started");
        if stops == Stops::AnEarlierOutcomeIsUnknown {
            store.inner().spoil("earlier", Spoil::Unknown);
        } else {
            doors.open("head");
        }
        store.inner().stall(false);
        settle_down().await;
        let behind = record(&store, "behind").await;
        assert_eq!(behind.phase_name(), "released", "{stops:?}");
        assert_eq!((behind.counters.failures, behind.counters.interruptions), (0, 0), "{stops:?}");

        // Another has it without waiting: no time passes.
        let other = gated(&journal, &Doors::default());
        let mut other =
            start(Arc::clone(&store), other, settings(&clock, &letters), config(Lanes::Partition));
        let taken = other.hand.push(delivery_from(1, 0, "behind"));
        assert_eq!(within(taken.wait()).await, Fate::Settled, "{stops:?}");
        assert_eq!(other.worker.summary().ran_ok, 1);

        doors.open("head");
        assert_eq!(drive(&clock, running.hand.wait_all()).await, [Fate::Settled; 3], "{stops:?}");
        assert_eq!((journal.count("run behind"), running.worker.summary().duplicate), (1, 1), "{stops:?}");
    }
}

#[tokio::test]
async fn each_claim_is_marked_as_started_only_when_its_handler_starts() {
    let (clock, journal, doors) = (ManualClock::new(), Journal::default(), Doors::default());
    let store = store(&clock);
    let ids = ["a", "b", "c"];
    ids.iter().for_each(|id| doors.close(id));
    let mut running = start(
        store.clone(),
        gated(&journal, &doors),
        settings(&clock, &Letters::default()),
        config(Lanes::Partition),
    );
    for (offset, id) in (0..).zip(ids) {
        running.hand.push(delivery(offset, id));
    }
    for (turn, id) in ids.into_iter().enumerate() {
        journal.wait_count(&format!("run {id}"), 1).await;
        assert_eq!(is_started(&record(&store, id).await), Some(true), "{id} runs");
        // A crash now is charged to the one that runs, and to none that waits for its turn.
        for waiting in &ids[turn + 1..] {
            assert_eq!(is_started(&record(&store, waiting).await), Some(false), "{waiting} waits");
        }
        doors.open(id);
    }
    assert_eq!(drive(&clock, running.hand.wait_all()).await, [Fate::Settled; 3]);
    assert_eq!(store.faults().calls(Method::ClaimMany), 1, "all in one run");
}

/// Nothing of it runs yet, and copies elsewhere would wait until all that is before it has run.
#[tokio::test]
async fn claims_behind_a_slow_message_are_released_when_it_finishes() {
    let (clock, journal, doors) = (ManualClock::new(), Journal::default(), Doors::default());
    let store = Arc::new(store(&clock));
    let ids = ["first", "slow", "next", "fourth", "last"];
    ["slow", "next"].iter().for_each(|id| doors.close(id));
    let handler = gated(&journal, &doors);
    let settings = settings(&clock, &Letters::default());
    let mut running = start(Arc::clone(&store), handler, settings, config(Lanes::Partition));
    for (offset, id) in (0..).zip(ids) {
        running.hand.push(delivery(offset, id));
    }
    journal.wait_count("run slow", 1).await;
    assert_eq!(store.faults().calls(Method::ClaimMany), 1, "all in one run");
    pass(&clock, 2 * SECOND).await;
    doors.open("slow");
    journal.wait_count("run next", 1).await;
    assert_eq!(record(&store, "slow").await.phase_name(), "completed", "before the next one began");
    // As many as had their turn within the second are claimed again.
    assert_eq!(is_started(&record(&store, "fourth").await), Some(false), "held, and not started");
    let last = record(&store, "last").await;
    assert_eq!(last.phase_name(), "released");
    assert_eq!((last.counters.failures, last.counters.interruptions), (0, 0));

    // Its copy in another lane waits for nothing: no time passes.
    let copy = running.hand.push(delivery_from(1, 0, "last"));
    assert_eq!(within(copy.wait()).await, Fate::Settled);
    doors.open("next");
    assert_eq!(drive(&clock, running.hand.wait_all()).await, [Fate::Settled; 6]);
    for id in ids {
        assert_eq!(journal.count(&format!("run {id}")), 1, "{id}");
    }
}

/// Quick ones come in long runs again, and repeats count as quick.
#[tokio::test]
async fn claim_batches_grow_again_after_a_slow_message() {
    let (clock, journal, doors) = (ManualClock::new(), Journal::default(), Doors::default());
    let store = Arc::new(store(&clock));
    doors.close("slow");
    let handler = gated(&journal, &doors);
    let settings = settings(&clock, &Letters::default());
    let mut running = start(Arc::clone(&store), handler, settings, config(Lanes::Partition));
    running.hand.push(delivery(0, "slow"));
    journal.wait_count("run slow", 1).await;
    for offset in 1..=127 {
        running.hand.push(delivery(offset, "repeated"));
    }
    pass(&clock, 2 * SECOND).await;
    doors.open("slow");
    assert_eq!(within(running.hand.wait_all()).await, [Fate::Settled; 128]);
    // Of 1, 2, 4 and so on, but for the first repeats, which wait for the outcome.
    let claims = store.faults().calls(Method::ClaimMany);
    assert!((8..=12).contains(&claims), "{claims} calls");
}
