//! The RabbitMQ setups in which a worker can't work or loses messages. The check and the worker must agree on each.

use std::time::Duration;

use einmal::check::Severity;
use einmal::{MemoryStore, Policy};
use einmal_amqp::{AmqpConfig, AmqpWorker, DeadLetterQueue, Delays};
use einmal_services::{Service, address_or_skip};
use einmal_tests::running::{Running, Runs, WAIT_TIMEOUT};
use lapin::options::{QueueDeclareOptions, QueueDeleteOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Connection, ConnectionProperties};

use crate::capture::capture_logs;

// The suffixes of the three queues.
const MAIN: &str = "";
const DLQ: &str = ".dead-letter";
const DELAY: &str = ".delay-5000";

/// The queue that differs from a sound setup, its flags and arguments, and the problem. `@` is the main queue.
/// Arguments after `|` are added to the delay queue.
const SETUPS: [(&str, &str, &str); 23] = [
    (MAIN, "", ""),
    (MAIN, "transient", "is transient"),
    (MAIN, "auto-delete", "is auto-delete"),
    (MAIN, "exclusive", "exclusive"),
    (MAIN, "expires=600000", "has x-expires"),
    (MAIN, "message-ttl=1000", "dropped by x-message-ttl"),
    (MAIN, "max-length-bytes=9", "dropped by x-max-length-bytes"),
    (MAIN, "max-length=9 dead-letter-exchange=@.typo", "typo\", which does not exist"),
    (
        MAIN,
        "max-length=9 dead-letter-exchange= dead-letter-routing-key=@.typo",
        "typo\", which does not exist",
    ),
    (MAIN, "max-length=9 dead-letter-exchange= dead-letter-routing-key=@.dead-letter", ""),
    (DLQ, "transient", "is transient"),
    (DLQ, "auto-delete", "is auto-delete"),
    (DLQ, "exclusive", "is exclusive"),
    (DLQ, "message-ttl=1000 dead-letter-exchange=@.typo", "typo\", which does not exist"),
    (DELAY, "missing", "does not exist"),
    (DELAY, "message-ttl=5000", "never return"),
    (DELAY, "dead-letter-exchange= dead-letter-routing-key=@", "never return"),
    (DELAY, "transient message-ttl=5000 dead-letter-exchange= dead-letter-routing-key=@", "is transient"),
    (MAIN, "max-length=9 overflow=reject-publish", "loses its messages while"),
    (MAIN, "max-length=9 overflow=reject-publish-dlx", "loses its messages while"),
    (
        MAIN,
        "max-length=9 overflow=reject-publish | queue-type=quorum dead-letter-strategy=at-least-once",
        "loses its messages while",
    ),
    (
        MAIN,
        "overflow=reject-publish | queue-type=quorum dead-letter-strategy=at-least-once overflow=reject-publish",
        "",
    ),
    (DLQ, "queue-type=quorum dead-letter-exchange=@.typo", ""),
];

async fn declare(channel: &Channel, name: &str, setup: &str) {
    let (mut options, mut arguments) = (QueueDeclareOptions::durable(), FieldTable::default());
    for word in setup.split_whitespace() {
        match word {
            "missing" => return,
            "transient" => options.durable = false,
            "auto-delete" => options.auto_delete = true,
            "exclusive" => options.exclusive = true,
            _ => {
                let (name, value) = word.split_once('=').unwrap();
                let value =
                    value.parse().map_or_else(|_| AMQPValue::LongString(value.into()), AMQPValue::LongInt);
                arguments.insert(format!("x-{name}").into(), value);
            }
        }
    }
    channel.queue_declare(name.into(), options, arguments).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_and_worker_agree_on_each_queue_setup() {
    let Some(address) = address_or_skip(Service::RabbitMq, "check_and_worker_agree_on_each_queue_setup")
    else {
        return;
    };
    let logs = capture_logs();
    let connection = Connection::connect(&address, ConnectionProperties::default()).await.unwrap();
    let (channel, mut wrong) = (connection.create_channel().await.unwrap(), Vec::new());
    for (differing, setup, expected) in SETUPS {
        let name = format!("q-{:08x}", rand::random::<u32>());
        let (setup, added) = setup.split_once('|').unwrap_or((setup, ""));
        let delay = format!("message-ttl=5000 dead-letter-exchange= dead-letter-routing-key=@{added}");
        for (suffix, sound) in [(MAIN, ""), (DLQ, ""), (DELAY, delay.as_str())] {
            let setup = if suffix == differing { setup } else { sound };
            declare(&channel, &format!("{name}{suffix}"), &setup.replace('@', &name)).await;
        }
        let config = AmqpConfig::builder(&address, &name).delays(Delays::new([Duration::from_secs(5)]));
        let config = config.build().unwrap();
        let mut problems =
            einmal_amqp::check(&config, Some(&DeadLetterQueue::default()), &Policy::default()).await;
        problems.retain(|finding| finding.severity >= Severity::Warning);

        let worker = AmqpWorker::builder(config)
            .durable_retries(None)
            .build(MemoryStore::default(), Runs::default().counter());
        let running = Running::start(worker.unwrap());
        let agrees = if problems.iter().any(|finding| finding.is_failure()) {
            running.until_not_ready(expected).await.is_ok()
        } else {
            let is_consuming = async || {
                let passive = QueueDeclareOptions::default().passive();
                channel
                    .queue_declare(name.as_str().into(), passive, FieldTable::default())
                    .await
                    .unwrap()
                    .consumer_count()
                    > 0
            };
            einmal_services::wait::until_async("the consumer", WAIT_TIMEOUT, is_consuming).await;
            let warnings = logs.lines(&["WARN", &name]);
            warnings.len() == problems.len() && warnings.iter().all(|line| line.contains(expected))
        };
        let is_expected = problems.len() == usize::from(!expected.is_empty())
            && problems
                .iter()
                .all(|finding| finding.found.contains(expected) && finding.check != "connection");
        if !agrees || !is_expected {
            wrong.push(format!(
                "{name}{differing} with {setup}: {problems:?}, and the worker agrees: {agrees}"
            ));
        }
        running.stop().await.unwrap();
        for suffix in [MAIN, DLQ, DELAY] {
            channel
                .queue_delete(format!("{name}{suffix}").into(), QueueDeleteOptions::default())
                .await
                .unwrap();
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
