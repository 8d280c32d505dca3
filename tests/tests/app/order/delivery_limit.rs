//! Ordered messages near a quorum queue's delivery limit move into the store, instead of to the end of their queue.

use std::sync::Arc;

use einmal_amqp::Queues;
use einmal_app::store;
use einmal_services::wait::until_async;
use einmal_services::{Service, address_or_skip};
use einmal_tests::amqp::{Queue, declare};
use futures_util::StreamExt;
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Connection, ConnectionProperties};

use super::rig::{Broker, Fault, Ledger, Order, Setup};
use crate::brokers::{dead_letters, unique_name};
use crate::common::{Running, TIMEOUT};
use crate::retries::waiting;

const LIMIT: i64 = 4;

/// Receives the queue's first `count` messages, and returns them by disconnecting.
async fn receive_and_disconnect(queue: &Queue, count: usize) {
    let connection = Connection::connect(&queue.address, ConnectionProperties::default()).await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    let consume =
        channel.basic_consume(queue.name.as_str().into(), "".into(), Default::default(), Default::default());
    let mut consumer = consume.await.unwrap();
    assert_eq!(consumer.by_ref().take(count).count().await, count);
    queue.until_count(&queue.name, 0).await.unwrap();
    connection.close(200, "done".into()).await.unwrap();
    queue.until_count(&queue.name, count).await.unwrap();
}

async fn assert_moves_into_store(order: Order, keys: u32) {
    let Some(address) = address_or_skip(Service::RabbitMq, "order::delivery_limit") else { return };
    let (name, mut arguments) = (unique_name(), FieldTable::default());
    arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
    arguments.insert("x-delivery-limit".into(), AMQPValue::LongLongInt(LIMIT));
    declare(&address, &name, arguments).await.unwrap();
    let broker = Broker::RabbitMq(Queue::watch(address, name, Queues::quorum()).await.unwrap());
    let Broker::RabbitMq(queue) = &broker else { return };
    broker.publish(0..10, 2).await;
    for _ in 1..LIMIT {
        receive_and_disconnect(queue, 10).await;
    }
    broker.publish(10..20, 2).await;

    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let store = store::sled(&folder).await.unwrap();
    let ledger = Ledger::with([(0, Fault::Hangs), (1, Fault::Hangs)]);
    let running =
        Running::start(broker.service(&ledger, Setup { order, ..Setup::default() })(Arc::new(store.clone())));
    until_async("ten stored messages", TIMEOUT, async || waiting(&store).await >= 10).await;
    ledger.repair();
    ledger.until_done(20).await;
    until_async("the removal of the backups", TIMEOUT, async || dead_letters(&store).await == 0).await;
    running.stop().await.unwrap();
    ledger.assert_in_order(20, keys);
}

#[tokio::test]
async fn each_key_keeps_its_order() {
    Box::pin(assert_moves_into_store(Order::ByField, 2)).await;
}

#[tokio::test]
async fn whole_queue_keeps_its_strict_order() {
    Box::pin(assert_moves_into_store(Order::Strict, 1)).await;
}
