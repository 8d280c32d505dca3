//! Checks that ordered messages keep their last deliveries while a handler outlasts its connection, and that the health
//! reports the messages that a queue has dropped.

use std::sync::Arc;

use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal::worker::Lanes;
use einmal::{DedupStore, MemoryStore, SledConfig, SledStore};
use einmal_amqp::{AmqpConfig, AmqpWorker, AmqpWorkerBuilder, OrderKey};
use einmal_postgres::{PostgresConfig, PostgresStore};
use einmal_services::postgres::drop_schema_sql;
use einmal_services::proxy::Proxy;
use einmal_services::wait::until_async;
use einmal_services::{Service, address_or_skip};
use einmal_testkit::{FaultyStore, Method};
use einmal_tests::amqp::Queue;
use einmal_tests::running::{Running, WAIT_TIMEOUT};
use lapin::types::AMQPValue;

use crate::delivery_limits::{Gate, cut, send};
use crate::existing_queues::{existing_queue, proxy_to, text};

const LIMIT: i64 = 4;
const PREFETCH: u16 = 20;
const MESSAGES: usize = 30;
const WAITS: &str = "until the handlers";

/// Declares a queue with a delivery limit, and fills it with messages of one key. Returns their IDs too.
async fn backlog(name: &str, more: &[(&'static str, AMQPValue)]) -> Option<(Queue, Vec<String>)> {
    let limited = [("x-queue-type", text("quorum")), ("x-delivery-limit", AMQPValue::LongLongInt(LIMIT))];
    let queue = existing_queue(name, &[&limited, more].concat()).await?;
    let ids = Vec::from_iter((0..MESSAGES).map(|number| number.to_string()));
    for id in &ids {
        queue.send_keyed(id.clone(), "account".to_owned()).await.unwrap();
    }
    Some((queue, ids))
}

fn builder(address: String, queue: &Queue) -> AmqpWorkerBuilder {
    let config = AmqpConfig::builder(address, &queue.name).order_key(OrderKey::Header("key".into()));
    AmqpWorker::builder(config.prefetch(PREFETCH).build().unwrap())
}

async fn until_received(running: &Running<AmqpWorker>, channels: u64) {
    let received = || running.worker().summary().received;
    running.until("the prefetch", || Ok(received() >= channels * u64::from(PREFETCH))).await.unwrap();
}

/// The messages have been returned [`LIMIT`] times, so the next lost subscription would drop them.
async fn assert_waits(queue: &Queue, proxy: &Proxy, running: &Running<AmqpWorker>) {
    let received = running.worker().summary().received;
    for _ in 0..2 {
        let accepted = proxy.accepted();
        proxy.cut();
        running.until("a new connection", || Ok(proxy.accepted() > accepted)).await.unwrap();
        let has_subscribed = || running.worker().summary().received > received;
        let waits = || running.worker().health().read().reasons.iter().any(|reason| reason.contains(WAITS));
        running.until("the wait", || Ok(waits() || has_subscribed())).await.unwrap();
        assert!(!has_subscribed(), "the worker has used up the last delivery");
    }
    assert!(running.worker().health().read().ready);
    queue.until_count(&queue.name, MESSAGES).await.unwrap();
}

async fn assert_finishes(running: Running<AmqpWorker>, gate: &Gate, store: impl DedupStore, ids: &[String]) {
    gate.open.cancel();
    running.until("all to run", || Ok(gate.started().len() >= ids.len())).await.unwrap();
    let operator = Operator::new(store);
    until_async("the backups to be removed", WAIT_TIMEOUT, async || {
        operator.dead_letters(&Filter::default(), 99).await.unwrap().is_empty()
    })
    .await;
    running.until_no_issue().await.unwrap();
    running.stop().await.unwrap();
    assert_eq!(gate.started(), ids);
}

async fn sled() -> (SledStore, tempfile::TempDir) {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    (SledStore::open(SledConfig::new(folder.path()).unwrap()).await.unwrap(), folder)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_behind_a_handler_that_outlives_its_channel_keep_their_last_deliveries() {
    let case = async |order: fn(AmqpWorkerBuilder) -> AmqpWorkerBuilder, is_single_active| {
        let arguments = [("x-single-active-consumer", AMQPValue::Boolean(is_single_active))];
        let Some((queue, ids)) = backlog("old-handler", &arguments).await else { return };
        let ((proxy, address), (store, _folder), gate) =
            (proxy_to(&queue).await, sled().await, Gate::default());
        let running =
            Running::start(order(builder(address, &queue)).build(store.clone(), gate.handler()).unwrap());
        until_received(&running, 1).await;
        running.until("the first handler", || Ok(gate.started().len() == 1)).await.unwrap();
        for _ in 1..LIMIT {
            cut(&proxy, &running, PREFETCH.into()).await;
        }
        assert_waits(&queue, &proxy, &running).await;
        assert_finishes(running, &gate, store, &ids).await;
        queue.delete().await.unwrap();
    };
    tokio::join!(
        Box::pin(case(AmqpWorkerBuilder::order_by_key, false)),
        Box::pin(case(AmqpWorkerBuilder::order_by_key, true)),
        Box::pin(case(AmqpWorkerBuilder::strict_partition_order, false)),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_that_expires_without_a_consumer_is_not_left_waiting_for_a_handler() {
    let Some((queue, ids)) = backlog("expires", &[("x-expires", AMQPValue::LongInt(600_000))]).await else {
        return;
    };
    let ((proxy, address), (store, _folder), gate) = (proxy_to(&queue).await, sled().await, Gate::default());
    let worker = builder(address, &queue).order_by_key().build(store.clone(), gate.handler());
    let running = Running::start(worker.unwrap());
    until_received(&running, 1).await;
    running.until("the first handler", || Ok(gate.started().len() == 1)).await.unwrap();
    for _ in 0..LIMIT {
        cut(&proxy, &running, PREFETCH.into()).await;
    }
    assert_finishes(running, &gate, store, &ids).await;
    queue.delete().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_reader_waits_for_the_handler_of_the_previous_one() {
    let Some(database) = address_or_skip(Service::Postgres, "next_reader_waits") else { return };
    let Some((queue, ids)) = backlog("other-handler", &[]).await else { return };
    let (schema, gate) = (format!("readers_{:08x}", rand::random::<u32>()), Gate::default());
    let start = async || {
        let config = PostgresConfig::builder(&database).schema(&schema).build().unwrap();
        let store = Arc::new(FaultyStore::new(PostgresStore::migrate_and_connect(config).await.unwrap()));
        let (proxy, address) = proxy_to(&queue).await;
        let worker = builder(address, &queue).order_by_key().build(Arc::clone(&store), gate.handler());
        (Running::start(worker.unwrap()), proxy, store)
    };
    let (previous, previous_proxy, _) = start().await;
    until_received(&previous, 1).await;
    previous.until("the first handler", || Ok(gate.started().len() == 1)).await.unwrap();
    previous_proxy.down();

    let (next, proxy, store) = start().await;
    until_received(&next, 1).await;
    for _ in 2..LIMIT {
        cut(&proxy, &next, PREFETCH.into()).await;
    }
    // A second claim shows that the worker has received the refusal of the first.
    let claims = || store.faults().calls(Method::ClaimMany);
    let before = claims();
    next.until("two claims", || Ok(claims() >= before + 2)).await.unwrap();
    assert_waits(&queue, &proxy, &next).await;
    assert_finishes(next, &gate, store, &ids).await;
    previous.stop().await.unwrap();

    queue.delete().await.unwrap();
    let (client, connection) = tokio_postgres::connect(&database, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute(&drop_schema_sql(&schema)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_worker_reports_dropped_messages_until_they_are_redriven() {
    const DROPPED: usize = 3;
    let case = async |later_messages| {
        let arguments =
            [("x-queue-type", text("quorum")), ("x-delivery-limit", AMQPValue::LongLongInt(LIMIT))];
        let Some(queue) = existing_queue("dropped", &arguments).await else { return };
        let ((proxy, address), store) = (proxy_to(&queue).await, MemoryStore::default());
        send(&queue, 0..DROPPED).await;
        let gate = Gate::default();
        let first = gate.start(AmqpConfig::builder(address, &queue.name), Lanes::Partition, store.clone());
        first
            .until("the messages", || Ok(first.worker().summary().received == DROPPED as u64))
            .await
            .unwrap();
        for _ in 0..LIMIT / 2 {
            cut(&proxy, &first, DROPPED as u64).await;
        }
        proxy.down();
        // To the worker, this looks as if the broker had dropped them.
        queue.until_count(&queue.name, DROPPED).await.unwrap();
        queue.take(&queue.name).await.unwrap();
        first.until_not_ready("not consuming").await.unwrap();
        gate.open.cancel();
        first.stop().await.unwrap();

        send(&queue, DROPPED..DROPPED + later_messages).await;
        let (config, gate) = (AmqpConfig::builder(&queue.address, &queue.name).prefetch(2), Gate::default());
        let next = gate.start(config, Lanes::Partition, store.clone());
        let reason = next.until_degraded_by("the broker has dropped them").await.unwrap();
        let command = format!("einmal redrive --scope {} --reason foreign", queue.name);
        assert!(reason.starts_with("3 messages") && reason.contains(&command), "{reason}");
        gate.open.cancel();
        let operator = Operator::new(store);
        let selection = operator.select(&Filter::default()).await.unwrap();
        operator
            .redrive(&selection, &RedriveOptions::default(), &Actor::new("test", "dropped"))
            .await
            .unwrap();
        next.until_no_issue().await.unwrap();
        next.stop().await.unwrap();
        queue.delete().await.unwrap();
    };
    // With the later messages, the queue is never empty.
    tokio::join!(Box::pin(case(0)), Box::pin(case(5)));
}
