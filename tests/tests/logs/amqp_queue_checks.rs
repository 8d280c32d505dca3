//! Tests of the warnings about existing RabbitMQ queues whose arguments can lose messages, and about a message that
//! the broker has dropped.

use std::time::Duration;

use einmal::worker::{Lanes, WorkerConfig};
use einmal::{Context, Failure, MemoryStore, Policy};
use einmal_amqp::{AmqpConfig, AmqpWorker, Queues};
use einmal_services::proxy::Proxy;
use einmal_services::{Service, address_or_skip};
use einmal_tests::amqp::{Queue, declare, properties};
use einmal_tests::running::{Running, Runs, until};
use lapin::types::{AMQPValue, FieldTable};
use lapin::uri::AMQPUri;
use tokio_util::sync::CancellationToken;

use crate::capture::capture_logs;

fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

/// The arguments of a queue.
type Arguments<'a> = &'a [(&'a str, AMQPValue)];

/// Declares a queue with `arguments`, and returns the warnings that a worker logs when it checks that queue.
async fn warnings(address: &str, arguments: Arguments<'_>, has_dead_letter_queue: bool) -> Vec<String> {
    let logs = capture_logs();
    // The name is short, because the broker truncates its error messages.
    let queue = format!("q-{:08x}", rand::random::<u32>());
    let table = |arguments: Arguments<'_>| {
        let mut table = FieldTable::default();
        for (name, value) in arguments {
            table.insert((*name).into(), value.clone());
        }
        table
    };
    declare(address, &queue, table(arguments)).await.unwrap();
    if has_dead_letter_queue {
        declare(address, &format!("{queue}.dead-letter"), FieldTable::default()).await.unwrap();
    }
    let policy = Policy::builder().time_limit(Duration::from_secs(60)).build().unwrap();
    let config = AmqpConfig::builder(address, &queue).build().unwrap();
    let worker = AmqpWorker::builder(config).policy(policy).durable_retries(None);
    let running = Running::start(worker.build(MemoryStore::default(), Runs::default().counter()).unwrap());
    let checked =
        until("the queue check", || Ok(!logs.lines(&[&queue, "inspected the queue"]).is_empty())).await;
    checked.unwrap_or_else(|error| panic!("{error:#}: {:#?}", logs.lines(&["einmal_amqp", &queue])));
    running.stop().await.unwrap();
    logs.lines(&["WARN", &queue])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_warns_only_about_unsafe_queue_arguments() {
    let test = "worker_warns_only_about_unsafe_queue_arguments";
    let Some(address) = address_or_skip(Service::RabbitMq, test) else { return };
    let quorum = || ("x-queue-type", text("quorum"));
    let exchange = || ("x-dead-letter-exchange", text("amq.headers"));
    let limit = |limit| ("x-delivery-limit", AMQPValue::LongLongInt(limit));
    let ttl = || ("x-message-ttl", AMQPValue::LongInt(60_000));

    let safe_cases: [Arguments<'_>; 4] = [
        &[],
        &[quorum()],
        &[
            quorum(),
            exchange(),
            limit(12),
            ("x-overflow", text("reject-publish")),
            ("x-single-active-consumer", AMQPValue::Boolean(true)),
        ],
        &[
            exchange(),
            ttl(),
            ("x-max-length", AMQPValue::LongInt(7)),
            ("x-max-priority", AMQPValue::LongInt(3)),
        ],
    ];
    for arguments in safe_cases {
        assert_eq!(warnings(&address, arguments, true).await, Vec::<String>::new(), "{arguments:?}");
    }
    // The columns are the arguments, whether the dead-letter queue exists, and the expected warning.
    let unsafe_cases: [(Arguments<'_>, bool, &str); 4] = [
        (&[quorum(), exchange(), limit(7)], true, "drops a message after 7 returns"),
        (&[quorum(), limit(20)], true, "deletes the messages that are dropped by x-delivery-limit"),
        (&[ttl()], true, "deletes the messages that are dropped by x-message-ttl"),
        (&[], false, "does not exist, so a message that must be dead-lettered"),
    ];
    for (arguments, has_dead_letter_queue, expected_warning) in unsafe_cases {
        let warnings = warnings(&address, arguments, has_dead_letter_queue).await;
        assert!(
            warnings.len() == 1 && warnings.iter().all(|line| line.contains(expected_warning)),
            "{arguments:?}: {warnings:?}"
        );
    }
}

/// The worker reads a queue's arguments by declaring it with an invalid argument. That must not recreate a deleted
/// queue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn argument_probe_does_not_create_a_missing_queue() {
    let test = "argument_probe_does_not_create_a_missing_queue";
    let Some(address) = address_or_skip(Service::RabbitMq, test) else { return };
    for kind in ["classic", "quorum", "stream"] {
        let queue = format!("none-{:08x}", rand::random::<u32>());
        let mut table = FieldTable::default();
        table.insert("x-queue-type".into(), text(kind));
        table.insert("x-max-age".into(), text("1einmal"));
        let refused = declare(&address, &queue, table).await.unwrap_err();
        assert!(refused.to_string().contains("invalid arg 'x-max-age'"), "{kind}: {refused}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backed_up_message_that_is_not_redelivered_is_reported_and_reconnects_repeat_no_warning() {
    let test = "backed_up_message_that_is_not_redelivered_is_reported_and_reconnects_repeat_no_warning";
    let Some(address) = address_or_skip(Service::RabbitMq, test) else { return };
    let (logs, name) = (capture_logs(), format!("q-{:08x}", rand::random::<u32>()));
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), text("quorum"));
    arguments.insert("x-delivery-limit".into(), AMQPValue::LongLongInt(4));
    declare(&address, &name, arguments).await.unwrap();
    let broker = address.parse::<AMQPUri>().unwrap().authority;
    let proxy = Proxy::start(format!("{}:{}", broker.host, broker.port)).await.unwrap();
    let queue = Queue::watch(address, name.clone(), Queues::quorum()).await.unwrap();
    queue.send(b"x".to_vec(), properties("a")).await.unwrap();

    let finish = CancellationToken::new();
    let finished = finish.clone();
    let handler = move |_: Context| {
        let finished = finished.clone().cancelled_owned();
        async move {
            finished.await;
            Ok::<_, Failure>(bytes::Bytes::new())
        }
    };
    let config =
        AmqpConfig::builder(Service::RabbitMq.address_at("127.0.0.1", proxy.address().port()), &name);
    let worker = AmqpWorker::builder(config.build().unwrap())
        .worker(WorkerConfig { lanes: Lanes::Partition, ..WorkerConfig::default() });
    let running = Running::start(worker.build(MemoryStore::default(), handler).unwrap());
    for received in 1..=2 {
        running.until("a delivery", || Ok(running.worker().summary().received == received)).await.unwrap();
        proxy.cut();
    }
    running.until_degraded_by("it has a backup").await.unwrap();
    proxy.down();
    // The test removes the message from the queue. To the worker, this looks as if the broker had dropped it.
    queue.until_count(&name, 1).await.unwrap();
    assert_eq!(queue.take(&name).await.unwrap().len(), 1);
    proxy.resume();
    let reported = || Ok(!logs.lines(&["ERROR", &name, "not redelivered", "redrive", "count=1"]).is_empty());
    running.until("the warning", reported).await.unwrap();
    assert_eq!(logs.lines(&["WARN", &name, "has no dead-letter exchange"]).len(), 1);
    finish.cancel();
    running.stop().await.unwrap();
    queue.delete().await.unwrap();
}

#[tokio::test]
async fn returned_dead_letter_is_logged_with_its_id_and_the_command() {
    let logs = capture_logs();
    let Some(queue) = Queue::for_test("returned", Queues::classic()).await.unwrap() else { return };
    queue.send(b"{".to_vec(), properties("order-7")).await.unwrap();
    let reject = async |_: Context| Err::<(), _>(Failure::reject("invalid"));
    let worker = queue.worker(queue.config()).unwrap();
    let running = Running::start(worker.build(MemoryStore::default(), reject).unwrap());
    running.until_processed(1).await.unwrap();
    let dead_letter = queue.take(&queue.dead_letters()).await.unwrap().pop().unwrap();
    queue.send(dead_letter.data.clone(), dead_letter.properties.clone()).await.unwrap();
    queue.until_count(&queue.dead_letters(), 1).await.unwrap();
    running.stop().await.unwrap();
    let lines = logs.lines(&["WARN", &queue.name, "moved back"]).concat();
    assert!(lines.contains(r#"id="order-7""#) && lines.contains("`einmal redrive`"), "{lines}");
}
