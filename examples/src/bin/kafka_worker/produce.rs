//! Produces payments, some of them more than once.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::builder::NonEmptyStringValueParser;
use einmal_examples::handler::Payment;
use einmal_examples::produce::PaymentArgs;
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::{ClientContext, DefaultClientContext};
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseRecord, DeliveryResult, Producer, ProducerContext, ThreadedProducer};

use crate::client::{ClientArgs, without_values};

const BROKER_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const BROKERS_DEFAULT: i32 = -1;
/// More than a topic takes by default, for a dead letter has headers of its own.
const DEAD_LETTER_MAX_BYTES: &str = "2097152";
const QUEUE_FULL_BACKOFF: Duration = Duration::from_millis(10);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    client: ClientArgs,
    /// The topic.
    #[arg(long, env = "EINMAL_TOPIC", default_value = "payments")]
    topic: String,
    /// Make the topic and its dead letters' topic first, where they are missing.
    #[arg(long)]
    create: bool,
    /// Partitions of a topic that --create makes; its replication is the broker's default.
    #[arg(long, value_name = "N", default_value_t = 6, value_parser = clap::value_parser!(i32).range(1..=1000))]
    partitions: i32,
    /// The header that bears the message id.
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
        // Its own retries make no repeats: only those that were asked for.
        idempotent.set("enable.idempotence", "true");
    }
    let producer: ThreadedProducer<FailureCounter> =
        idempotent.create_with_context(failures).map_err(without_values).context("the producer")?;
    let produced = args.payments.each(async |payment| send(&producer, args, &payment).await).await?;
    let flushed = producer.flush(BROKER_TIMEOUT);
    let lost = failed.load(Ordering::SeqCst);
    ensure!(lost == 0, "the broker did not take {lost} of {} messages", produced.messages);
    flushed.with_context(|| format!("{} messages are not confirmed", producer.in_flight_count()))?;
    args.payments.print(&produced)
}

async fn send(producer: &ThreadedProducer<FailureCounter>, args: &Args, payment: &Payment) -> Result<()> {
    let payload = serde_json::to_vec(payment)?;
    // The account orders its payments; the id is another thing.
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

/// Says soon that no broker answers: the producer would wait for a minute before it does.
async fn check_connection(config: &ClientConfig) -> Result<()> {
    let client: AdminClient<DefaultClientContext> =
        config.create().map_err(without_values).context("the client")?;
    let fetch_metadata = move || client.inner().fetch_metadata(None, CONNECT_TIMEOUT).map(drop);
    tokio::task::spawn_blocking(fetch_metadata).await?.context("no broker answers")
}

async fn create(config: &ClientConfig, args: &Args) -> Result<()> {
    let admin: AdminClient<DefaultClientContext> =
        config.create().map_err(without_values).context("the admin's client")?;
    let dead_letters = format!("{}.dead-letter", args.topic);
    let new = |name| NewTopic::new(name, args.partitions, TopicReplication::Fixed(BROKERS_DEFAULT));
    let topics = [new(&args.topic), new(&dead_letters).set("max.message.bytes", DEAD_LETTER_MAX_BYTES)];
    let options = AdminOptions::new().request_timeout(Some(BROKER_TIMEOUT)).operation_timeout(Some(BROKER_TIMEOUT));
    for made in admin.create_topics(&topics, &options).await.context("topics could not be made")? {
        match made {
            Ok(topic) => eprintln!("topic {topic} is made"),
            Err((topic, RDKafkaErrorCode::TopicAlreadyExists)) => eprintln!("topic {topic} is there"),
            Err((topic, code)) => bail!("topic {topic} could not be made: {code}"),
        }
    }
    Ok(())
}

/// Counts what the broker did not take.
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
