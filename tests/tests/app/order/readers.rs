//! Several replicas of an ordered consumer, and one replica after another.

use std::collections::VecDeque;
use std::time::Duration;

use einmal::Policy;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::on_brokers;
use super::replica::{Database, Replica};
use super::rig::{Broker, Fault, Kind, Ledger, Order, Setup};
use crate::brokers::dead_letters;

const KEYS: u32 = 6;
const ROUND: u32 = 60;
/// No test waits for this long, so only returned messages reach the next reader.
const LONG_SILENCE: Duration = Duration::from_secs(600);
const STARTED: [&str; 3] = ["one reader", "stands by", "effective settings"];

fn short_lease() -> Policy {
    Policy::builder().lease(Duration::from_secs(4)).build().unwrap()
}

on_brokers!(rolling_deploys_keep_the_order_without_a_warning);
async fn rolling_deploys_keep_the_order_without_a_warning(kind: Kind) {
    let (Some(broker), Some(database)) = (Broker::start(kind, 3).await, Database::start().await) else {
        return;
    };
    let ledger = Ledger::with([]);
    let start = async || {
        let replica = Replica::start(Some(&database), broker.service(&ledger, Setup::default())).await;
        replica.until_logged(if kind == Kind::Kafka { &STARTED[2..] } else { &STARTED[..2] }).await;
        replica
    };
    let mut replicas = VecDeque::from([start().await, start().await, start().await]);
    let mut logs = Vec::new();
    for round in 0..4 {
        replicas.push_back(start().await);
        broker.publish(round * ROUND..(round + 1) * ROUND, KEYS).await;
        ledger.until_done(round * ROUND + 5).await;
        logs.push(replicas.pop_front().unwrap().stop().await);
    }
    ledger.until_done(4 * ROUND).await;
    for replica in replicas {
        logs.push(replica.stop().await);
    }
    ledger.assert_in_order(4 * ROUND, KEYS);
    let warnings = Vec::from_iter(
        logs.iter().flat_map(|log| [log.lines(&[" WARN "]), log.lines(&[" ERROR "])].concat()),
    );
    assert_eq!(warnings, [""; 0]);
}

// The backlog exceeds the prefetch, so the last acknowledgements of each worker make the broker send further messages.
on_brokers!(restarts_during_a_backlog_keep_the_order: rabbitmq = RabbitMq, nats = Nats);
async fn restarts_during_a_backlog_keep_the_order(kind: Kind) {
    const RESTARTS: u32 = 12;
    const BACKLOG: u32 = 6000;
    const MANY_KEYS: u32 = 50;
    let (Some(broker), Some(database)) = (Broker::start(kind, 1).await, Database::start().await) else {
        return;
    };
    let ledger = Ledger::with([]);
    let start = || Replica::start(Some(&database), broker.service(&ledger, Setup::default()));
    broker.publish(0..BACKLOG, MANY_KEYS).await;
    for restart in 0..RESTARTS {
        let replica = start().await;
        ledger.until_done(restart * BACKLOG / RESTARTS + MANY_KEYS).await;
        replica.stop().await;
    }
    let last = start().await;
    ledger.until_done(BACKLOG).await;
    last.stop().await;
    ledger.assert_in_order(BACKLOG, MANY_KEYS);
}

on_brokers!(random_faults_keep_the_order_of_three_replicas);
async fn random_faults_keep_the_order_of_three_replicas(kind: Kind) {
    const ROUNDS: u32 = 6;
    let (Some(broker), Some(database)) = (Broker::start(kind, 3).await, Database::start().await) else {
        return;
    };
    let mut random = StdRng::seed_from_u64(128);
    let failing = (0..ROUNDS * ROUND).filter(|_| random.random_ratio(1, 40));
    let ledger = Ledger::with(failing.map(|number| (number, Fault::FailsOnce)));
    let setup = Setup { policy: short_lease(), silence: Some(Duration::from_secs(4)), ..Setup::default() };
    let start = || Replica::start(Some(&database), broker.service(&ledger, setup));
    let mut replicas = VecDeque::from([start().await, start().await, start().await]);
    for round in 0..ROUNDS {
        broker.publish(round * ROUND..(round + 1) * ROUND, KEYS).await;
        ledger.until_done(round * ROUND + random.random_range(1..ROUND / 2)).await;
        let busy = replicas.iter().position(|replica| replica.logs.count(&["one reader"]) > 0);
        let victim = replicas.remove(busy.unwrap_or_default()).unwrap();
        match round % 3 {
            0 => victim.kill().await,
            1 => drop(victim.stop().await),
            _ => {
                victim.until_logged(&STARTED).await;
                victim.link.as_ref().unwrap().cut();
                ledger.until_done((round + 1) * ROUND).await;
                victim.stop().await;
            }
        }
        replicas.push_back(start().await);
    }
    ledger.until_done(ROUNDS * ROUND).await;
    for replica in replicas {
        replica.stop().await;
    }
    ledger.assert_in_order(ROUNDS * ROUND, KEYS);
    assert_eq!(dead_letters(&database.store().await).await, 0);
}

on_brokers!(reader_that_is_cut_off_from_the_store_returns_its_messages_first: rabbitmq = RabbitMq, nats = Nats);
async fn reader_that_is_cut_off_from_the_store_returns_its_messages_first(kind: Kind) {
    let (Some(broker), Some(database)) = (Broker::start(kind, 1).await, Database::start().await) else {
        return;
    };
    let ledger = Ledger::with([(0, Fault::Hangs)]);
    let setup = Setup {
        order: Order::Strict,
        policy: short_lease(),
        silence: Some(LONG_SILENCE),
        ..Setup::default()
    };
    broker.publish(0..10, KEYS).await;
    let old = Replica::start(Some(&database), broker.service(&ledger, setup)).await;
    ledger.until_runs(0, 1).await;
    let new = Replica::start(Some(&database), broker.service(&ledger, setup)).await;
    new.until_logged(&["stands by"]).await;
    broker.publish(10..20, KEYS).await;

    old.link.as_ref().unwrap().stall();
    ledger.until_runs(0, 2).await;
    assert_eq!(old.logs.count(&["has not renewed the reader's lease"]), 1);
    ledger.repair();
    ledger.until_done(20).await;
    old.kill().await;
    new.stop().await;
    ledger.assert_in_order(20, 1);
}

on_brokers!(new_reader_respects_the_keys_that_the_old_one_has_held: rabbitmq = RabbitMq, nats = Nats);
async fn new_reader_respects_the_keys_that_the_old_one_has_held(kind: Kind) {
    let (Some(broker), Some(database)) = (Broker::start(kind, 1).await, Database::start().await) else {
        return;
    };
    let ledger = Ledger::with([(2, Fault::Fails)]);
    let start = || Replica::start(Some(&database), broker.service(&ledger, Setup::default()));
    let old = start().await;
    old.until_logged(&["one reader"]).await;
    let new = start().await;
    new.until_logged(&["stands by"]).await;
    broker.publish(0..4, 2).await;
    ledger.until_done(3).await;
    old.stop().await;

    broker.publish(4..8, 2).await;
    ledger.until_done(5).await;
    ledger.repair();
    ledger.until_done(8).await;
    new.stop().await;
    ledger.assert_in_order(8, 2);
}

/// Each worker has a store of its own, so no claim or lease delays the second. The first has filled its limits.
#[tokio::test]
async fn new_messages_wait_for_those_of_a_killed_worker() {
    let Some(broker) = Broker::start(Kind::Nats, 1).await else { return };
    let ledger = Ledger::with([(0, Fault::Hangs)]);
    let setup = Setup { silence: Some(Duration::from_secs(4)), deliveries: Some(3), ..Setup::default() };
    broker.publish(0..3, 1).await;
    let killed = Replica::start(None, broker.service(&ledger, setup)).await;
    ledger.until_runs(0, 1).await;
    killed.kill().await;

    ledger.repair();
    broker.publish(3..6, 1).await;
    let next = Replica::start(None, broker.service(&ledger, setup)).await;
    ledger.until_done(6).await;
    next.stop().await;
    ledger.assert_in_order(6, 1);
}

/// The first worker stands for a connection that has failed without the broker's knowledge. No store is shared.
#[tokio::test]
async fn new_connection_waits_for_the_messages_of_the_old_one() {
    let Some(broker) = Broker::start(Kind::RabbitMq, 1).await else { return };
    let ledger = Ledger::with([(0, Fault::Hangs)]);
    let setup = Setup { silence: Some(LONG_SILENCE), ..Setup::default() };
    broker.publish(0..3, 1).await;
    let old = Replica::start(None, broker.service(&ledger, setup)).await;
    ledger.until_runs(0, 1).await;
    let new = Replica::start(None, broker.service(&ledger, setup)).await;
    new.until_logged(&["waiting until the queue's previous consumer has gone"]).await;
    broker.publish(3..9, 1).await;

    old.kill().await;
    ledger.repair();
    ledger.until_done(9).await;
    new.stop().await;
    ledger.assert_in_order(9, 1);
}

#[tokio::test]
async fn standby_does_not_read_beside_the_reader_of_a_recreated_consumer() {
    let (Some(broker), Some(database)) = (Broker::start(Kind::Nats, 1).await, Database::start().await) else {
        return;
    };
    let Broker::Nats(nats, stream) = &broker else { return };
    let ledger = Ledger::with([]);
    let start = || Replica::start(Some(&database), broker.service(&ledger, Setup::default()));
    let reader = start().await;
    broker.publish(0..1, 1).await;
    ledger.until_done(1).await;
    let standby = start().await;
    standby.until_logged(&["stands by"]).await;

    nats.delete_consumer(stream).await;
    broker.publish(1..2 * ROUND, 1).await;
    ledger.until_done(2 * ROUND).await;
    assert_eq!(standby.stop().await.count(&["one reader"]), 0);
    reader.stop().await;
    ledger.assert_in_order(2 * ROUND, 1);
}
