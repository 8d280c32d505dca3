//! Tests that a worker fits the exchanges, bindings, queues and timeouts that a broker already has.

use std::time::Duration;

use einmal::{Context, Failure, MemoryStore, Policy};
use einmal_amqp::ExchangeKind::{Headers, Topic};
use einmal_amqp::{AmqpConfig, AmqpConfigBuilder, AmqpWorker, Queues};
use einmal_test_support::logs::Logs;
use einmal_tests::amqp::{Queue, properties};
use einmal_tests::running::{Running, Runs};
use lapin::options::{BasicPublishOptions, ExchangeDeclareOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use tracing::Level;

use crate::bindings::start;
use crate::existing_queues::text;

const SHARED: &str = "shared";

fn table(name: &str, value: AMQPValue) -> FieldTable {
    let mut table = FieldTable::default();
    table.insert(name.into(), value);
    table
}

fn shared_exchange() -> (ExchangeDeclareOptions, FieldTable) {
    let options = ExchangeDeclareOptions { auto_delete: true, ..ExchangeDeclareOptions::default() };
    (options, table("alternate-exchange", text("unrouted")))
}

fn shared_queue() -> (QueueDeclareOptions, FieldTable) {
    (QueueDeclareOptions::default(), table("x-max-priority", AMQPValue::LongInt(5)))
}

/// Starts a worker whose queue and exchange are transient, on a broker that another test restarts.
pub(crate) async fn start_transient(address: &str) -> Running<AmqpWorker> {
    let (exchange, queue) = (shared_exchange(), shared_queue());
    let config = AmqpConfig::builder(address, SHARED).declare(Queues::classic()).bind(SHARED, "#");
    let config = config.declare_exchange_with(SHARED, Topic, exchange.0, exchange.1);
    let builder = AmqpWorker::builder(config.declare_queue_with(queue.0, queue.1).build().unwrap());
    let running = Running::start(builder.build(MemoryStore::default(), Runs::default().counter()).unwrap());
    publish_as_another_program(address, "before", &running, 1).await;
    running
}

/// Declares the exchange and the queue after the worker, which the broker refuses if their options differ.
pub(crate) async fn publish_as_another_program(
    address: &str,
    id: &str,
    running: &Running<AmqpWorker>,
    total: usize,
) {
    let observer = Queue::watch(address.to_owned(), SHARED.to_owned(), Queues::classic()).await.unwrap();
    observer.until_has_consumer().await.unwrap();
    let (channel, exchange, queue) = (observer.channel(), shared_exchange(), shared_queue());
    channel.exchange_declare(SHARED.into(), Topic, exchange.0, exchange.1).await.unwrap();
    channel.queue_declare(SHARED.into(), queue.0, queue.1).await.unwrap();
    assert!(observer.route(SHARED, id).await.unwrap());
    running.until_processed(total).await.unwrap();
}

#[tokio::test]
async fn binding_arguments_select_the_messages_of_a_headers_exchange() {
    let Some(queue) = Queue::for_test("headers", Queues::classic()).await.unwrap() else { return };
    let name = queue.name.as_str();
    let config =
        queue.config().declare_exchange(name, Headers).bind_with(name, "", table("region", text("eu")));
    let (running, runs) = start(&queue, config).await;
    for region in ["us", "eu"] {
        let properties = properties(region).with_headers(table("region", text(region)));
        let sent = queue.channel().basic_publish(
            name.into(),
            "".into(),
            BasicPublishOptions::default(),
            b"{}",
            properties,
        );
        sent.await.unwrap().await.unwrap();
    }
    running.until("the matching message", || Ok(runs.count("eu") == 1)).await.unwrap();
    assert_eq!(running.stop().await.unwrap().received, 1);
}

#[tokio::test]
async fn binding_or_declaration_that_does_not_fit_the_exchange_causes_a_warning() {
    const ALL: &str = "receives all of its messages";
    const OPTIONS: &str = "declare_exchange_with";
    let Some(queue) = Queue::for_test("unfit", Queues::classic()).await.unwrap() else { return };
    let [headers, topic] = ["h", "t"].map(|suffix| format!("{}.{suffix}", queue.name));
    let transient = ExchangeDeclareOptions::default();
    for (name, kind) in [(&headers, Headers), (&topic, Topic)] {
        let declared =
            queue.channel().exchange_declare(name.as_str().into(), kind, transient, FieldTable::default());
        declared.await.unwrap();
    }
    let cases: [(AmqpConfigBuilder, &[&str]); 6] = [
        (queue.config().bind("amq.headers", "eu"), &[ALL]),
        (queue.config().bind(&headers, "eu").declare_exchange(&headers, Headers), &[ALL, OPTIONS]),
        (queue.config().bind_with(&headers, "", FieldTable::default()), &[]),
        (queue.config().bind(&topic, "eu"), &[]),
        (queue.config().declare_exchange(&topic, Topic), &[OPTIONS]),
        (queue.config().declare_exchange_with(&topic, Topic, transient, FieldTable::default()), &[]),
    ];
    for (case, (config, expected)) in cases.into_iter().enumerate() {
        let logs = Logs::default();
        let _capture = tracing::dispatcher::set_default(&logs.subscriber(Level::WARN));
        start(&queue, config).await.0.stop().await.unwrap();
        let found = Vec::from_iter([ALL, OPTIONS].into_iter().filter(|text| logs.count(&[text]) == 1));
        assert_eq!(found, expected, "case {case}: {}", logs.text());
    }
}

#[tokio::test]
async fn existing_queue_is_used_as_it_is_and_invalid_arguments_are_refused() {
    let Some(queue) = Queue::for_test("custom", Queues::classic()).await.unwrap() else { return };
    let declare = async |name: &str, arguments| {
        let config = AmqpConfig::builder(&queue.address, name);
        config
            .declare_queue_with(QueueDeclareOptions::durable(), arguments)
            .build()
            .unwrap()
            .declare_queues(None)
            .await
    };
    declare(&queue.name, shared_queue().1).await.unwrap();
    let error =
        declare(&format!("{}.new", queue.name), table("x-message-ttl", text("soon"))).await.unwrap_err();
    assert!(error.to_string().contains("refuses the options of `declare_queue_with`"), "{error}");
}

#[test]
fn contradictory_options_are_refused_at_build_time() {
    let config = || AmqpConfig::builder("amqp://127.0.0.1:1", "billing");
    let (exchange, queue) = (shared_exchange(), shared_queue());
    let exclusive = QueueDeclareOptions { exclusive: true, ..queue.0 };
    let single_active = Queues::quorum().single_active_consumer();
    for (config, expected) in [
        (config().declare_queue_with(exclusive, FieldTable::default()), "exclusive"),
        (config().declare_queue_with(queue.0, queue.1).declare(single_active), "x-single-active-consumer"),
        (
            config().declare_exchange("a", Topic).declare_exchange_with("a", Topic, exchange.0, exchange.1),
            "two sets",
        ),
    ] {
        let error = config.build().unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn only_the_default_time_limit_adapts_to_the_consumer_timeout() {
    const TIMEOUT: Duration = Duration::from_secs(1);
    let Some(queue) = Queue::for_test("adapts", Queues::classic()).await.unwrap() else { return };
    let builder = || queue.worker(queue.config().consumer_timeout(TIMEOUT)).unwrap();
    let policy = Policy::builder().time_limit(Policy::default().time_limit()).build().unwrap();
    let refused = builder().policy(policy).build(MemoryStore::default(), Runs::default().counter());
    assert_eq!(refused.unwrap_err().field(), "time_limit");

    let logs = Logs::default();
    let _capture = tracing::dispatcher::set_default(&logs.subscriber(Level::WARN));
    let hang = |_: Context| std::future::pending::<Result<(), Failure>>();
    let running = Running::start(builder().drain(TIMEOUT / 10).build(MemoryStore::default(), hang).unwrap());
    queue.publish(0..1).await.unwrap();
    running
        .until("the time limit", || Ok(logs.count(&["exceeded its time limit", "900ms"]) > 0))
        .await
        .unwrap();
    running.stop().await.unwrap();
}
