//! Checks that no message is lost to the delivery limit of a quorum queue, which counts every return whether or not
//! the message ran.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal::worker::{Lanes, Limits, WorkerConfig};
use einmal::{Context, DedupStore, Failure, Handler, MemoryStore};
use einmal_amqp::{AmqpConfig, AmqpConfigBuilder, AmqpWorker, Queues};
use einmal_services::proxy::Proxy;
use einmal_services::rabbitmq::Release;
use einmal_services::wait::until_async;
use einmal_testkit::FaultyStore;
use einmal_tests::amqp::{Queue, declare, header, properties};
use einmal_tests::amqp_broker::DedicatedBroker;
use einmal_tests::running::{Running, WAIT_TIMEOUT};
use lapin::types::{AMQPValue, FieldTable};
use tokio_util::sync::CancellationToken;

use crate::existing_queues::{existing_queue, proxy_to, text};

/// A handler that records the IDs in the order in which they start, and finishes only once `open` is cancelled.
#[derive(Clone, Default)]
pub(crate) struct Gate {
    pub(crate) open: CancellationToken,
    started: Arc<Mutex<Vec<String>>>,
}

impl Gate {
    /// Starts a worker with one handler slot, so that all other prefetched messages wait.
    pub(crate) fn start(
        &self,
        config: AmqpConfigBuilder,
        lanes: Lanes,
        store: impl DedupStore,
    ) -> Running<AmqpWorker> {
        let limits = Limits { handlers: 1, ..Limits::default() };
        let worker = AmqpWorker::builder(config.build().unwrap());
        let worker = worker.worker(WorkerConfig { lanes, limits, ..WorkerConfig::default() });
        Running::start(worker.build(store, self.handler()).unwrap())
    }

    pub(crate) fn handler(&self) -> impl Handler + use<> {
        let gate = self.clone();
        move |context: Context| {
            gate.started.lock().unwrap().push(context.key().id().as_str().to_owned());
            let opened = gate.open.clone().cancelled_owned();
            async move {
                opened.await;
                Ok::<_, Failure>(bytes::Bytes::from("done"))
            }
        }
    }

    pub(crate) fn started(&self) -> Vec<String> {
        self.started.lock().unwrap().clone()
    }
}

/// Sends one message for each of `numbers`, and returns their IDs.
pub(crate) async fn send(queue: &Queue, numbers: std::ops::Range<usize>) -> Vec<String> {
    let ids: Vec<_> = numbers.map(|number| format!("{number:02}")).collect();
    for id in &ids {
        queue.send(b"x".to_vec(), properties(id)).await.unwrap();
    }
    ids
}

/// Cuts the connection, and waits until the worker has received that many `messages` again.
pub(crate) async fn cut(proxy: &Proxy, running: &Running<AmqpWorker>, messages: u64) {
    let before = running.worker().summary().received;
    proxy.cut();
    running
        .until("redeliveries", || Ok(running.worker().summary().received >= before + messages))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_during_a_store_outage_do_not_count_towards_the_delivery_limit() {
    let test = "restarts_during_a_store_outage_do_not_count_towards_the_delivery_limit";
    for lanes in [Lanes::None, Lanes::Partition] {
        let arguments = [
            ("x-queue-type", text("quorum")),
            // The first return drops a message.
            ("x-delivery-limit", AMQPValue::LongLongInt(0)),
            ("x-single-active-consumer", AMQPValue::Boolean(lanes != Lanes::None)),
        ];
        let Some(queue) = existing_queue(test, &arguments).await else { return };
        let (ids, gate) = (send(&queue, 0..5).await, Gate::default());
        let store = Arc::new(FaultyStore::new(MemoryStore::default()));
        let start =
            || gate.start(AmqpConfig::builder(&queue.address, &queue.name), lanes, Arc::clone(&store));
        gate.open.cancel();
        store.faults().down(true);
        for _ in 0..2 {
            let running = start();
            running.until_not_ready("the store ").await.unwrap();
            assert_eq!(running.stop().await.unwrap().received, 0);
        }
        let running = start();
        running.until_not_ready("the store ").await.unwrap();
        store.faults().down(false);
        running.until_processed(ids.len()).await.unwrap();
        running.until_no_issue().await.unwrap();
        running.stop().await.unwrap();
        assert_eq!(gate.started().into_iter().collect::<BTreeSet<_>>(), ids.into_iter().collect());
        queue.delete().await.unwrap();
    }
}

/// If workers kept their consumers, the messages of a restarting worker would pass through all other workers, and
/// each of these deliveries would count towards the delivery limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_worker_has_no_consumer_while_the_store_is_down() {
    let test = "running_worker_has_no_consumer_while_the_store_is_down";
    let case = async |lanes, prefetched: usize| {
        let arguments = [
            ("x-queue-type", text("quorum")),
            ("x-delivery-limit", AMQPValue::LongLongInt(0)),
            ("x-single-active-consumer", AMQPValue::Boolean(lanes != Lanes::None)),
        ];
        let Some(queue) = existing_queue(test, &arguments).await else { return };
        let (gate, store) = (Gate::default(), FaultyStore::new(MemoryStore::default()));
        let faults = store.faults();
        let running = gate.start(AmqpConfig::builder(&queue.address, &queue.name), lanes, store);
        queue.until_has_consumer().await.unwrap();
        send(&queue, 0..prefetched).await;
        running
            .until("deliveries", || Ok(running.worker().summary().received == prefetched as u64))
            .await
            .unwrap();
        faults.down(true);
        running.until_not_ready("while the store is unavailable").await.unwrap();
        // The broker counts a cancelled consumer until its messages are settled.
        until_async("the consumer to be removed", WAIT_TIMEOUT, async || {
            prefetched > 0 || queue.consumers().await.unwrap() == 0
        })
        .await;
        send(&queue, prefetched..6).await;
        queue.until_count(&queue.name, 6 - prefetched).await.unwrap();
        faults.down(false);
        gate.open.cancel();
        running.until("all to run", || Ok(running.worker().summary().ran_ok == 6)).await.unwrap();
        running.until_no_issue().await.unwrap();
        assert_eq!(running.stop().await.unwrap().received, 6, "a message was redelivered");
        queue.delete().await.unwrap();
    };
    tokio::join!(case(Lanes::None, 3), case(Lanes::None, 0), case(Lanes::Partition, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_queue_that_refuses_the_republished_message_loses_none() {
    let test = "full_queue_that_refuses_the_republished_message_loses_none";
    let arguments = [
        ("x-queue-type", text("quorum")),
        ("x-delivery-limit", AMQPValue::LongLongInt(4)),
        ("x-max-length", AMQPValue::LongLongInt(5)),
        ("x-overflow", text("reject-publish")),
    ];
    let Some(queue) = existing_queue(test, &arguments).await else { return };
    declare(&queue.address, &queue.dead_letters(), FieldTable::default()).await.unwrap();
    let ((proxy, address), gate, store) = (proxy_to(&queue).await, Gate::default(), MemoryStore::default());
    let mut sent: BTreeSet<_> = send(&queue, 0..2).await.into_iter().collect();
    let running =
        gate.start(AmqpConfig::builder(address, &queue.name).prefetch(2), Lanes::None, store.clone());
    running.until("the prefetch", || Ok(running.worker().summary().received == 2)).await.unwrap();
    for _ in 0..5 {
        // The producer keeps the queue full.
        let mut id = format!("{:02}", sent.len());
        while queue.send(b"x".to_vec(), properties(&id)).await.is_ok() {
            sent.insert(id);
            id = format!("{:02}", sent.len());
        }
        cut(&proxy, &running, 2).await;
    }
    let dead_letters = queue.take(&queue.dead_letters()).await.unwrap();
    assert!(!dead_letters.is_empty(), "nothing was dead-lettered");
    for dead_letter in &dead_letters {
        assert!(header(dead_letter, "einmal-detail").unwrap().contains("delivery limit"));
        sent.remove(dead_letter.properties.message_id().as_ref().unwrap().as_str());
    }
    gate.open.cancel();
    running
        .until("all others to run", || Ok(sent.is_subset(&gate.started().into_iter().collect())))
        .await
        .unwrap();
    let operator = Operator::new(store);
    until_async("the backups to be removed", WAIT_TIMEOUT, async || {
        operator.dead_letters(&Filter::default(), 99).await.unwrap().is_empty()
    })
    .await;
    running.until_no_issue().await.unwrap();
    running.stop().await.unwrap();
    queue.delete().await.unwrap();
}

/// The messages are backed up well below the queue's `x-delivery-limit`, because a RabbitMQ policy could have set a
/// lower limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ordered_messages_that_the_store_cannot_back_up_are_copied_to_the_dead_letter_queue_once() {
    let test = "ordered_messages_that_the_store_cannot_back_up_are_copied_to_the_dead_letter_queue_once";
    let arguments = [("x-queue-type", text("quorum")), ("x-delivery-limit", AMQPValue::LongLongInt(20))];
    let Some(queue) = existing_queue(test, &arguments).await else { return };
    declare(&queue.address, &queue.dead_letters(), FieldTable::default()).await.unwrap();
    let ((proxy, address), gate) = (proxy_to(&queue).await, Gate::default());
    let (ids, store) = (send(&queue, 0..MESSAGES).await, FaultyStore::new(MemoryStore::default()));
    let faults = store.faults();
    faults.settles_down(true);
    let running = gate.start(AmqpConfig::builder(address, &queue.name), Lanes::Partition, store);
    return_up_to_policy_limit(&proxy, &running).await;
    running.until_degraded_by("backup in the dead-letter queue").await.unwrap();
    assert_eq!(queue.take(&queue.dead_letters()).await.unwrap().len(), MESSAGES);
    faults.clear();
    gate.open.cancel();
    running.until("all to run", || Ok(running.worker().summary().ran_ok == MESSAGES as u64)).await.unwrap();
    running.stop().await.unwrap();
    assert_eq!(gate.started(), ids);
    queue.delete().await.unwrap();
}

/// The delivery limit that the RabbitMQ policy sets.
const POLICY_LIMIT: usize = 4;
const MESSAGES: usize = 5;

/// One broker serves all cases, because starting it takes longer than they do.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limit_from_a_policy_and_missing_write_permission_lose_no_message() {
    let test = "limit_from_a_policy_and_missing_write_permission_lose_no_message";
    let Some(broker) = DedicatedBroker::for_test(test, Release::Four, "").await.unwrap() else { return };
    let setup = format!(
        r#"rabbit_policy:set(<<"/">>, <<"limit">>, <<".*">>, [{{<<"delivery-limit">>, {POLICY_LIMIT}}}], 0, <<"queues">>, <<"test">>),
        rabbit_auth_backend_internal:add_user(<<"reader">>, <<"secret">>, <<"test">>),
        rabbit_auth_backend_internal:set_permissions(<<"reader">>, <<"/">>, <<"^$">>, <<"^$">>, <<".*">>, <<"test">>),
        rabbit_auth_backend_internal:add_user(<<"nobody">>, <<"secret">>, <<"test">>),
        rabbit_auth_backend_internal:set_permissions(<<"nobody">>, <<"/">>, <<"^$">>, <<"^$">>, <<"^$">>, <<"test">>)."#
    );
    broker.control(&["eval", &setup]).await.unwrap();
    tokio::join!(
        returned_below_the_limit_keeps_order_and_leaves_no_backup(&broker),
        dropped_by_the_broker_can_be_redriven(&broker, "ordered", Lanes::Partition, ("guest", "guest")),
        dropped_by_the_broker_can_be_redriven(&broker, "read-only", Lanes::None, ("reader", "secret")),
        reply_health_issue_clears_when_its_channel_ends(&broker),
        crate::check::on_rabbitmq_4(&broker),
        Box::pin(crate::bindings::on_rabbitmq_4(&broker)),
    );
}

async fn quorum_queue(broker: &DedicatedBroker, name: &str) -> Queue {
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), text("quorum"));
    declare(&broker.direct(), name, arguments).await.unwrap();
    Queue::watch(broker.direct(), name.to_owned(), Queues::quorum()).await.unwrap()
}

/// Cuts the connection [`POLICY_LIMIT`] times, so that one more return would make the broker drop the messages.
async fn return_up_to_policy_limit(proxy: &Proxy, running: &Running<AmqpWorker>) {
    running
        .until("the prefetch", || Ok(running.worker().summary().received == MESSAGES as u64))
        .await
        .unwrap();
    for _ in 0..POLICY_LIMIT {
        cut(proxy, running, MESSAGES as u64).await;
    }
}

async fn returned_below_the_limit_keeps_order_and_leaves_no_backup(broker: &DedicatedBroker) {
    let queue = quorum_queue(broker, "survives").await;
    let ((proxy, address), gate, store) = (proxy_to(&queue).await, Gate::default(), MemoryStore::default());
    let mut ids = send(&queue, 0..MESSAGES).await;
    let running = gate.start(AmqpConfig::builder(address, &queue.name), Lanes::Partition, store.clone());
    return_up_to_policy_limit(&proxy, &running).await;
    let operator = Operator::new(store);
    assert_eq!(operator.dead_letters(&Filter::default(), 99).await.unwrap().len(), MESSAGES);
    running.until_degraded_by("delivery limit").await.unwrap();
    ids.extend(send(&queue, MESSAGES..MESSAGES + 2).await);
    gate.open.cancel();
    running.until("all to run", || Ok(running.worker().summary().ran_ok == ids.len() as u64)).await.unwrap();
    running.until_processed(ids.len()).await.unwrap();
    running.stop().await.unwrap();
    assert_eq!(gate.started(), ids);
    assert_eq!(operator.dead_letters(&Filter::default(), 99).await.unwrap().len(), 0);
}

async fn dropped_by_the_broker_can_be_redriven(
    broker: &DedicatedBroker,
    name: &str,
    lanes: Lanes,
    login: (&str, &str),
) {
    let queue = quorum_queue(broker, name).await;
    let ((proxy, address), gate, store) = (proxy_to(&queue).await, Gate::default(), MemoryStore::default());
    let ids = send(&queue, 0..MESSAGES).await;
    let config = AmqpConfig::builder(address, name).user(login.0).password(login.1);
    let running = gate.start(config, lanes, store.clone());
    return_up_to_policy_limit(&proxy, &running).await;
    proxy.down();
    until_async("the consumer to be removed", WAIT_TIMEOUT, async || queue.consumers().await.unwrap() == 0)
        .await;
    assert_eq!(queue.count(name).await.unwrap(), 0, "the broker must have dropped all messages");
    running.until_not_ready("not consuming").await.unwrap();
    proxy.resume();
    gate.open.cancel();
    running.until_processed(MESSAGES).await.unwrap();

    let operator = Operator::new(store);
    let selection = operator.select(&Filter::default()).await.unwrap();
    assert_eq!(selection.len(), MESSAGES, "{name}");
    operator.redrive(&selection, &RedriveOptions::default(), &Actor::new("test", "dropped")).await.unwrap();
    running.until("all to run", || Ok(running.worker().summary().ran_ok == MESSAGES as u64)).await.unwrap();
    running.stop().await.unwrap();
    let mut started = gate.started();
    started.sort();
    assert_eq!(started, ids);
}

async fn reply_health_issue_clears_when_its_channel_ends(broker: &DedicatedBroker) {
    let (queue, gate) = (quorum_queue(broker, "requests").await, Gate::default());
    queue.send(b"x".to_vec(), properties("a").with_reply_to("client".into())).await.unwrap();
    gate.open.cancel();
    let config = AmqpConfig::builder(broker.direct(), "requests").user("reader").password("secret");
    let running = gate.start(config.replies(true), Lanes::None, MemoryStore::default());
    running.until_degraded_by("ACCESS_REFUSED").await.unwrap();
    queue.delete().await.unwrap();
    quorum_queue(broker, "requests").await;
    running.until_no_issue().await.unwrap();
    running.stop().await.unwrap();
}
