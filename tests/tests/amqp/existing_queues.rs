//! Tests queues that the worker did not declare: with a delivery limit, without delay queues, or of the type stream.

use std::collections::HashSet;
use std::time::Duration;

use einmal::worker::{Lanes, Limits, WorkerConfig};
use einmal::{Context, Failure, MemoryStore};
use einmal_amqp::{AmqpConfig, AmqpWorker, Queues};
use einmal_services::proxy::Proxy;
use einmal_services::wait::until_async;
use einmal_services::{Service, address_or_skip};
use einmal_tests::amqp::{Queue, declare, header, properties};
use einmal_tests::running::{Running, Runs, WAIT_TIMEOUT};
use lapin::types::{AMQPValue, FieldTable};
use lapin::uri::AMQPUri;
use tokio::sync::watch;

type Arguments<'a> = &'a [(&'a str, AMQPValue)];

pub(crate) fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

/// Declares a queue with these arguments, independently of any worker.
pub(crate) async fn existing_queue(test: &str, arguments: Arguments<'_>) -> Option<Queue> {
    let address = address_or_skip(Service::RabbitMq, test)?;
    let name = format!("{}-{:08x}", test.get(..40).unwrap_or(test), rand::random::<u32>());
    let mut table = FieldTable::default();
    for (name, value) in arguments {
        table.insert((*name).into(), value.clone());
    }
    declare(&address, &name, table).await.unwrap();
    Some(Queue::watch(address, name, Queues::quorum()).await.unwrap())
}

/// Starts a proxy to the queue's broker, and returns it with the address that goes through it.
pub(crate) async fn proxy_to(queue: &Queue) -> (Proxy, String) {
    let uri: AMQPUri = queue.address.parse().unwrap();
    let proxy = Proxy::start(format!("{}:{}", uri.authority.host, uri.authority.port)).await.unwrap();
    let address = Service::RabbitMq.address_at("127.0.0.1", proxy.address().port());
    (proxy, address)
}

/// Cuts the connection `times` times. Each time it waits until the messages are requeued, and then until they are
/// redelivered.
async fn cut(queue: &Queue, proxy: &Proxy, running: &Running<AmqpWorker>, messages: usize, times: i64) {
    let received = || running.worker().summary().received;
    for _ in 0..times {
        proxy.down();
        until_at_least(queue, messages).await;
        running
            .until("the worker to notice the lost connection", || Ok(!running.worker().health().read().ready))
            .await
            .unwrap();
        let before = received();
        proxy.resume();
        running.until("the redeliveries", || Ok(received() >= before + messages as u64)).await.unwrap();
    }
}

/// Waits for at least `messages` messages. There can be more, because a republished message exists twice if its ack
/// is lost.
async fn until_at_least(queue: &Queue, messages: usize) {
    let is_reached = async || queue.count(&queue.name).await.unwrap() as usize >= messages;
    until_async("the messages to be in the queue", WAIT_TIMEOUT, is_reached).await;
}

/// The broker counts each lost connection against all prefetched messages, and drops those that exceed `limit`.
async fn outlives_lost_connections(test: &str, limit: i64, lanes: Lanes) {
    const MESSAGES: usize = 20;
    let arguments = [("x-queue-type", text("quorum")), ("x-delivery-limit", AMQPValue::LongLongInt(limit))];
    let Some(queue) = existing_queue(test, &arguments).await else { return };
    let (proxy, address) = proxy_to(&queue).await;
    for number in 0..MESSAGES {
        queue.send(b"x".to_vec(), properties(&format!("{number:02}"))).await.unwrap();
    }
    let ((open, opened), runs) = (watch::channel(false), Runs::default());
    let order = std::sync::Arc::new(std::sync::Mutex::new(Vec::new()));
    let handler = {
        let (runs, order) = (runs.clone(), order.clone());
        move |context: Context| {
            let (runs, order, mut opened) = (runs.clone(), order.clone(), opened.clone());
            async move {
                runs.note(context.key().id().as_str());
                order.lock().unwrap().push(context.key().id().as_str().to_owned());
                opened.wait_for(|open| *open).await.unwrap();
                Ok::<(), Failure>(())
            }
        }
    };
    // With one handler slot, one message runs and all others wait.
    let limits = Limits { handlers: 1, ..Limits::default() };
    let config = AmqpConfig::builder(&address, &queue.name).build().unwrap();
    let worker =
        AmqpWorker::builder(config).worker(WorkerConfig { lanes, limits, ..WorkerConfig::default() });
    let running = Running::start(worker.build(MemoryStore::default(), handler).unwrap());
    running.until("the first delivery", || Ok(running.worker().summary().received > 0)).await.unwrap();
    cut(&queue, &proxy, &running, MESSAGES, limit + 3).await;
    open.send_replace(true);
    running.until("all to run", || Ok(runs.ids() == MESSAGES)).await.unwrap();
    running
        .until("all deliveries to finish", || Ok(running.worker().summary().in_flight == 0))
        .await
        .unwrap();
    running.until_no_issue().await.unwrap();
    running.stop().await.unwrap();
    let once = runs.once().unwrap();
    if lanes != Lanes::None {
        assert_eq!(*order.lock().unwrap(), once);
    }
    queue.delete().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_connections_do_not_exhaust_the_delivery_limit() {
    let test = "lost_connections_do_not_exhaust_the_delivery_limit";
    outlives_lost_connections(test, 4, Lanes::None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_connections_keep_the_order_and_do_not_exhaust_the_delivery_limit() {
    let test = "lost_connections_keep_the_order_and_do_not_exhaust_the_delivery_limit";
    outlives_lost_connections(test, 6, Lanes::Partition).await;
}

/// The messages wait for a missing dead-letter queue, while lost connections count towards their delivery limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_messages_survive_the_delivery_limit_until_the_dead_letter_queue_exists() {
    const MESSAGES: usize = 10;
    let test = "rejected_messages_survive_the_delivery_limit_until_the_dead_letter_queue_exists";
    let arguments = [("x-queue-type", text("quorum")), ("x-delivery-limit", AMQPValue::LongLongInt(4))];
    let Some(queue) = existing_queue(test, &arguments).await else { return };
    let (proxy, address) = proxy_to(&queue).await;
    for number in 0..MESSAGES {
        queue.send(b"x".to_vec(), properties(&number.to_string())).await.unwrap();
    }
    let runs = Runs::default();
    let handler = {
        let runs = runs.clone();
        move |context: Context| {
            runs.note(context.key().id().as_str());
            std::future::ready(Err::<(), _>(Failure::reject("bad")))
        }
    };
    let config = AmqpConfig::builder(&address, &queue.name).build().unwrap();
    let worker = AmqpWorker::builder(config).build(MemoryStore::default(), handler).unwrap();
    let running = Running::start(worker);
    running.until("all to run", || Ok(runs.ids() == MESSAGES)).await.unwrap();
    cut(&queue, &proxy, &running, MESSAGES, 7).await;
    declare(&queue.address, &queue.dead_letters(), FieldTable::default()).await.unwrap();
    let mut dead_letters = HashSet::new();
    while dead_letters.len() < MESSAGES {
        queue.until_filled(&queue.dead_letters()).await.unwrap();
        let more = queue.take(&queue.dead_letters()).await.unwrap();
        dead_letters.extend(more.iter().map(|dead_letter| header(dead_letter, "einmal-id")));
    }
    running
        .until("all deliveries to finish", || Ok(running.worker().summary().in_flight == 0))
        .await
        .unwrap();
    running.stop().await.unwrap();
    assert_eq!(runs.once().unwrap().len(), MESSAGES);
    queue.delete().await.unwrap();
}

/// A stream does not requeue messages, and each new consumer starts at its end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_is_refused_with_its_name() {
    let test = "stream_is_refused_with_its_name";
    let Some(queue) = existing_queue(test, &[("x-queue-type", text("stream"))]).await else { return };
    let config = AmqpConfig::builder(&queue.address, &queue.name).build().unwrap();
    let runs = Runs::default();
    let worker = AmqpWorker::builder(config).build(MemoryStore::default(), runs.counter()).unwrap();
    let error = Running::start(worker).end().await.unwrap_err().to_string();
    assert!(error.contains("stream") && error.contains(&queue.name), "{error}");
    queue.delete().await.unwrap();
}

/// More messages than the prefetch wait for a retry, each for longer than this test's timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_that_wait_for_a_retry_block_no_others() {
    const BAD: usize = 300;
    const GOOD: usize = 100;
    let test = "messages_that_wait_for_a_retry_block_no_others";
    for kind in ["quorum", "classic"] {
        let Some(queue) = existing_queue(test, &[("x-queue-type", text(kind))]).await else { return };
        for number in 0..BAD {
            queue.send(b"x".to_vec(), properties(&format!("bad-{number}"))).await.unwrap();
        }
        for number in 0..GOOD {
            queue.send(b"x".to_vec(), properties(&format!("good-{number}"))).await.unwrap();
        }
        let (runs, good) = (Runs::default(), Runs::default());
        let handler = {
            let (runs, good) = (runs.clone(), good.clone());
            move |context: Context| {
                let id = context.key().id().as_str();
                let is_good = id.starts_with("good");
                if is_good { &good } else { &runs }.note(id);
                std::future::ready(match is_good {
                    true => Ok(()),
                    false => Err(Failure::retry_after(Duration::from_secs(300))),
                })
            }
        };
        let config = AmqpConfig::builder(&queue.address, &queue.name).build().unwrap();
        let worker = AmqpWorker::builder(config).build(MemoryStore::default(), handler).unwrap();
        let running = Running::start(worker);
        running.until("the good messages to run", || Ok(good.ids() == GOOD)).await.unwrap();
        running.until("the failing messages to run", || Ok(runs.ids() == BAD)).await.unwrap();
        running.stop().await.unwrap();
        assert_eq!((good.once().unwrap().len(), runs.once().unwrap().len()), (GOOD, BAD));
        // None of the waiting messages may be lost.
        until_at_least(&queue, BAD).await;
        queue.delete().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auxiliary_queues_are_declared_for_an_existing_queue() {
    let test = "auxiliary_queues_are_declared_for_an_existing_queue";
    let bounded = [("x-max-length", AMQPValue::LongLongInt(9)), ("x-overflow", text("reject-publish"))];
    let Some(queue) = existing_queue(test, &bounded).await else { return };
    queue.send(b"x".to_vec(), properties("a")).await.unwrap();
    let start = |queues| {
        let config = AmqpConfig::builder(&queue.address, &queue.name).declare(queues).build().unwrap();
        let fails = |_: Context| async { Err::<(), _>(Failure::retry_after(Duration::from_secs(300))) };
        Running::start(AmqpWorker::builder(config).build(MemoryStore::default(), fails).unwrap())
    };
    let refused = start(Queues::quorum()).end().await.unwrap_err().to_string();
    assert!(refused.contains("only_beside"), "{refused}");
    let running = start(Queues::classic().only_beside());
    running.until("the requeue", || Ok(running.worker().summary().not_yet > 0)).await.unwrap();
    let delay = format!("{}.delay-60000", queue.name);
    queue.until_count(&delay, 1).await.unwrap();
    // The delay queue must be a quorum queue, because a classic one would lose messages while the main queue is full.
    let mut as_classic = FieldTable::default();
    as_classic.insert("x-message-ttl".into(), AMQPValue::LongLongInt(60_000));
    as_classic.insert("x-dead-letter-exchange".into(), text(""));
    as_classic.insert("x-dead-letter-routing-key".into(), text(&queue.name));
    let refused = declare(&queue.address, &delay, as_classic).await.unwrap_err().to_string();
    assert!(refused.contains("at-least-once") || refused.contains("quorum"), "{refused}");
    assert_eq!(queue.count(&queue.dead_letters()).await.unwrap(), 0);
    running.stop().await.unwrap();
    queue.delete().await.unwrap();
}

/// With `x-max-length`, a republished copy would push another message out, so none is published. With priorities, the
/// copy is delivered first again. In both cases the retries keep the prefetch full.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_that_fill_the_prefetch_are_reported_and_displace_no_message() {
    let test = "retries_that_fill_the_prefetch_are_reported_and_displace_no_message";
    for (argument, is_republished) in [("x-max-length", false), ("x-max-priority", true)] {
        let Some(queue) = existing_queue(test, &[(argument, AMQPValue::LongInt(5))]).await else { return };
        let config = AmqpConfig::builder(&queue.address, &queue.name).prefetch(4).build().unwrap();
        let fails = |_: Context| async { Err::<(), _>(Failure::retry_after(Duration::from_secs(300))) };
        let running =
            Running::start(AmqpWorker::builder(config).build(MemoryStore::default(), fails).unwrap());
        for number in 0..5 {
            queue.send(b"x".to_vec(), properties(&number.to_string()).with_priority(5)).await.unwrap();
        }
        running.until_degraded_by("wait for their retry").await.unwrap();
        assert_eq!(running.stop().await.unwrap().not_yet > 0, is_republished);
        until_at_least(&queue, 5).await;
        queue.delete().await.unwrap();
    }
}
