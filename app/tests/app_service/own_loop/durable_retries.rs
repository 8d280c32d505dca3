//! A loop whose failing messages wait in the store.

use einmal_app::einmal::outbox::Bound;
use einmal_app::{
    CircuitBreaker, DedupStore, Delivery, DurableRetries, Lanes, OnUnknown, PauseSwitch, Policy, Position,
    Processor,
};
use einmal_services::wait::until;
use einmal_testkit::{Fault, Method};
use tokio::time::{Instant, sleep, timeout};

use super::{Behaviour, Loop, POLL_INTERVAL, Rig, SECOND};

type PositionAt = fn(i64) -> Position;
type Configure = fn(Loop) -> Loop;

pub(super) fn durable(consumer: Loop) -> Loop {
    consumer.durable_retries(DurableRetries::default())
}

pub(super) fn by_key(consumer: Loop) -> Loop {
    durable(consumer).order_by_key()
}

fn strict(consumer: Loop) -> Loop {
    durable(consumer).strict_partition_order()
}

pub(super) fn in_log(offset: i64) -> Position {
    Position::in_log("payments", 0, offset)
}

pub(super) fn in_queue(_: i64) -> Position {
    Position::in_queue("payments")
}

pub(super) fn message(position: Position, key: &str, id: &str) -> Delivery {
    Delivery::new(position, Some(format!(r#"{{"id": "{id}"}}"#).into())).with_key(Some(key.to_owned().into()))
}

/// The settings and sources with which a failing message holds its key.
const ORDERED: [(Configure, PositionAt); 3] = [(durable, in_log), (by_key, in_log), (by_key, in_queue)];

/// Fails if the call waits for more than two attempts.
async fn pass(ledger: &Processor, position: Position, key: &str, id: &str) {
    timeout(SECOND * 5 / 2, ledger.process(message(position, key, id)))
        .await
        .map_err(|_| id)
        .unwrap()
        .unwrap();
}

impl Rig {
    fn has_run(&self, id: &str) -> bool {
        self.runs().iter().any(|run| run == id)
    }

    /// Asserts that `followers` run only after "bad" has been fixed, once and in order.
    async fn assert_held(&self, followers: &[&str]) {
        sleep(60 * SECOND).await;
        assert!(!followers.iter().any(|id| self.has_run(id)), "{:?}", self.runs());
        self.fix();
        until("the followers", 3 * POLL_INTERVAL, || followers.iter().all(|id| self.has_run(id))).await;
        let runs = self.runs();
        assert_eq!(runs.rsplit(|run| run == "bad").next().unwrap(), followers);
        assert!(self.dead_letters().await.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn failing_message_holds_only_its_key_also_after_a_restart_and_a_redelivery() {
    for (configure, at) in ORDERED {
        let rig = Rig::new(Behaviour::FailBad);
        let (running, ledger) = rig.start(configure);
        pass(&ledger, at(0), "k", "bad").await;
        pass(&ledger, at(1), "k", "first").await;
        pass(&ledger, at(2), "other", "good").await;
        assert!(rig.has_run("good"));
        running.stop().await.unwrap();

        let (_running, ledger) = rig.start(configure);
        pass(&ledger, at(3), "k", "second").await;
        pass(&ledger, at(1), "k", "first").await;
        rig.assert_held(&["first", "second"]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn key_that_another_replica_has_blocked_is_held_when_the_partition_returns() {
    for (configure, at) in ORDERED {
        let rig = Rig::new(Behaviour::FailBad);
        let [(_first, ledger), (_second, replica)] = [rig.start(configure), rig.start(configure)];
        for offset in 0..10 {
            pass(&ledger, at(offset), "k", &format!("early-{offset}")).await;
        }
        pass(&replica, at(10), "k", "bad").await;
        let calls = [(11, "other", "good"), (12, "k", "first"), (13, "k", "second")]
            .map(|(offset, key, id)| pass(&ledger, at(offset), key, id));
        futures_util::future::join_all(calls).await;
        rig.assert_held(&["first", "second"]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn message_is_claimed_while_its_key_is_read_unless_an_interruption_would_park_it() {
    for (on_unknown, early_claims) in [(OnUnknown::RunAgain, 1), (OnUnknown::Park, 0)] {
        let rig = Rig::new(Behaviour::Succeed);
        let policy = Policy::builder().on_unknown(on_unknown).build().unwrap();
        let (_running, ledger) = rig.start(|payments| durable(payments.policy(policy)));
        pass(&ledger, in_log(0), "k", "first").await;
        // The worker's periodic reads must not take the fault.
        sleep(SECOND / 3).await;
        let faults = rig.store.faults();
        let claims = faults.calls(Method::ClaimMany);
        faults.at(Method::Get, 1, Fault::HangBefore);
        let mut call = Box::pin(ledger.process(message(in_log(1), "k", "second")));
        timeout(SECOND / 10, &mut call).await.unwrap_err();
        assert_eq!(faults.calls(Method::ClaimMany) - claims, early_claims, "{on_unknown:?}");
        assert_eq!(rig.runs(), ["first"]);
        faults.release();
        timeout(POLL_INTERVAL, call).await.unwrap().unwrap();
        assert_eq!(rig.runs(), ["first", "second"]);
    }
}

#[tokio::test(start_paused = true)]
async fn keys_are_also_held_if_they_are_read_before_the_claim() {
    let parking: Configure =
        |payments| durable(payments.policy(Policy::builder().on_unknown(OnUnknown::Park).build().unwrap()));
    let rig = Rig::new(Behaviour::FailBad);
    let [(_first, ledger), (_second, replica)] = [rig.start(parking), rig.start(parking)];
    pass(&ledger, in_log(0), "k", "early").await;
    pass(&replica, in_log(1), "k", "bad").await;
    pass(&ledger, in_log(2), "k", "first").await;
    rig.assert_held(&["first"]).await;
}

#[tokio::test(start_paused = true)]
async fn messages_of_a_queue_share_one_key_unless_they_have_their_own_or_no_order() {
    let cases: [(Configure, _, _); 7] = [
        (durable, ["payments", "payments"], true),
        (durable, ["payment.created", "payment.refunded"], true),
        (by_key, ["payments", ""], true),
        (by_key, ["account.7", "account.7"], true),
        (by_key, ["account.7", "account.8"], false),
        (|consumer| durable(consumer).configure(|builder| builder.lanes(Lanes::Key)), ["a", "a"], true),
        (|consumer| durable(consumer).unordered(), ["payments", "payments"], false),
    ];
    for (configure, [first, second], is_held) in cases {
        let rig = Rig::new(Behaviour::FailBad);
        let (_running, ledger) = rig.start(configure);
        pass(&ledger, in_queue(0), first, "bad").await;
        pass(&ledger, in_queue(1), second, "next").await;
        assert_eq!(rig.has_run("next"), !is_held, "{first:?} {second:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn message_of_a_cancelled_call_holds_its_key() {
    for (configure, at) in ORDERED {
        let rig = Rig::new(Behaviour::FailBad);
        let (_running, ledger) = rig.start(configure);
        timeout(SECOND / 2, ledger.process(message(at(0), "k", "bad"))).await.unwrap_err();
        pass(&ledger, at(1), "k", "first").await;
        rig.assert_held(&["first"]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn follower_blocks_the_loop_while_the_queue_is_full() {
    let rig = Rig::new(Behaviour::FailBad);
    let retries = DurableRetries::default().limit(Bound { messages: 1, ..Bound::default() });
    let (_running, ledger) = rig.start(|payments| payments.durable_retries(retries));
    pass(&ledger, in_log(0), "k", "bad").await;
    let mut call = Box::pin(ledger.process(message(in_log(1), "k", "first")));
    timeout(60 * SECOND, &mut call).await.unwrap_err();
    tokio::join!(call, rig.assert_held(&["first"])).0.unwrap();
}

#[tokio::test(start_paused = true)]
async fn paused_loop_leaves_the_key_of_another_replica_in_the_broker() {
    let (rig, switch) = (Rig::new(Behaviour::FailBad), PauseSwitch::default());
    let (_first, ledger) = rig.start(|payments| durable(payments).pause_switch(switch.clone()));
    let (_second, replica) = rig.start(durable);
    switch.pause();
    pass(&replica, in_log(0), "k", "bad").await;
    let mut call = Box::pin(ledger.process(message(in_log(1), "k", "first")));
    timeout(60 * SECOND, &mut call).await.unwrap_err();
    switch.resume();
    timeout(SECOND, call).await.unwrap().unwrap();
    rig.assert_held(&["first"]).await;
}

#[tokio::test(start_paused = true)]
async fn durable_retries_replace_only_the_default_circuit_breaker() {
    let with_breaker: Configure = |payments| durable(payments.circuit_breaker(CircuitBreaker::default()));
    for (configure, has_breaker) in [(durable as Configure, false), (with_breaker, true), (strict, true)] {
        let (service, ledger) = Rig::new(Behaviour::Fail).service(configure);
        let (handle, _running) = service.start().await.unwrap();
        for partition in 0..20 {
            let id = partition.to_string();
            tokio::spawn(ledger.process(message(Position::in_log("payments", partition, 0), &id, &id)));
        }
        sleep(30 * SECOND).await;
        let reasons = handle.health().reasons.concat();
        assert_eq!(reasons.contains("circuit breaker"), has_breaker, "{reasons}");
    }
}

#[tokio::test(start_paused = true)]
async fn strict_order_reads_no_key_for_each_message() {
    let mut reads = Vec::new();
    for key in [None, Some("k".into())] {
        let rig = Rig::new(Behaviour::Succeed);
        let (_running, ledger) = rig.start(strict);
        for offset in 0..100 {
            let delivery = message(in_log(offset), "", &offset.to_string()).with_key(key.clone());
            ledger.process(delivery).await.unwrap();
        }
        reads.push(rig.store.faults().calls(Method::Get));
    }
    // Both counts include the worker's periodic reads.
    assert!(reads[1] < reads[0] + 50, "{reads:?}");
}

#[tokio::test(start_paused = true)]
async fn strict_order_waits_for_a_key_that_an_earlier_deployment_has_blocked() {
    let rig = Rig::new(Behaviour::FailBad);
    let (running, ledger) = rig.start(durable);
    pass(&ledger, in_log(0), "k", "bad").await;
    running.stop().await.unwrap();

    let (_running, ledger) = rig.start(strict);
    pass(&ledger, in_log(1), "other", "good").await;
    let mut call = Box::pin(ledger.process(message(in_log(2), "k", "first")));
    timeout(60 * SECOND, &mut call).await.unwrap_err();
    tokio::join!(call, rig.assert_held(&["first"])).0.unwrap();
}

#[tokio::test(start_paused = true)]
async fn call_waits_for_the_late_sync_of_its_stored_message_and_delays_no_other_call() {
    let rig = Rig::new(Behaviour::FailBad);
    rig.store.local_state().unwrap().record_late_syncs();
    let (_running, ledger) = rig.start(|payments| payments);
    let began = Instant::now();
    let bad = tokio::spawn(ledger.process(message(in_log(0), "k", "bad")));
    pass(&ledger, in_log(1), "other", "good").await;
    assert!(!bad.is_finished());
    bad.await.unwrap().unwrap();
    // The attempt takes one second.
    assert_eq!(began.elapsed().as_secs(), 3);
}

#[tokio::test(start_paused = true)]
async fn loop_that_waits_in_place_resumes_within_30_seconds_of_an_outage() {
    let rig = Rig::new(Behaviour::Fail);
    let (_running, ledger) = rig.start(|payments| payments.order_by_key().circuit_breaker(None));
    let call = tokio::spawn(ledger.process(message(in_log(0), "k", "first")));
    sleep(POLL_INTERVAL).await;
    rig.fix();
    timeout(32 * SECOND, call).await.unwrap().unwrap().unwrap();
}
