//! Tests that restarts, kills, pauses and outages lose no message at the delivery limit, and keep the order.

use einmal::claim::Phase;
use einmal::operator::{Actor, Filter, RedriveOptions};
use einmal_test_support::hooks::{Hooked, Shared};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::common::{drive, key};

impl Fixture {
    fn with_limit(max_deliveries: u32) -> Self {
        let test = Self::new();
        test.broker.state().subscription.max_deliveries = Some(max_deliveries);
        test
    }

    fn ordered(&self) -> WorkerBuilder<Model> {
        self.builder().lanes(Lanes::Key).drain(SECOND)
    }

    async fn run_briefly(&self) {
        let running = self.start(self.ordered());
        self.wait(2 * SECOND).await;
        self.stop(running).await;
    }

    async fn backups(&self) -> usize {
        drive(&self.clock, self.operator().select(&Filter::default())).await.unwrap().len()
    }

    async fn redrive(&self) {
        let (operator, actor) = (self.operator(), Actor::new("test", "dropped"));
        let selection = drive(&self.clock, operator.select(&Filter::default())).await.unwrap();
        if !selection.is_empty() {
            drive(&self.clock, operator.redrive(&selection, &RedriveOptions::default(), &actor))
                .await
                .unwrap();
        }
    }
}

#[tokio::test]
async fn random_restarts_kills_pauses_and_outages_lose_no_message_at_the_delivery_limit() {
    for seed in 0..einmal_services::short_or_long(3, 8) {
        let mut random = StdRng::seed_from_u64(seed);
        let test = Fixture::with_limit(random.random_range(2..=4));
        test.broker.state().subscription.deadline = 5 * SECOND;
        test.broker.state().has_redelivery_queue = true;
        let kinds = ["stuck", "takes:1", "retries:2"];
        kinds.iter().for_each(|kind| test.publish(kind, 4));
        // Only one round interrupts handlers, because a second would take the process-wide isolation lock.
        let harsh_round = random.random_range(1..4);
        for round in 0..5 {
            let (switch, lanes) = (PauseSwitch::default(), ALL_LANES[random.random_range(0..3)]);
            let running = test.start(test.builder().lanes(lanes).drain(SECOND).pause_switch(switch.clone()));
            test.wait(SECOND).await;
            match random.random_range(0..4) {
                0 => switch.pause(),
                1 => test.broker.state().failing.extend([Call::Extend, Call::Ack]),
                2 if round == harsh_round => test.store.faults().down(true),
                _ => test.store.faults().down(false),
            }
            test.wait(SECOND * random.random_range(0..8)).await;
            if round != harsh_round || random.random_bool(0.25) {
                test.stop(running).await;
            } else {
                running.task.abort();
            }
            test.broker.state().failing.clear();
            test.wait(6 * SECOND).await;
        }
        test.store.faults().down(false);
        test.gates.open("stuck");
        let _running = test.start(test.builder());
        test.wait(40 * SECOND).await;
        test.redrive().await;
        test.wait(20 * SECOND).await;
        for id in kinds.iter().flat_map(|kind| (0..4).map(move |number| format!("{kind}-{number}"))) {
            let phase = test.store.get(&key(&id)).await.unwrap().map(|record| record.phase);
            assert!(matches!(phase, Some(Phase::Completed(_))), "seed {seed}: {id} is {phase:?}");
        }
    }
}

#[tokio::test]
async fn backups_are_removed_when_another_worker_finishes_their_messages() {
    let test = Fixture::with_limit(3);
    test.publish("stuck", 5);
    for backups in [0, 5] {
        test.run_briefly().await;
        assert_eq!(test.backups().await, backups);
    }
    test.gates.open("stuck");
    test.run_briefly().await;
    assert_eq!(test.backups().await, 0);
    assert!(test.broker.state().messages.is_empty());
}

#[tokio::test]
async fn restarts_during_a_store_outage_use_no_delivery() {
    let test = Fixture::with_limit(3);
    test.publish("quick", 5);
    test.store.faults().down(true);
    test.run_briefly().await;
    let running = test.start(test.builder());
    test.wait(10 * SECOND).await;
    assert_eq!((test.deliveries(), running.worker.health().read().ready), (0, false));
    test.store.faults().down(false);
    test.until_empty().await;
}

#[tokio::test]
async fn failed_backup_is_reported_and_retried_and_outlasts_a_kill() {
    let test = Fixture::with_limit(2);
    test.publish("stuck", 5);
    test.run_briefly().await;
    test.broker.state().is_blocked = true;
    let running = test.start(test.ordered());
    test.wait(SECOND).await;
    test.store.faults().down(true);
    test.broker.state().is_blocked = false;
    test.until(|| running.has_issue("backups")).await;
    test.store.faults().down(false);
    test.until(|| !running.has_issue("backups")).await;
    test.wait(15 * SECOND).await;
    assert!(!running.has_issue("dropped messages"));
    running.task.abort();
    let next = test.start(test.ordered());
    test.until(|| next.has_issue("dropped messages")).await;
    assert_eq!(test.backups().await, 5);
}

#[tokio::test]
async fn redeliveries_run_in_order_after_a_worker_has_returned_only_some_of_them() {
    for lanes in [Lanes::Key, Lanes::Partition] {
        let test = Fixture::new();
        test.broker.state().has_redelivery_queue = true;
        test.publish("stuck", 45);
        test.run_briefly().await;
        // This worker stops during its first fetch.
        test.broker.state().latency.insert(Call::Fetch, 3 * SECOND);
        test.run_briefly().await;
        test.broker.state().latency.clear();
        test.gates.open("stuck");
        let _running = test.start(test.builder().lanes(lanes).concurrency(1));
        test.until_empty().await;
        assert_eq!(test.runs.lines()[1..], Vec::from_iter((0..45).map(|number| format!("stuck-{number}"))));
    }
}

#[tokio::test]
async fn long_poll_ends_within_the_drain_period_and_its_message_is_requeued() {
    for count in [0, 1] {
        let test = Fixture::new();
        test.broker.state().ignores_stop = true;
        let running = test.start(test.builder().drain(15 * SECOND));
        test.wait(SECOND).await;
        running.shutdown.cancel();
        test.wait(10 * SECOND).await;
        test.publish("quick", count);
        test.wait(5 * SECOND).await;
        assert!(running.task.is_finished());
        assert_eq!(test.entries(Call::Requeue).len(), count);
    }
}

#[tokio::test]
async fn held_and_delayed_messages_are_lag_but_no_sign_of_starvation() {
    let test = Fixture::new();
    test.publish("stuck", 3);
    test.publish("retries:100", 4);
    let running = test.start(test.builder());
    test.wait(MINUTE).await;
    assert_eq!(drive(&test.clock, test.operator().workers()).await.unwrap()[0].lag, Some(7));
    assert!(!running.has_issue("no deliveries"));
}

#[tokio::test]
async fn backup_is_redriven_if_its_id_includes_the_queue() {
    let test = Fixture::with_limit(1);
    let builder = || test.ordered().identify(einmal::Identify::default().per_topic());
    test.publish("stuck", 1);
    let handler = |is_stuck| {
        move |_: Context| async move {
            if is_stuck { std::future::pending().await } else { Ok::<(), Failure>(()) }
        }
    };
    for is_stuck in [true, false] {
        let running = Running::spawn(builder().build(test.store.clone(), handler(is_stuck)).unwrap());
        test.redrive().await;
        test.wait(10 * SECOND).await;
        assert_eq!(test.stop(running).await.ran_ok, u64::from(!is_stuck));
    }
}

#[tokio::test]
async fn failing_message_moves_near_its_limit_only_into_a_store_that_outlives_the_worker() {
    for is_shared in [true, false] {
        let test = Fixture::with_limit(6);
        let store = MemoryStore::new(MemoryConfig::default(), test.clock.shared());
        test.publish("fails:60", 1);
        let _running = match is_shared {
            true => test.start_on(Hooked(Shared(store.clone())), test.builder()),
            false => test.start_on(store.clone(), test.builder()),
        };
        test.until(|| test.runs.count("fails:60-0") == 8).await;
        let queues = store.queue().unwrap().look().await.unwrap();
        let stored: u64 = queues.iter().map(|counts| counts.waiting).sum();
        let at_broker = test.broker.state().messages.len();
        assert_eq!((stored, at_broker, test.deliveries()), (is_shared.into(), (!is_shared).into(), 3));
    }
}
