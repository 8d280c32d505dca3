//! The `produce` command, which sends payments with duplicates to a topic.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::builder::NonEmptyStringValueParser;
use example_worker_common::handler::Payment;
use example_worker_common::produce::PaymentArgs;
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::{ClientContext, DefaultClientContext};
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseRecord, DeliveryResult, Producer, ProducerContext, ThreadedProducer};

use crate::client::{ClientArgs, without_values};

const BROKER_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The value that selects the broker's default replication factor.
const DEFAULT_REPLICATION_FACTOR: i32 = -1;
/// The dead-letter topic's size limit. It exceeds Kafka's default, because a dead letter has additional headers.
const DEAD_LETTER_MAX_BYTES: &str = "2097152";
const QUEUE_FULL_BACKOFF: Duration = Duration::from_millis(10);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    client: ClientArgs,
    /// The topic.
    #[arg(long, env = "EINMAL_TOPIC", default_value = "payments")]
    topic: String,
    /// Create the topic and its dead-letter topic first, if they do not exist.
    #[arg(long)]
    create: bool,
    /// The number of partitions for --create. The replication factor is the broker's default.
    #[arg(long, value_name = "N", default_value_t = 6, value_parser = clap::value_parser!(i32).range(1..=1000))]
    partitions: i32,
    /// The header that carries the message ID.
    #[arg(long, env = "EINMAL_ID_HEADER", value_name = "NAME", default_value = "event-id", value_parser = NonEmptyStringValueParser::new())]
    id_header: String,
    #[command(flatten)]
    payments: PaymentArgs,
}

pub(crate) async fn run(args: &Args) -> Result<()> {
    let config = args.client.config()?;
    check_connection(&config).await?;
    if args.create {
        create(&config, args).await?;
    }
    let failures = FailureCounter::default();
    let failed = Arc::clone(&failures.0);
    let mut idempotent = config.clone();
    if idempotent.get("enable.idempotence").is_none() {
        // The producer's own retries must not add duplicates beyond those that `--repeats` requests.
        idempotent.set("enable.idempotence", "true");
    }
    let producer: ThreadedProducer<FailureCounter> = idempotent
        .create_with_context(failures)
        .map_err(without_values)
        .context("could not create the producer")?;
    let produced = args.payments.each(async |payment| send(&producer, args, &payment).await).await?;
    let flushed = producer.flush(BROKER_TIMEOUT);
    let lost = failed.load(Ordering::SeqCst);
    ensure!(lost == 0, "the broker did not accept {lost} of {} messages", produced.messages);
    flushed.with_context(|| format!("{} messages are not confirmed", producer.in_flight_count()))?;
    args.payments.print(&produced)
}

async fn send(producer: &ThreadedProducer<FailureCounter>, args: &Args, payment: &Payment) -> Result<()> {
    let payload = serde_json::to_vec(payment)?;
    // The record key orders the payments of an account. It is unrelated to the message ID.
    let key = payment.account.to_string();
    let headers = OwnedHeaders::new().insert(Header { key: &args.id_header, value: Some(&payment.id) });
    let mut record = BaseRecord::to(&args.topic).key(&key).payload(&payload).headers(headers);
    loop {
        match producer.send(record) {
            Ok(()) => return Ok(()),
            Err((error, returned)) if error.rdkafka_error_code() == Some(RDKafkaErrorCode::QueueFull) => {
                record = returned;
                tokio::time::sleep(QUEUE_FULL_BACKOFF).await;
            }
            Err((error, _)) => return Err(error).context("a message could not be sent"),
        }
    }
}

/// Fails early if no broker responds. The producer itself would report that only after a minute.
async fn check_connection(config: &ClientConfig) -> Result<()> {
    let client: AdminClient<DefaultClientContext> =
        config.create().map_err(without_values).context("could not create the client")?;
    let fetch_metadata = move || client.inner().fetch_metadata(None, CONNECT_TIMEOUT).map(drop);
    tokio::task::spawn_blocking(fetch_metadata).await?.context("no broker responds")
}

async fn create(config: &ClientConfig, args: &Args) -> Result<()> {
    let admin: AdminClient<DefaultClientContext> =
        config.create().map_err(without_values).context("could not create the admin client")?;
    let dead_letters = format!("{}.dead-letter", args.topic);
    let new =
        |name| NewTopic::new(name, args.partitions, TopicReplication::Fixed(DEFAULT_REPLICATION_FACTOR));
    let topics = [new(&args.topic), new(&dead_letters).set("max.message.bytes", DEAD_LETTER_MAX_BYTES)];
    let options =
        AdminOptions::new().request_timeout(Some(BROKER_TIMEOUT)).operation_timeout(Some(BROKER_TIMEOUT));
    for result in admin.create_topics(&topics, &options).await.context("could not create the topics")? {
        match result {
            Ok(topic) => eprintln!("created topic {topic}"),
            Err((topic, RDKafkaErrorCode::TopicAlreadyExists)) => eprintln!("topic {topic} already exists"),
            Err((topic, code)) => bail!("could not create topic {topic}: {code}"),
        }
    }
    Ok(())
}

/// Counts the messages that could not be delivered to the broker.
#[derive(Default)]
struct FailureCounter(Arc<AtomicU64>);

impl ClientContext for FailureCounter {}

impl ProducerContext for FailureCounter {
    type DeliveryOpaque = ();

    fn delivery(&self, result: &DeliveryResult<'_>, (): ()) {
        if result.is_err() {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }
}
