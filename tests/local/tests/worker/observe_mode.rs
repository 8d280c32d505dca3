//! Tests of the `Observe` and `Off` modes, in which every duplicate runs, even if the store is unavailable.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::common::fixture::{Fixture, counting_handler, stored_result};
use crate::common::*;
use bytes::Bytes;
use einmal::claim::{Claim, Failing, Phase, Transition};
use einmal::worker::Lanes;
use einmal::{
    Clock, Context, DedupStoreExt, Delivery, FailReason, Failure, IdSource, Identify, MissingIdPolicy, Mode,
    ModeSwitch, Observed, Position, SledConfig, SledStore,
};
use einmal_testkit::{Fault, ManualClock, Method, Settlement};

const LANES: [Lanes; 3] = [Lanes::Partition, Lanes::Key, Lanes::None];

#[tokio::test]
async fn observe_runs_every_duplicate_and_counts_the_decisions_of_enforce() {
    for lanes in LANES {
        let mut fixture = Fixture::new(lanes, Mode::Observe);
        for id in ["a", "b", "c", "a", "c", "a"] {
            fixture.push_and_settle(id).await;
        }
        assert_eq!(fixture.journal.lines(), ["a", "b", "c", "a", "c", "a"], "{lanes:?}");
        let summary = fixture.summary();
        let mut expected = Observed::default();
        (expected.would_run, expected.would_duplicate) = (3, 3);
        assert_eq!((summary.ran_ok, summary.duplicate, summary.observed), (6, 0, expected), "{lanes:?}");

        // After the switch to `Enforce`, the outcomes that `Observe` stored deduplicate messages.
        fixture.mode.set(Mode::Enforce);
        for id in ["a", "b", "c", "d"] {
            fixture.push_and_settle(id).await;
        }
        assert_eq!(fixture.journal.lines().len(), 7, "{lanes:?}");
        let summary = fixture.summary();
        assert_eq!((summary.ran_ok, summary.duplicate, summary.observed), (7, 3, expected), "{lanes:?}");
    }
}

#[tokio::test]
async fn observed_duplicate_does_not_overwrite_the_stored_outcome() {
    for lanes in LANES {
        let mut fixture = Fixture::new(lanes, Mode::Observe);
        fixture.push_and_settle("a").await;
        let calls = |fixture: &Fixture| fixture.store.faults().calls(Method::SettleMany);
        let (first, settles) = (fixture.record("a").await, calls(&fixture));
        assert_eq!(stored_result(&first), "run 1");
        fixture.push_and_settle("a").await;
        assert_eq!((fixture.journal.count("a"), fixture.record("a").await), (2, first), "{lanes:?}");
        assert_eq!(calls(&fixture), settles, "{lanes:?}");
    }
}

/// `Observe` suspends the guarantee that only one handler runs per key.
#[tokio::test]
async fn observe_runs_a_duplicate_concurrently_with_its_original() {
    for lanes in LANES {
        let mut fixture = Fixture::new(lanes, Mode::Observe);
        fixture.gates.close("a");
        let first = fixture.push_to(0, "a");
        fixture.journal.wait_count("a", 1).await;
        let duplicate = fixture.push_to(1, "a");
        fixture.journal.wait_count("a", 2).await;
        fixture.gates.open("a");
        assert_eq!(drive(&fixture.clock, first.wait()).await, Settlement::Settled);
        assert_eq!(drive(&fixture.clock, duplicate.wait()).await, Settlement::Settled);
        run_until_idle().await;
        let observed = fixture.observed();
        assert_eq!((observed.would_run, observed.would_in_progress), (1, 1), "{lanes:?}");
        assert_eq!(stored_result(&fixture.record("a").await), "run 1", "{lanes:?}");
    }
}

/// A handler waits for an earlier outcome only if that outcome has the same message ID. Without this wait, the
/// duplicate would be counted as in progress.
#[tokio::test]
async fn observed_lane_continues_while_outcomes_are_being_stored() {
    for lanes in [Lanes::Partition, Lanes::Key] {
        let mut fixture = Fixture::new(lanes, Mode::Observe);
        fixture.store.inner().stall(true);
        let mut push = |id: &str| {
            fixture.offset += 1;
            let message = delivery_from(0, fixture.offset, id).with_key(Some(Bytes::from("one lane")));
            fixture.running.source.push(message)
        };
        let handles = ["a", "b", "c"].map(&mut push);
        let again = push("b");
        for handle in &handles {
            assert_eq!(with_timeout(handle.wait()).await, Settlement::Settled, "{lanes:?}");
        }
        run_until_idle().await;
        assert_eq!((fixture.journal.lines().len(), again.fate()), (3, Settlement::Pending), "{lanes:?}");
        assert!(fixture.store.inner().outcomes().is_empty());
        fixture.store.inner().stall(false);
        assert_eq!(with_timeout(again.wait()).await, Settlement::Settled, "{lanes:?}");
        run_until_idle().await;
        assert_eq!(fixture.store.inner().outcomes(), ["a", "b", "c"], "{lanes:?}");
        let observed = fixture.observed();
        assert_eq!((observed.would_run, observed.would_duplicate, observed.would_in_progress), (3, 1, 0));
    }
}

#[tokio::test]
async fn observe_runs_and_settles_while_the_store_is_down() {
    for lanes in LANES {
        for fault in [Fault::ErrorBefore, Fault::ErrorAfter, Fault::HangBefore, Fault::ReplyLost] {
            let mut fixture = Fixture::new(lanes, Mode::Observe);
            fixture.store.faults().seeded(1, 1.0, &[fault]);
            let handles: Vec<_> =
                (0..60).map(|n| fixture.push_to(n % 3, &format!("id {}", n % 20))).collect();
            for handle in &handles {
                assert_eq!(
                    drive(&fixture.clock, handle.wait()).await,
                    Settlement::Settled,
                    "{lanes:?} {fault:?}"
                );
            }
            assert_eq!(fixture.journal.lines().len(), 60);
            let summary = fixture.summary();
            assert_eq!((summary.ran_ok, summary.observed.unknown), (60, 60), "{lanes:?} {fault:?}");
            assert!(fixture.running.worker.health().read().ready, "{lanes:?} {fault:?}");
            let waited = fixture.clock.monotonic();
            assert!(waited < 20 * SECOND, "waited {waited:?} for the store: {lanes:?} {fault:?}");

            // When the store is available again, the worker resumes using it.
            fixture.store.faults().clear();
            advance_time(&fixture.clock, LEASE + 10 * SECOND).await;
            fixture.push_and_settle("id 3").await;
            assert_eq!(fixture.observed().unknown, 60, "{lanes:?} {fault:?}");
            run_until_idle().await;
            assert_eq!(fixture.record("id 3").await.phase_name(), "completed", "{lanes:?} {fault:?}");
        }
    }
}

/// In `Enforce` mode the worker stops, because only a restart can reopen the store.
#[tokio::test]
async fn observe_continues_after_a_permanent_store_failure() {
    for lanes in LANES {
        let dir = tempfile::tempdir().unwrap();
        let store = SledStore::open(SledConfig::new(dir.path().join("store")).unwrap()).await.unwrap();
        let (clock, journal, mode) = (ManualClock::new(), Journal::default(), ModeSwitch::new(Mode::Observe));
        let handler = counting_handler(&journal, &Gates::default());
        let settings = settings(&clock, &MemoryDeadLetters::default()).mode(mode.clone());
        let mut running = start(store.clone(), handler, settings, config(lanes));
        store.close().await.unwrap();
        for offset in 0..3 {
            let handle = running.source.push(delivery(offset, "a"));
            assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled, "{lanes:?}");
            advance_time(&clock, 10 * SECOND).await;
        }
        assert_eq!((journal.count("a"), running.worker.summary().observed.unknown), (3, 3), "{lanes:?}");
        mode.set(Mode::Enforce);
        running.source.push(delivery(4, "a"));
        assert!(drive(&clock, running.ended()).await.is_err(), "{lanes:?}");
    }
}

#[tokio::test]
async fn observed_failure_backs_off_without_counting_attempts_or_dead_lettering() {
    for lanes in LANES {
        for (id, is_permanent) in [("fails", false), ("panics", false), ("rejects", true), ("parks", true)] {
            let mut fixture = Fixture::new(lanes, Mode::Observe);
            let handle = fixture.push(id);
            advance_time(&fixture.clock, 60 * SECOND).await;
            let runs = fixture.journal.count(id) as u64;
            // The handler runs more often than `Enforce` would allow, but at most about twice a second.
            assert!((20..=140).contains(&runs), "{runs} runs of {id}: {lanes:?}");
            assert_eq!(handle.fate(), Settlement::Pending, "{id}: {lanes:?}");
            let observed = fixture.observed();
            let (fails, permanent) = if is_permanent { (0, runs) } else { (runs, 0) };
            assert_eq!((observed.would_fail, observed.would_give_up), (fails, permanent), "{id}: {lanes:?}");
            assert_eq!(observed.would_run, 1, "a delivery is counted once: {id}, {lanes:?}");
            let record = fixture.record(id).await;
            assert_eq!((record.phase_name(), record.counters.failures), ("released", 0), "{id}: {lanes:?}");
            assert_eq!(
                (fixture.dead_letters.attempts(), fixture.running.worker.health().read().ready),
                (0, true)
            );

            // The observed failures were not counted, so all five attempts remain.
            fixture.mode.set(Mode::Enforce);
            assert_eq!(drive(&fixture.clock, handle.wait()).await, Settlement::Settled, "{id}: {lanes:?}");
            let runs_in_enforce = if is_permanent { 1 } else { 5 };
            assert_eq!(fixture.journal.count(id) as u64, runs + runs_in_enforce, "{id}: {lanes:?}");
            assert_eq!((fixture.dead_letters.published().len(), fixture.summary().in_flight), (1, 0));
        }
    }
}

#[tokio::test]
async fn observe_respects_retry_after() {
    for lanes in LANES {
        let mut fixture = Fixture::new(lanes, Mode::Observe);
        fixture.push("waits");
        fixture.journal.wait_count("waits", 1).await;
        advance_time(&fixture.clock, 29 * SECOND).await;
        assert_eq!(fixture.journal.count("waits"), 1, "{lanes:?}");
        advance_time(&fixture.clock, 2 * SECOND).await;
        assert_eq!(fixture.journal.count("waits"), 2, "{lanes:?}");
    }
}

#[tokio::test]
async fn message_ignored_in_observe_mode_is_settled_and_its_claim_released() {
    for lanes in LANES {
        let mut fixture = Fixture::new(lanes, Mode::Observe);
        fixture.push_and_settle("ignores").await;
        run_until_idle().await;
        assert_eq!(fixture.record("ignores").await.phase_name(), "released");
        assert_eq!((fixture.summary().ignored, fixture.summary().observed.would_run), (1, 1), "{lanes:?}");
    }
}

#[tokio::test]
async fn observe_runs_the_handler_for_every_claim_response() {
    for lanes in LANES {
        let mut fixture = Fixture::new(lanes, Mode::Observe);
        let settle = |claim: Claim, transition: Transition| {
            let store = fixture.store.clone();
            async move { store.inner().settle(&claim, transition).await.unwrap() }
        };
        let fail_permanently = || Transition::Fail(Failing::ForGood(FailReason::Rejected("no".into())));
        let release = || Transition::Release { delay: Duration::ZERO };
        // A key that is waiting for its backoff.
        let claim = fixture.claim("not yet").await;
        settle(claim, Transition::Release { delay: 200 * SECOND }).await;
        // A key with a pending dead letter, and a key that is already dead-lettered.
        let claim = fixture.claim("pending").await;
        settle(claim.clone(), fail_permanently()).await;
        settle(claim, release()).await;
        let claim = fixture.claim("failed").await;
        settle(claim.clone(), fail_permanently()).await;
        settle(claim, Transition::DeadLettered).await;
        // A key that another process has claimed.
        fixture.claim("held").await;
        // A completed key, which arrives again below with different content.
        fixture.push_and_settle("a").await;
        let mut before = Vec::new();
        for id in ["not yet", "failed", "held", "a"] {
            before.push((id, fixture.record(id).await));
        }

        for id in ["not yet", "pending", "failed", "held"] {
            fixture.push_and_settle(id).await;
        }
        let other = delivery(50, "other content").with_headers(vec![header("message-id", "a")]);
        let handle = fixture.running.source.push(other);
        assert_eq!(drive(&fixture.clock, handle.wait()).await, Settlement::Settled, "{lanes:?}");
        assert_eq!(fixture.journal.lines(), ["a", "not yet", "pending", "failed", "held", "a"], "{lanes:?}");

        let observed = fixture.observed();
        let counts = (observed.would_run, observed.would_duplicate, observed.would_conflict);
        assert_eq!(counts, (1, 1, 1), "{lanes:?}");
        let counts = (observed.would_not_yet, observed.would_dead_letter, observed.would_in_progress);
        assert_eq!(counts, (1, 1, 1), "{lanes:?}");
        assert_eq!(fixture.dead_letters.attempts(), 0);
        for (id, before) in before {
            assert_eq!(fixture.record(id).await, before, "{id}: {lanes:?}");
        }
        let pending = fixture.record("pending").await;
        assert!(
            matches!(pending.phase, Phase::Owed(_)),
            "the dead letter must stay pending and unclaimed: {pending:?}"
        );
    }
}

#[tokio::test]
async fn observe_runs_each_message_without_an_id_under_its_own_downstream_key() {
    for lanes in LANES {
        for policy in [MissingIdPolicy::DeadLetter, MissingIdPolicy::Fail] {
            let (clock, dead_letters) = (ManualClock::new(), MemoryDeadLetters::default());
            let store = store(&clock);
            let keys = Arc::new(Mutex::new(Vec::new()));
            let recorded = Arc::clone(&keys);
            let handler = move |context: Context| {
                let key = context.downstream_key("call", 64).unwrap();
                let (attempt, fence) = (context.attempt(), context.fence().get());
                assert_eq!((attempt, fence, context.interrupted()), (1, 0, false));
                let mut recorded = recorded.lock().unwrap();
                recorded.push(key);
                let first = recorded.len() == 1;
                async move { if first { Err(Failure::retry("once")) } else { Ok(()) } }
            };
            let identify = Identify::new([IdSource::header("message-id")]).or(policy);
            let settings = settings(&clock, &dead_letters).identify(identify).mode(Mode::Observe);
            let mut running = start(store.clone(), handler, settings, config(lanes));
            for offset in 0..2 {
                let message = Delivery::new(Position::in_log("topic", 0, offset), Some(Bytes::from("same")));
                let handle = running.source.push(message);
                assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled, "{lanes:?}");
            }
            let keys = keys.lock().unwrap().clone();
            assert_eq!(keys[0], keys[1], "the key must be the same on every attempt");
            assert_ne!(keys[0], keys[2], "another message must have another key");
            let summary = running.worker.summary();
            assert_counters_add_up(summary);
            assert_eq!(
                (summary.passed, summary.observed.would_reject, dead_letters.attempts()),
                (2, 2, 0),
                "{lanes:?}"
            );
            assert_eq!(store.faults().calls(Method::ClaimMany), 0);
        }
    }
}

#[tokio::test]
async fn lost_lease_does_not_cancel_an_observed_handler() {
    for lanes in LANES {
        let mut fixture = Fixture::new(lanes, Mode::Observe);
        fixture.gates.close("a");
        let handle = fixture.push("a");
        fixture.journal.wait_count("a", 1).await;
        fixture.store.faults().down(true);
        advance_time(&fixture.clock, 2 * LEASE).await;
        // The lease has expired, and another process claims the key.
        fixture.store.faults().down(false);
        fixture.claim("a").await;
        fixture.gates.open("a");
        assert_eq!(drive(&fixture.clock, handle.wait()).await, Settlement::Settled, "{lanes:?}");
        run_until_idle().await;
        let (summary, record) = (fixture.summary(), fixture.record("a").await);
        assert_eq!((fixture.journal.count("a"), summary.ran_ok, summary.observed.not_stored), (1, 1, 1));
        assert_eq!(record.phase_name(), "in_progress", "the other process keeps its claim");
        assert_eq!(record.counters.interruptions, 0, "the lost lease must not count: {lanes:?}");
    }
}

#[tokio::test]
async fn off_mode_never_calls_the_store() {
    for lanes in LANES {
        let mut fixture = Fixture::new(lanes, Mode::Off);
        for id in ["a", "b", "a", "ignores"] {
            fixture.push_and_settle(id).await;
        }
        let message = Delivery::new(Position::in_log("topic", 0, 70), Some(Bytes::from("no id")));
        let without_id = fixture.running.source.push(message);
        assert_eq!(drive(&fixture.clock, without_id.wait()).await, Settlement::Settled);
        let failing = fixture.push("rejects");
        advance_time(&fixture.clock, 10 * SECOND).await;
        assert_eq!((fixture.journal.count("a"), failing.fate()), (2, Settlement::Pending), "{lanes:?}");
        let summary = fixture.summary();
        assert_eq!((summary.passed, summary.observed), (5, Observed::default()), "{lanes:?}");
        let methods =
            [Method::ClaimMany, Method::SettleMany, Method::Get, Method::PurgeExpired, Method::Stats];
        assert_eq!(methods.map(|method| fixture.store.faults().calls(method)), [0; 5], "{lanes:?}");
        assert_eq!(fixture.dead_letters.attempts(), 0);
    }
}

#[tokio::test]
async fn observed_lane_does_not_wait_for_the_outcome_of_a_slow_handler() {
    let mut fixture = Fixture::new(Lanes::Partition, Mode::Observe);
    fixture.store.inner().stall(true);
    fixture.gates.close("slow");
    let [_, next] = ["slow", "next"].map(|id| fixture.push(id));
    advance_time(&fixture.clock, 2 * SECOND).await;
    fixture.gates.open("slow");
    run_until_idle().await;
    assert_eq!(next.fate(), Settlement::Settled);
}
