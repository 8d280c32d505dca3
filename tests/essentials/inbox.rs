//! Tests that a transactional handler's writes and its outcome are committed together or not at all.

use std::sync::Arc;
use std::time::Duration;

use crate::common::inbox::{CommitFault, MemoryInbox, RowWriter};
use crate::common::*;
use einmal::__private::Effect;
use einmal::claim::{Claim, ClaimAnswer, ClaimRequest, Record, Refusal, SettleAnswer};
use einmal::worker::{Lanes, Worker};
use einmal::{Answer, DedupStore, DedupStoreExt, Idempotent, Mode, Reply, RunError};
use einmal::{StoreErrorKind, TransactionalStore, TxAnswer};
use einmal_testkit::{Fault, ManualClock, Method, Settlement};
use futures_util::FutureExt;

struct Fixture {
    clock: ManualClock,
    inbox: MemoryInbox,
    journal: Journal,
    gates: Gates,
}

impl Fixture {
    fn new() -> Self {
        let clock = ManualClock::new();
        let inbox = MemoryInbox::new(&clock);
        Self { clock, inbox, journal: Journal::default(), gates: Gates::default() }
    }

    fn start(&self, lanes: Lanes) -> RunningWorker {
        self.start_with(lanes, &self.clock)
    }

    fn start_with(&self, lanes: Lanes, clock: &ManualClock) -> RunningWorker {
        self.start_in(Mode::Enforce, lanes, clock)
    }

    fn start_in(&self, mode: Mode, lanes: Lanes, clock: &ManualClock) -> RunningWorker {
        let handler = RowWriter { journal: self.journal.clone(), gates: self.gates.clone() };
        let settings = settings(clock, &MemoryDeadLetters::default()).mode(mode);
        let idempotent = Idempotent::in_tx(self.inbox.clone(), handler, settings).unwrap();
        run(Worker::new(&idempotent, config(lanes)).unwrap())
    }

    /// Claims `id` directly in the store, as another process would.
    async fn claim(&self, id: &str) -> Claim {
        let request = ClaimRequest {
            key: key(id),
            token: einmal::claim::Token::random(),
            fingerprint: None,
            rules: policy().build().unwrap().rules(),
            started: true,
            group: None,
        };
        let ClaimAnswer::Acquired(claim) = self.inbox.dedup.claim(request).await.unwrap() else { panic!() };
        claim
    }

    async fn record(&self, id: &str) -> Record {
        self.inbox.dedup.inner().get(&key(id)).await.unwrap().unwrap()
    }

    async fn assert_no_attempt_counted(&self, id: &str) {
        let counters = self.record(id).await.counters;
        assert_eq!((counters.failures, counters.interruptions), (0, 0), "{id}");
    }
}

const LANES: [Lanes; 2] = [Lanes::Partition, Lanes::None];

#[tokio::test]
async fn transaction_conflict_reruns_the_handler_without_counting_an_attempt() {
    for lanes in LANES {
        let fixture = Fixture::new();
        fixture.inbox.fail_commits(&[CommitFault::Conflict; 12]);
        let mut running = fixture.start(lanes);
        let handle = running.source.push(delivery(0, "a"));
        assert_eq!(drive(&fixture.clock, handle.wait()).await, Settlement::Settled);
        assert_eq!((fixture.journal.count("run a"), fixture.inbox.rows()["a"]), (13, 1), "{lanes:?}");
        fixture.assert_no_attempt_counted("a").await;
        assert_eq!(running.worker.summary().ran_ok, 1);
    }
}

#[tokio::test]
async fn failed_commit_is_resolved_by_reading_the_record() {
    for lanes in LANES {
        for (fault, runs) in [
            (CommitFault::ErrorAfter, 1),
            (CommitFault::ErrorBefore, 2),
            (CommitFault::HangAfter, 1),
            (CommitFault::HangBefore, 2),
        ] {
            for read_fails in [false, true] {
                let case = format!("{lanes:?}, {fault:?}, the read fails: {read_fails}");
                let fixture = Fixture::new();
                fixture.inbox.fail_commits(&[fault]);
                if read_fails {
                    fixture.inbox.dedup.faults().at(Method::Get, 1, Fault::ErrorBefore);
                }
                let mut running = fixture.start(lanes);
                running.source.push(delivery(0, "a"));
                running.source.push(delivery(1, "b"));
                assert_eq!(
                    drive(&fixture.clock, running.source.wait_all()).await,
                    [Settlement::Settled; 2],
                    "{case}"
                );
                let rows: Vec<_> = fixture.inbox.rows().into_iter().collect();
                assert_eq!(rows, [("a".to_owned(), 1), ("b".to_owned(), 1)], "{case}");
                assert_eq!(fixture.journal.lines().len(), runs + 1, "{case}");
                for id in ["a", "b"] {
                    fixture.assert_no_attempt_counted(id).await;
                    assert_eq!(fixture.record(id).await.phase_name(), "completed");
                }
                assert_counters_add_up(running.worker.summary());
            }
        }
    }
}

#[tokio::test]
async fn failed_commit_is_not_confirmed_by_the_outcome_of_another_claim() {
    for lanes in LANES {
        let fixture = Fixture::new();
        // The first worker's clock does not advance, so it does not notice that its lease expires.
        let blocked = ManualClock::new();
        fixture.gates.close("a");
        let mut first = fixture.start_with(lanes, &blocked);
        let stale = first.source.push(delivery(0, "a"));
        fixture.journal.wait_len(1).await;
        fixture.clock.advance(LEASE);
        let other = fixture.claim("a").await;
        let response = fixture.inbox.commit(vec!["a".into()], &other, None).await.unwrap();
        assert!(matches!(response, TxAnswer::Settled(SettleAnswer::Applied(_))));

        // After its failed commit, the first worker reads a record that another claim has completed.
        fixture.inbox.fail_commits(&[CommitFault::ErrorBefore]);
        fixture.gates.open("a");
        yield_until(|| fixture.inbox.dedup.faults().calls(Method::Get) > 0).await;
        run_until_idle().await;
        assert_eq!(stale.fate(), Settlement::Pending, "{lanes:?}");
        assert_eq!(drive(&blocked, stale.wait()).await, Settlement::Settled);
        let summary = first.worker.summary();
        assert_eq!((summary.ran_ok, summary.duplicate), (0, 1), "{lanes:?}");
        assert_eq!((fixture.inbox.rows()["a"], fixture.journal.count("run a")), (1, 1), "{lanes:?}");
    }
}

#[tokio::test]
async fn refused_commit_writes_no_row_and_settles_nothing() {
    for lanes in LANES {
        let fixture = Fixture::new();
        // The first worker's clock does not advance, so it does not notice that its lease expires.
        let blocked = ManualClock::new();
        fixture.gates.close("a");
        let mut first = fixture.start_with(lanes, &blocked);
        let stale = first.source.push(delivery(0, "a"));
        fixture.journal.wait_len(1).await;
        fixture.clock.advance(LEASE);
        let other = fixture.claim("a").await;
        fixture.gates.open("a");
        run_until_idle().await;
        assert_eq!((stale.fate(), fixture.inbox.rows().len()), (Settlement::Pending, 0), "{lanes:?}");
        let response = fixture.inbox.commit(vec!["a".into()], &other, None).await.unwrap();
        assert!(matches!(response, TxAnswer::Settled(SettleAnswer::Applied(_))));
        assert_eq!(drive(&blocked, stale.wait()).await, Settlement::Settled);
        assert_eq!(fixture.inbox.rows()["a"], 1);
        let summary = first.worker.summary();
        assert_eq!((summary.ran_ok, summary.duplicate), (0, 1));
        let late = fixture.inbox.dedup.release(&other, Duration::ZERO).await.unwrap();
        assert_eq!(late, SettleAnswer::Refused(Refusal::AlreadyEnded));
    }
}

#[tokio::test]
async fn writes_of_a_failed_handler_are_rolled_back() {
    for lanes in LANES {
        let fixture = Fixture::new();
        let mut running = fixture.start(lanes);
        running.source.push(delivery(0, "retry"));
        running.source.push(delivery(1, "panic"));
        assert_eq!(drive(&fixture.clock, running.source.wait_all()).await, [Settlement::Settled; 2]);
        for id in ["retry", "panic"] {
            assert_eq!((fixture.inbox.rows()[id], fixture.journal.count(&format!("run {id}"))), (1, 2));
            assert_eq!(fixture.record(id).await.counters.failures, 1);
        }
    }
}

#[tokio::test]
async fn failure_to_begin_a_transaction_counts_no_attempt() {
    for lanes in LANES {
        let fixture = Fixture::new();
        let kinds = [StoreErrorKind::Unavailable, StoreErrorKind::Full];
        fixture.inbox.begin_errors.lock().unwrap().extend(kinds.into_iter().cycle().take(12));
        let mut running = fixture.start(lanes);
        let handle = running.source.push(delivery(0, "a"));
        assert_eq!(drive(&fixture.clock, handle.wait()).await, Settlement::Settled);
        assert_eq!((fixture.inbox.rows()["a"], fixture.journal.count("run a")), (1, 1));
        fixture.assert_no_attempt_counted("a").await;
    }
}

#[tokio::test]
async fn next_handler_in_a_lane_waits_for_the_previous_commit() {
    let fixture = Fixture::new();
    fixture.inbox.fail_commits(&[CommitFault::HangAfter]);
    let mut running = fixture.start(Lanes::Partition);
    running.source.push(delivery(0, "a"));
    running.source.push(delivery(1, "b"));
    fixture.journal.wait_len(1).await;
    run_until_idle().await;
    assert_eq!(fixture.journal.lines(), ["run a"], "no pipelining");
    assert_eq!(drive(&fixture.clock, running.source.wait_all()).await, [Settlement::Settled; 2]);
    assert_eq!(fixture.journal.lines(), ["run a", "run b"]);
}

#[tokio::test]
async fn observe_mode_commits_every_duplicate_but_stores_only_the_first_outcome() {
    for lanes in LANES {
        let fixture = Fixture::new();
        let mut running = fixture.start_in(Mode::Observe, lanes, &fixture.clock);
        for offset in 0..3 {
            if offset == 2 {
                fixture.inbox.fail_commits(&[CommitFault::Conflict, CommitFault::Conflict]);
            }
            let handle = running.source.push(delivery(offset, "a"));
            assert_eq!(drive(&fixture.clock, handle.wait()).await, Settlement::Settled, "{lanes:?}");
        }
        assert_eq!((fixture.inbox.rows()["a"], fixture.journal.count("run a")), (3, 5), "{lanes:?}");
        assert_eq!(fixture.record("a").await.phase_name(), "completed");
        let summary = running.worker.summary();
        assert_counters_add_up(summary);
        assert_eq!((summary.ran_ok, summary.observed.would_run, summary.observed.would_duplicate), (3, 1, 2));

        // The handler's writes are committed even while the deduplication records are unavailable.
        fixture.inbox.dedup.faults().down(true);
        let handle = running.source.push(delivery(3, "b"));
        assert_eq!(drive(&fixture.clock, handle.wait()).await, Settlement::Settled, "{lanes:?}");
        assert_eq!((fixture.inbox.rows()["b"], fixture.journal.count("run b")), (1, 1), "{lanes:?}");
    }
}

#[tokio::test]
async fn observe_mode_commits_the_writes_even_after_losing_the_claim() {
    for lanes in LANES {
        for blocked in [false, true] {
            let fixture = Fixture::new();
            // A blocked worker's clock does not advance, so it does not notice that its lease expires.
            let clock = if blocked { ManualClock::new() } else { fixture.clock.clone() };
            fixture.gates.close("a");
            let mut running = fixture.start_in(Mode::Observe, lanes, &clock);
            let handle = running.source.push(delivery(0, "a"));
            fixture.journal.wait_len(1).await;
            fixture.inbox.dedup.faults().down(true);
            advance_time(&fixture.clock, LEASE).await;
            fixture.inbox.dedup.faults().down(false);
            let other = fixture.claim("a").await;
            fixture.gates.open("a");
            assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled, "{lanes:?} {blocked}");
            let runs = if blocked { 2 } else { 1 };
            assert_eq!((fixture.inbox.rows()["a"], fixture.journal.count("run a")), (1, runs), "{lanes:?}");
            assert_eq!(fixture.record("a").await.fence, other.fence, "the other process keeps its claim");
        }
    }
}

#[tokio::test]
async fn failed_transaction_is_retried_in_observe_and_off_modes() {
    for lanes in LANES {
        for (mode, fault) in [
            (Mode::Observe, CommitFault::ErrorBefore),
            (Mode::Observe, CommitFault::HangBefore),
            (Mode::Off, CommitFault::ErrorBefore),
            (Mode::Off, CommitFault::HangBefore),
        ] {
            let fixture = Fixture::new();
            fixture.inbox.fail_commits(&[fault]);
            fixture.inbox.begin_errors.lock().unwrap().push_back(StoreErrorKind::Poisoned);
            let mut running = fixture.start_in(mode, lanes, &fixture.clock);
            let handle = running.source.push(delivery(0, "a"));
            assert_eq!(
                drive(&fixture.clock, handle.wait()).await,
                Settlement::Settled,
                "{lanes:?} {mode} {fault:?}"
            );
            assert_eq!(
                (fixture.inbox.rows()["a"], fixture.journal.count("run a")),
                (1, 2),
                "{lanes:?} {mode}"
            );
            let passed = u64::from(mode == Mode::Off);
            assert_eq!(running.worker.summary().passed, passed);
            assert_eq!(fixture.inbox.dedup.faults().calls(Method::ClaimMany) == 0, mode == Mode::Off);
        }
    }
}

/// After a failed commit, the key is released, and the caller decides whether to retry.
#[tokio::test]
async fn run_claimed_commits_writes_and_result_atomically() {
    for mode in [Mode::Enforce, Mode::Observe] {
        for (fault, expected, rows) in [
            (None, "ran", 1),
            (Some(CommitFault::ErrorAfter), "ran", 1),
            // In `Observe` mode, the call outlives its lease and then finds its stored outcome.
            (Some(CommitFault::HangAfter), if mode == Mode::Observe { "ran" } else { "not committed" }, 1),
            (Some(CommitFault::ErrorBefore), "not committed", 0),
            (Some(CommitFault::HangBefore), "not committed", 0),
            (Some(CommitFault::Conflict), "outrun", 0),
        ] {
            let fixture = Fixture::new();
            fixture.inbox.fail_commits(fault.as_slice());
            let settings = settings(&fixture.clock, &MemoryDeadLetters::default()).mode(mode);
            let idempotent = Idempotent::without_handler(fixture.inbox.clone(), settings).unwrap();
            let run = async || {
                let work = async |claim: Claim| {
                    let mut tx = fixture.inbox.begin(&claim).await.unwrap();
                    tx.push("a".to_owned());
                    Ok::<_, ()>(Effect::in_tx(Reply::bytes("done"), Arc::new(fixture.inbox.clone()), tx))
                };
                match drive(
                    &fixture.clock,
                    idempotent.run_claimed_with_steps(&key("a"), None, |claim, _| work(claim)),
                )
                .await
                {
                    Ok(Answer::Ran(_)) => "ran",
                    Ok(Answer::Replayed(_)) => "replayed",
                    Err(RunError::Outrun) => "outrun",
                    Err(RunError::NotCommitted(_)) => "not committed",
                    other => panic!("{other:?}"),
                }
            };
            let case = format!("{mode:?}, {fault:?}");
            assert_eq!((run().await, fixture.inbox.rows().len()), (expected, rows), "{case}");
            if mode == Mode::Enforce {
                assert_eq!(run().await, if rows == 0 { "ran" } else { "replayed" }, "{case}");
                assert_eq!((run().await, fixture.inbox.rows()["a"]), ("replayed", 1), "{case}");
            }
        }
    }
}

/// Covers transactions of one message and transactions that several messages share. Once the transaction has begun,
/// the handler gets exactly `time_limit`.
#[tokio::test]
async fn waiting_for_a_transaction_does_not_count_against_time_limit() {
    for shared_tx in [1, 2] {
        let Fixture { clock, inbox, journal, gates } = Fixture::new();
        inbox.gates.close("begin");
        gates.close("a");
        let policy = policy().time_limit(4 * SECOND).shared_tx(shared_tx).build().unwrap();
        let settings = settings(&clock, &MemoryDeadLetters::default()).policy(policy);
        let idempotent =
            Idempotent::in_tx(inbox.clone(), RowWriter { journal: journal.clone(), gates }, settings);
        let mut running = run(Worker::new(&idempotent.unwrap(), config(Lanes::Partition)).unwrap());
        let _handles = [(0, "a"), (1, "b")].map(|(offset, id)| running.source.push(delivery(offset, id)));
        advance_time(&clock, 7 * SECOND).await;
        inbox.gates.open("begin");
        advance_time(&clock, 3 * SECOND).await;
        assert_eq!((inbox.time_limits.lines(), journal.count("run a")), (vec!["4s".to_owned()], 1));
        advance_time(&clock, 2 * SECOND).await;
        assert_eq!(journal.count("run a"), 2);
    }
}

#[tokio::test]
async fn hanging_transaction_start_is_retried_without_counting_an_attempt() {
    let fixture = Fixture::new();
    fixture.inbox.gates.close("begin");
    let mut running = fixture.start(Lanes::None);
    let handle = running.source.push(delivery(0, "a"));
    drive(&fixture.clock, fixture.inbox.time_limits.wait_len(2)).await;
    fixture.inbox.gates.open("begin");
    assert_eq!(drive(&fixture.clock, handle.wait()).await, Settlement::Settled);
    fixture.assert_no_attempt_counted("a").await;
}

#[tokio::test]
async fn short_outage_neither_waits_for_the_lease_nor_counts_an_attempt() {
    for lanes in LANES {
        let fixture = Fixture::new();
        fixture.gates.close("a");
        let mut running = fixture.start(lanes);
        let handle = running.source.push(delivery(0, "a"));
        fixture.journal.wait_len(1).await;
        fixture.inbox.fail_commits(&[CommitFault::ErrorBefore]);
        fixture.inbox.dedup.faults().settles_down(true);
        fixture.gates.open("a");
        advance_time(&fixture.clock, 8 * SECOND).await;
        fixture.inbox.dedup.faults().settles_down(false);
        advance_time(&fixture.clock, 3 * SECOND).await;
        assert_eq!(handle.wait().now_or_never(), Some(Settlement::Settled), "{lanes:?}");
        fixture.assert_no_attempt_counted("a").await;
    }
}
