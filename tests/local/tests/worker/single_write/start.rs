//! Tests that flow control applies when a handler really starts, and how consumers share a connection pool.

use std::sync::atomic::Ordering;
use std::time::Duration;

use einmal::__private::{IssueKind, Overrides};
use einmal::worker::{CircuitBreaker, Lanes, PauseSwitch, RateLimit, WorkerBuilder};
use einmal::{Clock, DedupStore, Idempotent, InboxMode, OnExpired, Policy};
use einmal_test_support::database::Client;
use einmal_test_support::logs::Logs;
use tokio_util::sync::CancellationToken;

use super::fixture::{Probe, Server, Style, variants};
use crate::common::controlled::*;
use crate::common::late_tx::LateTx;
use crate::common::*;

struct Pool {
    rig: Rig,
    store: Client,
    probe: Probe,
    pause: PauseSwitch,
}

impl Pool {
    fn new(size: usize) -> Self {
        let (server, mut rig) = (Server::new(InboxMode::SingleWrite), Rig::default());
        rig.clock = server.clock.clone();
        let (store, probe) = server.connect();
        Self { rig, store: store.with_pool(size), probe, pause: PauseSwitch::default() }
    }

    fn builder(&self, lanes: Lanes) -> WorkerBuilder<Rig> {
        self.rig.builder(lanes).inbox_mode(InboxMode::SingleWrite).pause_switch(self.pause.clone())
    }

    fn start(&self, builder: WorkerBuilder<Rig>) -> RunningWorker {
        run(builder.build_in_tx(self.store.clone(), self.probe.clone()).unwrap())
    }

    fn start_late(&self, builder: WorkerBuilder<Rig>, has_step: bool) -> RunningWorker {
        run(builder
            .build_run(self.store.clone(), LateTx::new(&self.store, &self.probe.runs, has_step))
            .unwrap())
    }

    fn start_variant(&self, (style, lanes): (Style, Lanes)) -> RunningWorker {
        let policy = Policy::builder()
            .time_limit(2 * SECOND)
            .batch(32, Duration::ZERO)
            .on_expired(OnExpired::DeadLetter);
        let policy = policy.shared_tx(if style == Style::Shared { 32 } else { 1 }).build().unwrap();
        let builder = self.builder(lanes).policy(policy).stalled_after(5 * SECOND);
        match style {
            Style::Batch => run(builder.build_batch_in_tx(self.store.clone(), self.probe.clone()).unwrap()),
            _ => self.start(builder),
        }
    }

    /// Starts another consumer, with `count` messages whose handlers wait at their gates.
    async fn occupy(&self, prefix: &str, count: i32) -> RunningWorker {
        let mut running = self.start(self.rig.builder(Lanes::None).inbox_mode(InboxMode::ClaimFirst));
        (0..count).for_each(|number| self.probe.gates.close(&format!("{prefix}{number}")));
        push_many(&mut running, prefix, count, 1);
        run_until_idle().await;
        running
    }

    async fn open(&self, gate: &str) {
        self.probe.gates.open(gate);
        run_until_idle().await;
    }

    fn runs(&self, prefix: &str) -> Vec<String> {
        self.probe.runs.lines().into_iter().filter(|id| id.starts_with(prefix)).collect()
    }
}

#[tokio::test]
async fn message_that_waits_for_a_connection_stays_ready_and_does_not_start_in_a_pause() {
    for variant in variants() {
        let pool = Pool::new(1);
        let (_busy, mut running) = (pool.occupy("busy", 1).await, pool.start_variant(variant));
        let handles = push_many(&mut running, "m", 6, 2);
        pool.rig.wait(40 * SECOND).await;
        assert_degraded(&running, &["connection pool"]);
        pool.pause.pause();
        pool.open("busy0").await;
        assert_eq!(pool.runs("m"), [""; 0], "{variant:?}");
        pool.pause.resume();
        pool.rig.settle(&running, &handles).await;
        assert_eq!((pool.runs("m").len(), running.worker.summary().ran_ok), (6, 6), "{variant:?}");
    }
}

#[tokio::test]
async fn pool_that_is_full_of_silent_connections_is_not_called_too_small() {
    let pool = Pool::new(1);
    let running = pool.occupy("busy", 2).await;
    pool.rig.wait(10 * SECOND).await;
    assert_degraded(&running, &["hold 1 of its 1 connections"]);

    // The store has replaced its own connections long before the handler reaches its time limit.
    let silence = pool.store.local_state().unwrap().health().issue(IssueKind::ConnectionPool);
    silence.degrade("the store's report");
    pool.rig.wait(2 * SECOND).await;
    silence.clear();
    pool.rig.wait(10 * SECOND).await;
    assert_degraded(&running, &["gone silent", "`time_limit`"]);
    assert!(!health(&running).reasons.concat().contains("hold 1 of"));
}

#[tokio::test]
async fn hanging_handler_is_named_with_its_age_and_time_limit() {
    let pool = Pool::new(2);
    let policy = Policy::builder().time_limit(300 * SECOND).build().unwrap();
    let mut running = pool.start(pool.builder(Lanes::None).policy(policy));
    for prefix in ["old", "new", "waiting"] {
        pool.probe.gates.close(&format!("{prefix}0"));
        push_many(&mut running, prefix, 1, 1);
        pool.rig.wait(20 * SECOND).await;
    }
    pool.rig.wait(45 * SECOND).await;
    let reasons = health(&running).reasons;
    for issue in ["messages wait for the connection pool", "no progress"] {
        let reason = reasons.iter().find(|reason| reason.contains(issue)).unwrap();
        for part in ["/old0, has run for 10", "`time_limit` is 300s"] {
            assert!(reason.contains(part), "{reason}");
        }
        assert!(!reason.contains("enlarge") && !reason.contains("silent"), "{reason}");
    }
}

#[tokio::test]
async fn no_handler_is_blamed_while_its_transaction_has_not_begun() {
    let pool = Pool::new(1);
    let policy = Policy::builder().time_limit(300 * SECOND).build().unwrap();
    let mut running = pool.start(pool.builder(Lanes::None).policy(policy));
    pool.probe.gates.close("insert first0");
    for prefix in ["first", "waiting"] {
        push_many(&mut running, prefix, 1, 1);
        run_until_idle().await;
    }
    pool.rig.wait(10 * SECOND).await;
    assert_eq!(pool.runs(""), [""; 0]);
    assert_degraded(&running, &["connection pool", "check the database"]);
    let reasons = health(&running).reasons.concat();
    assert!(!reasons.contains("handlers hold") && !reasons.contains("find the call"), "{reasons}");
}

#[tokio::test]
async fn handler_on_a_silent_connection_is_reported_although_no_message_waits() {
    let (pool, logs) = (Pool::new(4), Logs::default());
    // With a single subscriber, `tracing` caches the interest of whichever thread logs first.
    let [first, _second] = [(); 2].map(|()| logs.subscriber(tracing::Level::WARN));
    let _capture = tracing::dispatcher::set_default(&first);
    let policy = Policy::builder().time_limit(60 * SECOND).build().unwrap();
    let mut running = pool.start(pool.builder(Lanes::None).policy(policy));
    pool.probe.gates.close("m0");
    push_many(&mut running, "m", 1, 1);
    pool.rig.wait(10 * SECOND).await;
    assert_eq!(health(&running).reasons, [""; 0]);

    let silence = pool.store.local_state().unwrap().health().issue(IssueKind::ConnectionPool);
    silence.degrade("the store's report");
    pool.rig.wait(2 * SECOND).await;
    silence.clear();
    pool.rig.wait(30 * SECOND).await;
    assert_degraded(&running, &["gone silent", "`time_limit`"]);

    pool.rig.wait(40 * SECOND).await;
    assert_eq!(logs.count(&["exceeded its time limit", "went silent while it ran"]), 1, "{}", logs.text());
    assert!(!health(&running).reasons.concat().contains("gone silent"));
}

#[tokio::test]
async fn partial_batch_fills_up_while_its_consumer_waits_for_a_connection() {
    let pool = Pool::new(1);
    let _busy = pool.occupy("busy", 1).await;
    let policy = Policy::builder().batch(4, Duration::ZERO).build().unwrap();
    let builder = WorkerBuilder::new(pool.rig.clone(), config(Lanes::Partition)).order_by_key();
    let builder = builder.inbox_mode(InboxMode::SingleWrite).policy(policy);
    let mut running = run(builder.build_batch_in_tx(pool.store.clone(), pool.probe.clone()).unwrap());
    let mut handles = push_many(&mut running, "m", 4, 1);
    for number in 4..7 {
        pool.rig.wait(SECOND / 2).await;
        let delivery = delivery_from(0, number, &format!("m{number}"));
        handles.push(running.source.push(delivery.with_key(Some(number.to_string().into()))));
    }
    pool.rig.wait(SECOND / 2).await;
    pool.open("busy0").await;
    pool.rig.settle(&running, &handles).await;
    assert_eq!(pool.probe.calls_of("insert"), ["m0 m1 m2 m3", "m4 m5 m6"]);
}

#[tokio::test]
async fn pause_holds_a_message_after_a_conflict_a_bisection_or_a_slow_begin() {
    for variant in variants() {
        for (id, gate) in [("conflict", "conflict0"), ("panic", "panic0"), ("m", "insert m0")] {
            let pool = Pool::new(10);
            let mut running = pool.start_variant(variant);
            pool.probe.gates.close(gate);
            let count = if id == "panic" { 4 } else { 1 };
            let handles = push_many(&mut running, id, count, 1);
            run_until_idle().await;
            pool.pause.pause();
            let before = pool.runs("");
            pool.open(gate).await;
            pool.rig.wait(SECOND).await;
            assert_eq!(pool.runs(""), before, "{variant:?} {gate}");
            pool.pause.resume();
            pool.rig.settle(&running, &handles).await;
            assert_eq!(running.worker.summary().ran_ok, handles.len() as u64, "{variant:?} {gate}");
        }
    }
}

#[tokio::test]
async fn messages_that_waited_for_a_connection_start_at_the_rate_limit() {
    for lanes in ALL_LANES {
        let pool = Pool::new(1);
        let _busy = pool.occupy("busy", 1).await;
        let mut running = pool.start(pool.builder(lanes).rate_limit(RateLimit::per_second(2)));
        let handles = push_many(&mut running, "m", 10, 10);
        pool.rig.wait(6 * SECOND).await;
        pool.open("busy0").await;
        assert_eq!(pool.runs("m").len(), 1, "{lanes:?}");
        assert_eq!(pool.rig.settle(&running, &handles).await.as_secs(), 4, "{lanes:?}");
    }
}

#[tokio::test]
async fn open_breaker_holds_the_messages_that_waited_for_a_connection() {
    let pool = Pool::new(1);
    let _busy = pool.occupy("busy", 1).await;
    let mut running = pool.start(pool.builder(Lanes::None).circuit_breaker(CircuitBreaker::default()));
    let handles = push_many(&mut running, "m", 20, 1);
    run_until_idle().await;
    pool.probe.refuses_commits.store(true, Ordering::Relaxed);
    pool.open("busy0").await;
    assert_eq!(pool.runs("m").len(), 5);
    pool.probe.refuses_commits.store(false, Ordering::Relaxed);
    pool.rig.settle(&running, &handles).await;
}

#[tokio::test]
async fn shutdown_does_not_wait_for_a_connection() {
    for variant in variants() {
        let pool = Pool::new(1);
        let (_busy, mut running) = (pool.occupy("busy", 1).await, pool.start_variant(variant));
        push_many(&mut running, "m", 6, 2);
        run_until_idle().await;
        running.shutdown.cancel();
        assert_eq!(with_timeout(running.ended()).await.unwrap().unsettled, 6, "{variant:?}");
    }
}

#[tokio::test]
async fn consumers_leave_connections_free_and_share_the_rest_evenly() {
    let pool = Pool::new(10);
    let (_first, mut quick) = (pool.occupy("a", 20).await, pool.start(pool.builder(Lanes::Partition)));
    assert_eq!(pool.rig.process(&mut quick, "m", 10, 1).await, Duration::ZERO);
    let _second = pool.occupy("b", 20).await;
    assert_eq!((pool.runs("a").len(), pool.runs("b").len()), (7, 1));
    for id in &pool.runs("a")[..3] {
        pool.open(id).await;
    }
    assert_eq!((pool.runs("a").len(), pool.runs("b").len()), (7, 3));
}

/// The pool itself can time out, if the rest of the program holds its connections.
#[tokio::test]
async fn first_failure_to_begin_a_transaction_does_not_fail_readiness() {
    let pool = Pool::new(10);
    let mut running = pool.start(pool.builder(Lanes::None));
    pool.probe.lost_responses.append("insert m0");
    let handles = push_many(&mut running, "m", 1, 1);
    run_until_idle().await;
    assert_degraded(&running, &["without an attempt being counted"]);
    pool.rig.settle(&running, &handles).await;
}

#[tokio::test]
async fn pause_and_shutdown_hold_a_late_transaction_unless_its_handler_has_started() {
    for (has_step, is_pause) in [(false, false), (false, true), (true, false), (true, true)] {
        let pool = Pool::new(1);
        let _busy = pool.occupy("busy", 1).await;
        let mut running =
            pool.start_late(pool.builder(Lanes::None).rate_limit(RateLimit::per_minute(1)), has_step);
        let handles = push_many(&mut running, "m", 1, 1);
        run_until_idle().await;
        if is_pause {
            pool.pause.pause();
        } else {
            running.shutdown.cancel();
        }
        pool.rig.wait(2 * SECOND).await;
        pool.open("busy0").await;
        assert_eq!(pool.runs("m").len(), usize::from(has_step), "{is_pause}");
        if is_pause {
            pool.pause.resume();
            assert!(pool.rig.settle(&running, &handles).await < SECOND, "the admission must be refunded");
        }
    }
}

#[tokio::test]
async fn late_transactions_start_at_an_overridden_rate_with_the_burst_of_the_code() {
    let (pool, mut overrides) = (Pool::new(1), Overrides::default());
    overrides.rate_limit = Some(Some(RateLimit::per_second(2)));
    let _busy = pool.occupy("busy", 1).await;
    let builder = pool.builder(Lanes::None).rate_limit(RateLimit::per_second(30).burst(3));
    let mut running = pool.start_late(builder.with_overrides(overrides), false);
    let handles = push_many(&mut running, "m", 10, 10);
    pool.rig.wait(6 * SECOND).await;
    pool.open("busy0").await;
    assert_eq!(pool.runs("m").len(), 3);
    pool.rig.settle(&running, &handles).await;
}

#[tokio::test]
async fn late_transaction_of_a_request_has_a_deadline() {
    let pool = Pool::new(1);
    let (_busy, late) = (pool.occupy("busy", 1).await, LateTx::new(&pool.store, &pool.probe.runs, true));
    let settings = settings(&pool.rig.clock, &MemoryDeadLetters::default());
    let idempotent = Idempotent::from_run(pool.store.clone(), late, settings).unwrap();
    let result =
        drive(&pool.rig.clock, idempotent.process(&delivery_from(0, 0, "m"), &CancellationToken::new()))
            .await;
    assert!(format!("{result:?}").contains("no connection became free"), "{result:?}");
}

#[tokio::test]
async fn message_that_expires_while_it_waits_for_its_transaction_does_not_start() {
    for variant in variants() {
        // The message waits for a connection, or for its transaction to begin.
        for (busy, gates) in [(1, &["busy0"][..]), (0, &["insert m0", "insert m0 m1"])] {
            let pool = Pool::new(1);
            let (_busy, mut running) = (pool.occupy("busy", busy).await, pool.start_variant(variant));
            if busy == 0 {
                gates.iter().for_each(|gate| pool.probe.gates.close(gate));
            }
            let expiring = delivery(0, "m0").with_expires_at(Some(pool.rig.clock.wall().after(SECOND)));
            let handles = [expiring, delivery(1, "m1")].map(|message| running.source.push(message));
            run_until_idle().await;
            pool.rig.wait(SECOND).await;
            gates.iter().for_each(|gate| pool.probe.gates.open(gate));
            pool.rig.settle(&running, &handles).await;
            assert_eq!([pool.rig.dead_ids(), pool.runs("m")], [["m0"], ["m1"]], "{variant:?} {gates:?}");
        }
    }
}
