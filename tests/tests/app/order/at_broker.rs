//! A message that the store could lose, or that has a strict order, outlasts an outage at its broker.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use einmal::{Backoff, MemoryStore, Policy};
use einmal_app::{RabbitMq, Service, handler, store};
use einmal_services::wait::until_async;
use einmal_test_support::logs::Logs;

use super::on_brokers;
use super::rig::{Broker, Fault, Kind, Ledger, Order, Setup, Store, book};
use crate::brokers::dead_letters;
use crate::common::{Running, TIMEOUT, until};
use crate::retries::waiting;

/// Message 0 fails more than five times, and then its worker is replaced by one with an empty store.
async fn assert_outlasts_outage_and_deploy(kind: Kind, order: Order, store: Store) {
    let Some(broker) = Broker::start(kind, 1).await else { return };
    let ledger = Ledger::with([(0, Fault::Fails)]);
    let delay = Duration::from_millis(50);
    let policy = Policy::builder().backoff(Backoff::doubling(delay, delay)).build().unwrap();
    let setup = Setup { order, policy, ..Setup::default() };
    broker.publish(0..10, 2).await;
    let running = Running::start(broker.service(&ledger, setup)(store.clone()));
    ledger.until_runs(0, 8).await;
    assert_eq!((waiting(&store).await, dead_letters(&store).await), (0, 0));
    running.stop().await.unwrap();

    ledger.repair();
    let running = Running::start(broker.service(&ledger, setup)(Arc::new(MemoryStore::default())));
    ledger.until_done(10).await;
    running.stop().await.unwrap();
    let keys = match order {
        Order::Strict => 1,
        Order::ByField => 2,
        _ => 10,
    };
    ledger.assert_in_order(10, keys);
}

async fn sled_in(parent: impl AsRef<Path>) -> (tempfile::TempDir, Store) {
    let folder = tempfile::tempdir_in(parent).unwrap();
    let store = Arc::new(store::sled(&folder).await.unwrap());
    (folder, store)
}

on_brokers!(unordered_message_outlasts_an_outage_with_a_store_in_memory);
async fn unordered_message_outlasts_an_outage_with_a_store_in_memory(kind: Kind) {
    assert_outlasts_outage_and_deploy(kind, Order::Unasked, Arc::new(MemoryStore::default())).await;
}

#[cfg(target_os = "linux")]
on_brokers!(ordered_message_outlasts_an_outage_with_sled_on_tmpfs);
#[cfg(target_os = "linux")]
async fn ordered_message_outlasts_an_outage_with_sled_on_tmpfs(kind: Kind) {
    let (_folder, store) = sled_in("/dev/shm").await;
    assert_outlasts_outage_and_deploy(kind, Order::ByField, store).await;
}

on_brokers!(strict_order_outlasts_an_outage);
async fn strict_order_outlasts_an_outage(kind: Kind) {
    let (_folder, store) = sled_in(env!("CARGO_TARGET_TMPDIR")).await;
    assert_outlasts_outage_and_deploy(kind, Order::Strict, store).await;
}

#[tokio::test]
async fn health_names_the_key_that_fills_the_prefetch() {
    let Some(broker) = Broker::start(Kind::RabbitMq, 1).await else { return };
    let Broker::RabbitMq(queue) = &broker else { return };
    broker.publish(0..10, 1).await;
    let consumer =
        RabbitMq::new(&queue.address).queue(&queue.name).id_at("/id").order_by_field("/key").prefetch(4);
    let fails = handler(async || Err::<(), _>(anyhow::anyhow!("connection refused")));
    let (service, running) =
        Service::builder(MemoryStore::default()).consume(consumer, fails).start().await.unwrap();
    let names_cause =
        |reason: &String| reason.contains("fill the prefetch") && reason.contains("durable store");
    until_async("the health issue", TIMEOUT, async || service.health().reasons.iter().any(names_cause)).await;
    running.run_until(async {}).await.unwrap();
}

#[tokio::test]
async fn health_names_the_oldest_message_if_a_hanging_key_fills_the_prefetch() {
    let Some(broker) = Broker::start(Kind::RabbitMq, 1).await else { return };
    let (_folder, store) = sled_in(env!("CARGO_TARGET_TMPDIR")).await;
    let ledger = Ledger::with([(0, Fault::Hangs)]);
    let Broker::RabbitMq(queue) = &broker else { return };
    broker.publish(0..10, 1).await;
    let consumer =
        RabbitMq::new(&queue.address).queue(&queue.name).id_at("/id").order_by_field("/key").prefetch(4);
    let book = handler(book).with_state(Arc::clone(&ledger));
    let logs = Logs::default();
    let _guard = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
    let (service, running) = Service::builder(store).consume(consumer, book).start().await.unwrap();
    let is_reported = || {
        let names_cause = |reason: &String| reason.contains("handlers are idle; the oldest message has been");
        service.health().reasons.iter().any(names_cause)
    };
    until("the health issue", is_reported).await;
    assert!(service.health().ready);
    assert_eq!(logs.count(&[&format!("the oldest message, {}/0, has been", queue.name)]), 1);
    ledger.repair();
    until("the issue to clear", || !is_reported()).await;
    running.run_until(async {}).await.unwrap();
}
