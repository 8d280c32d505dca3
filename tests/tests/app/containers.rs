//! A test to copy: testcontainers starts Kafka and RabbitMQ, and a worker skips a duplicate on each.
//!
//! Copy this file into your `tests` folder, and remove its `#[cfg]` line. It needs `einmal`, `einmal-amqp`,
//! `einmal-kafka`, `testcontainers` 0.28, `tokio` with `macros`, and `tokio-util`.
//!
//! Without Docker, Einmal's CI only compiles the module `docker`, and runs the rest on local servers.

use std::error::Error;
use std::time::Duration;

use einmal::worker::Summary;
use einmal::{Context, Failure, MemoryStore};
use einmal_amqp::lapin::options::{BasicPublishOptions, ConfirmSelectOptions, QueueDeclareOptions};
use einmal_amqp::lapin::types::FieldTable;
use einmal_amqp::lapin::{BasicProperties, Connection, ConnectionProperties};
use einmal_amqp::{AmqpConfig, AmqpWorker};
use einmal_kafka::rdkafka::ClientConfig;
use einmal_kafka::rdkafka::message::{Header, OwnedHeaders};
use einmal_kafka::rdkafka::producer::{FutureProducer, FutureRecord};
use einmal_kafka::{KafkaConfig, KafkaWorker};
use tokio_util::sync::CancellationToken;

type TestResult = Result<(), Box<dyn Error>>;

const MESSAGE_IDS: [&str; 3] = ["payment-1", "payment-2", "payment-1"];
const TIMEOUT: Duration = Duration::from_secs(120);

async fn handle(context: Context) -> Result<(), Failure> {
    println!("booking {} cents", context.json::<u64>()?);
    Ok(())
}

pub(crate) async fn skip_duplicate_on_kafka(brokers: &str, topic: &str) -> TestResult {
    let mut client = ClientConfig::new();
    let producer: FutureProducer = client.set("bootstrap.servers", brokers).create()?;
    // The broker creates the topic for the first record.
    for id in MESSAGE_IDS {
        let headers = OwnedHeaders::new().insert(Header { key: "message-id", value: Some(id) });
        let record = FutureRecord::to(topic).key("account-7").payload("100").headers(headers);
        producer.send(record, TIMEOUT).await.map_err(|(error, _)| error)?;
    }

    client.set("group.id", topic);
    let config = KafkaConfig::builder(client).topics([topic]).build()?;
    let worker = KafkaWorker::builder(config).build(MemoryStore::default(), handle)?;
    assert_duplicate_is_skipped(|shutdown| worker.run(shutdown), || worker.summary()).await
}

pub(crate) async fn skip_duplicate_on_rabbitmq(url: &str, queue: &str) -> TestResult {
    let connection = Connection::connect(url, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;
    channel.queue_declare(queue.into(), QueueDeclareOptions::durable(), FieldTable::default()).await?;
    for id in MESSAGE_IDS {
        let options = BasicPublishOptions::default();
        let properties = BasicProperties::default().with_message_id(id.into());
        let confirm = channel.basic_publish("".into(), queue.into(), options, b"100", properties).await?;
        assert!(confirm.await?.is_ack());
    }

    let config = AmqpConfig::builder(url, queue).build()?;
    let worker = AmqpWorker::builder(config).build(MemoryStore::default(), handle)?;
    assert_duplicate_is_skipped(|shutdown| worker.run(shutdown), || worker.summary()).await
}

/// Runs a worker until it has processed all three messages, and checks that the handler ran for only two.
async fn assert_duplicate_is_skipped<E: Error + 'static, F: Future<Output = Result<Summary, E>>>(
    run: impl FnOnce(CancellationToken) -> F,
    summary: impl Fn() -> Summary,
) -> TestResult {
    let shutdown = CancellationToken::new();
    let stop_when_done = async {
        let processed = async {
            while summary().ran_ok + summary().duplicate < 3 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        // After a timeout, the assertion below shows what happened to the messages.
        let _ = tokio::time::timeout(TIMEOUT, processed).await;
        shutdown.cancel();
        Ok::<(), E>(())
    };
    let (totals, ()) = tokio::try_join!(run(shutdown.clone()), stop_when_done)?;
    assert_eq!((totals.ran_ok, totals.duplicate), (2, 1), "{totals:?}");
    Ok(())
}

#[cfg(feature = "docker")]
mod docker {
    use std::net::TcpListener;

    use testcontainers::core::{IntoContainerPort, WaitFor};
    use testcontainers::runners::AsyncRunner;
    use testcontainers::{GenericImage, ImageExt};

    use super::{TIMEOUT, TestResult};

    #[tokio::test]
    async fn kafka_worker_skips_a_duplicate() -> TestResult {
        // Kafka advertises its address to clients, so the port must be known before the container starts.
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let port = address.port();
        // Dropping the handle removes the container.
        let _kafka = GenericImage::new("apache/kafka", "4.3.1")
            .with_wait_for(WaitFor::message_on_either_std("Kafka Server started"))
            .with_mapped_port(port, port.tcp())
            // The image ignores its default configuration once any setting is given.
            .with_env_var("KAFKA_NODE_ID", "1")
            .with_env_var("KAFKA_PROCESS_ROLES", "broker,controller")
            .with_env_var("KAFKA_LISTENERS", format!("PLAINTEXT://:{port},CONTROLLER://:9093"))
            .with_env_var("KAFKA_ADVERTISED_LISTENERS", format!("PLAINTEXT://{address}"))
            .with_env_var("KAFKA_LISTENER_SECURITY_PROTOCOL_MAP", "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT")
            .with_env_var("KAFKA_CONTROLLER_LISTENER_NAMES", "CONTROLLER")
            .with_env_var("KAFKA_CONTROLLER_QUORUM_VOTERS", "1@localhost:9093")
            .with_env_var("KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR", "1")
            .with_startup_timeout(TIMEOUT)
            .start()
            .await?;
        super::skip_duplicate_on_kafka(&address.to_string(), "payments").await
    }

    #[tokio::test]
    async fn rabbitmq_worker_skips_a_duplicate() -> TestResult {
        let rabbitmq = GenericImage::new("rabbitmq", "4.2")
            .with_exposed_port(5672_u16.tcp())
            .with_wait_for(WaitFor::message_on_either_std("Server startup complete"))
            .with_startup_timeout(TIMEOUT)
            .start()
            .await?;
        let port = rabbitmq.get_host_port_ipv4(5672_u16).await?;
        let url = format!("amqp://guest:guest@127.0.0.1:{port}/%2f");
        super::skip_duplicate_on_rabbitmq(&url, "payments").await
    }
}
