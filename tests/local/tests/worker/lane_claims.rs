//! Tests of the claims that an ordered lane acquires ahead of time, in one batch.
//!
//! The head of a lane is its first unfinished message. The messages behind it are claimed but not started, and their
//! claims are released if the head is delayed.

use std::sync::Arc;

use crate::common::recording_store::WriteFault;
use crate::common::*;
use einmal::claim::{Phase, Record};
use einmal::worker::Lanes;
use einmal::{Context, DedupStore, Failure};
use einmal_testkit::{ManualClock, Method, Settlement};

async fn record(store: &TestStore, id: &str) -> Record {
    store.inner().get(&key(id)).await.unwrap().unwrap()
}

/// Returns whether the claim is marked as started, or `None` if the key is not claimed.
fn is_started(record: &Record) -> Option<bool> {
    if let Phase::InProgress { started, .. } = record.phase { Some(started) } else { None }
}

/// What delays the head of the lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Blocker {
    Retry,
    UnconfirmedDeadLetter,
    UnknownEarlierOutcome,
}

#[tokio::test]
async fn claims_behind_a_blocked_lane_head_are_released_immediately() {
    for blocker in [Blocker::Retry, Blocker::UnconfirmedDeadLetter, Blocker::UnknownEarlierOutcome] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let (store, dead_letters) = (Arc::new(store(&clock)), MemoryDeadLetters::default());
        dead_letters.fail_next(1);
        gates.close("head");
        let handler = {
            let (journal, gates) = (journal.clone(), gates.clone());
            move |context: Context| {
                let (journal, gates) = (journal.clone(), gates.clone());
                async move {
                    let id = context.key().id().as_str().to_owned();
                    journal.append(format!("run {id}"));
                    gates.wait(&id).await;
                    match blocker {
                        _ if id != "head" || journal.count("run head") > 1 => Ok(()),
                        Blocker::Retry => Err(Failure::retry_after(10 * SECOND)),
                        Blocker::UnconfirmedDeadLetter => Err(Failure::reject("no")),
                        Blocker::UnknownEarlierOutcome => Ok(()),
                    }
                }
            }
        };
        let mut running =
            start(Arc::clone(&store), handler, settings(&clock, &dead_letters), config(Lanes::Partition));
        store.inner().stall(true);
        for (offset, id) in (0..).zip(["earlier", "head", "behind"]) {
            running.source.push(delivery(offset, id));
        }
        journal.wait_count("run head", 1).await;
        assert_eq!(store.faults().calls(Method::ClaimMany), 1, "all messages are claimed in one call");
        assert_eq!(is_started(&record(&store, "behind").await), Some(false), "claimed but not started");
        if blocker == Blocker::UnknownEarlierOutcome {
            store.inner().fail_next_write("earlier", WriteFault::Unknown);
        } else {
            gates.open("head");
        }
        store.inner().stall(false);
        run_until_idle().await;
        let behind = record(&store, "behind").await;
        assert_eq!(behind.phase_name(), "released", "{blocker:?}");
        assert_eq!((behind.counters.failures, behind.counters.interruptions), (0, 0), "{blocker:?}");

        // Another worker can claim the key without any time passing.
        let other = gated_handler(&journal, &Gates::default());
        let mut other =
            start(Arc::clone(&store), other, settings(&clock, &dead_letters), config(Lanes::Partition));
        let taken = other.source.push(delivery_from(1, 0, "behind"));
        assert_eq!(with_timeout(taken.wait()).await, Settlement::Settled, "{blocker:?}");
        assert_eq!(other.worker.summary().ran_ok, 1);

        gates.open("head");
        assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 3], "{blocker:?}");
        assert_eq!((journal.count("run behind"), running.worker.summary().duplicate), (1, 1), "{blocker:?}");
    }
}

#[tokio::test]
async fn each_claim_is_marked_as_started_only_when_its_handler_starts() {
    let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
    let store = store(&clock);
    let ids = ["a", "b", "c"];
    ids.iter().for_each(|id| gates.close(id));
    let mut running = start(
        store.clone(),
        gated_handler(&journal, &gates),
        settings(&clock, &MemoryDeadLetters::default()),
        config(Lanes::Partition),
    );
    for (offset, id) in (0..).zip(ids) {
        running.source.push(delivery(offset, id));
    }
    for (turn, id) in ids.into_iter().enumerate() {
        journal.wait_count(&format!("run {id}"), 1).await;
        assert_eq!(is_started(&record(&store, id).await), Some(true), "{id} runs");
        // A crash at this point counts only against the running message, and not against the waiting messages.
        for waiting in &ids[turn + 1..] {
            assert_eq!(is_started(&record(&store, waiting).await), Some(false), "{waiting} waits");
        }
        gates.open(id);
    }
    assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 3]);
    assert_eq!(store.faults().calls(Method::ClaimMany), 1, "all messages are claimed in one call");
}

/// If the claims were held, duplicates in other lanes would have to wait until all earlier messages of this lane have
/// run.
#[tokio::test]
async fn claims_behind_a_slow_message_are_released_when_it_finishes() {
    let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
    let store = Arc::new(store(&clock));
    let ids = ["first", "slow", "next", "fourth", "last"];
    ["slow", "next"].iter().for_each(|id| gates.close(id));
    let handler = gated_handler(&journal, &gates);
    let settings = settings(&clock, &MemoryDeadLetters::default());
    let mut running = start(Arc::clone(&store), handler, settings, config(Lanes::Partition));
    for (offset, id) in (0..).zip(ids) {
        running.source.push(delivery(offset, id));
    }
    journal.wait_count("run slow", 1).await;
    assert_eq!(store.faults().calls(Method::ClaimMany), 1, "all messages are claimed in one call");
    advance_time(&clock, 2 * SECOND).await;
    gates.open("slow");
    journal.wait_count("run next", 1).await;
    assert_eq!(
        record(&store, "slow").await.phase_name(),
        "completed",
        "stored before the next handler starts"
    );
    // The next batch claims only as many messages as ran within one second.
    assert_eq!(is_started(&record(&store, "fourth").await), Some(false), "claimed but not started");
    let last = record(&store, "last").await;
    assert_eq!(last.phase_name(), "released");
    assert_eq!((last.counters.failures, last.counters.interruptions), (0, 0));

    // A duplicate in another lane settles without any time passing.
    let duplicate = running.source.push(delivery_from(1, 0, "last"));
    assert_eq!(with_timeout(duplicate.wait()).await, Settlement::Settled);
    gates.open("next");
    assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 6]);
    for id in ids {
        assert_eq!(journal.count(&format!("run {id}")), 1, "{id}");
    }
}

/// Fast messages let the batch size grow, and duplicates count as fast.
#[tokio::test]
async fn claim_batches_grow_again_after_a_slow_message() {
    let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
    let store = Arc::new(store(&clock));
    gates.close("slow");
    let handler = gated_handler(&journal, &gates);
    let settings = settings(&clock, &MemoryDeadLetters::default());
    let mut running = start(Arc::clone(&store), handler, settings, config(Lanes::Partition));
    running.source.push(delivery(0, "slow"));
    journal.wait_count("run slow", 1).await;
    for offset in 1..=127 {
        running.source.push(delivery(offset, "repeated"));
    }
    advance_time(&clock, 2 * SECOND).await;
    gates.open("slow");
    assert_eq!(with_timeout(running.source.wait_all()).await, [Settlement::Settled; 128]);
    // The batch sizes are 1, 2, 4 and so on, except for the first duplicates, which wait for the outcome.
    let claims = store.faults().calls(Method::ClaimMany);
    assert!((8..=12).contains(&claims), "{claims} calls");
}
