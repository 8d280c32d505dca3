//! A queue of its own on the real RabbitMQ: what goes into it, and what is in it.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use einmal::MemoryStore;
use einmal_amqp::{AmqpConfig, AmqpConfigBuilder, AmqpWorker, AmqpWorkerBuilder, Queues};
use einmal_services::{Service, address_or_skip, probe};
use futures_util::future::try_join_all;
use lapin::options::{
    BasicGetOptions, BasicPublishOptions, ConfirmSelectOptions, QueueDeclareOptions, QueueDeleteOptions,
};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties};
use tracing_subscriber::EnvFilter;

use crate::log_broker::id_of;
use crate::running::{LOOK, PATIENCE, Progress, Running, Runs};

/// Both kinds, in turn: each promise holds on both.
pub const KINDS: [fn() -> Queues; 2] = [Queues::quorum, Queues::classic];

/// A queue with its queues for dead letters and delays, and a connection that watches over it.
#[allow(missing_debug_implementations, reason = "the client has none")]
pub struct Queue {
    /// The broker.
    pub address: String,
    /// Unique.
    pub name: String,
    kind: Queues,
    connection: Connection,
    channel: Channel,
}

impl Queue {
    /// The name of a new queue on the broker of the environment, which its worker declares; `None` when there is no
    /// broker, and the test is skipped.
    ///
    /// # Errors
    /// When the broker does not answer.
    pub async fn for_test(test: &str, kind: Queues) -> Result<Option<Self>> {
        match address_or_skip(Service::RabbitMq, test) {
            Some(address) => Ok(Some(Self::on(address, test, kind).await?)),
            None => Ok(None),
        }
    }

    /// The same on this broker.
    ///
    /// # Errors
    /// When the broker does not answer.
    pub async fn on(address: String, test: &str, kind: Queues) -> Result<Self> {
        // For who runs a test by hand with `RUST_LOG`.
        let _ = tracing_subscriber::fmt()
            .with_test_writer()
            .with_env_filter(EnvFilter::from_default_env())
            .try_init();
        // Short: the broker tells a queue's arguments in words that it cuts at 255 bytes.
        let name = format!("{}-{:016x}", test.get(..20).unwrap_or(test), rand::random::<u64>());
        Self::on_named(address, name, kind).await
    }

    /// The same under this name.
    ///
    /// # Errors
    /// When the broker does not answer.
    pub async fn on_named(address: String, name: String, kind: Queues) -> Result<Self> {
        let queue = Self::watch(address, name, kind).await?;
        // By who will consume it, so that it is as they want it.
        let worker =
            queue.worker(queue.config())?.build(MemoryStore::default(), Runs::default().counter())?;
        let running = Running::start(worker);
        running.until("the queue", || Ok(running.worker().health().read().ready)).await?;
        running.stop().await?;
        Ok(queue)
    }

    /// One that is there already.
    ///
    /// # Errors
    /// When the broker does not answer.
    pub async fn watch(address: String, name: String, kind: Queues) -> Result<Self> {
        let (connection, channel) = connect(&address).await?;
        Ok(Self { address, name, kind, connection, channel })
    }

    /// What the broker says that it is.
    ///
    /// # Errors
    /// When it does not answer.
    pub async fn version(&self) -> Result<String> {
        let address = self.address.clone();
        Ok(tokio::task::spawn_blocking(move || probe::ask(Service::RabbitMq, &address)).await??)
    }

    /// Connects anew, after the broker was away.
    ///
    /// # Errors
    /// When it does not answer.
    pub async fn reconnect(&mut self, address: &str) -> Result<()> {
        (self.connection, self.channel) = connect(address).await?;
        Ok(())
    }

    /// The settings of a consumer that makes the queue.
    pub fn config(&self) -> AmqpConfigBuilder {
        AmqpConfig::builder(&self.address, &self.name).declare(self.kind.clone())
    }

    /// A worker of these settings.
    ///
    /// # Errors
    /// When they are wrong.
    pub fn worker(&self, config: AmqpConfigBuilder) -> Result<AmqpWorkerBuilder> {
        Ok(AmqpWorker::builder(config.build()?))
    }

    /// Where its dead letters go.
    #[must_use]
    pub fn dead_letters(&self) -> String {
        format!("{}.dead-letter", self.name)
    }

    /// Publishes the messages of these numbers, persistent, and waits for all.
    ///
    /// # Errors
    /// When one does not arrive.
    pub async fn publish(&self, numbers: Range<usize>) -> Result<()> {
        let all: Vec<_> = numbers.collect();
        for chunk in all.chunks(500) {
            let messages = chunk.iter().map(|number| {
                let id = id_of(*number);
                let mut headers = FieldTable::default();
                headers.insert("number".into(), AMQPValue::LongLongInt(*number as i64));
                let properties = properties(&id).with_headers(headers);
                self.send(format!("payload of {id}").into_bytes(), properties)
            });
            try_join_all(messages).await?;
        }
        Ok(())
    }

    /// Publishes one message, and waits until it is kept.
    ///
    /// # Errors
    /// When it is not.
    pub async fn send(&self, payload: Vec<u8>, properties: BasicProperties) -> Result<()> {
        let (name, options) = (ShortString::from(self.name.as_str()), BasicPublishOptions::default());
        let sent = self.channel.basic_publish("".into(), name, options, &payload, properties).await?;
        ensure!(sent.await?.is_ack(), "the message was not taken");
        Ok(())
    }

    /// How many messages wait in a queue. Those that are with a consumer are not counted.
    ///
    /// # Errors
    /// When there is no such queue.
    pub async fn count(&self, queue: &str) -> Result<u32> {
        Ok(self.stats(queue).await?.message_count())
    }

    /// How many consumers the queue has.
    ///
    /// # Errors
    /// When there is no such queue.
    pub async fn consumers(&self) -> Result<u32> {
        Ok(self.stats(&self.name).await?.consumer_count())
    }

    async fn stats(&self, queue: &str) -> Result<lapin::Queue> {
        // One of its own: it ends when there is no such queue.
        let channel = self.connection.create_channel().await?;
        let options = QueueDeclareOptions::default().passive();
        Ok(channel.queue_declare(queue.into(), options, FieldTable::default()).await?)
    }

    /// Waits until the queue is there and has a consumer. A new quorum queue is known before it can take messages.
    ///
    /// # Errors
    /// When it has none for long.
    pub async fn until_consumed(&self) -> Result<()> {
        let consumed = async {
            while !self.stats(&self.name).await.is_ok_and(|queue| queue.consumer_count() > 0) {
                tokio::time::sleep(LOOK).await;
            }
        };
        tokio::time::timeout(PATIENCE, consumed)
            .await
            .with_context(|| format!("{} has no consumer", self.name))
    }

    /// Takes all that waits in a queue.
    ///
    /// # Errors
    /// When there is no such queue.
    pub async fn take(&self, queue: &str) -> Result<Vec<lapin::message::Delivery>> {
        let (channel, mut all) = (self.connection.create_channel().await?, Vec::new());
        while let Some(message) = channel.basic_get(queue.into(), BasicGetOptions { no_ack: true }).await? {
            all.push(message.delivery);
        }
        Ok(all)
    }

    /// Waits until a queue has so many messages. What is not acknowledged comes back when its consumer has ended.
    ///
    /// # Errors
    /// When it stays at another number.
    pub async fn until_count(&self, queue: &str, expected: usize) -> Result<()> {
        let mut progress = Progress::new(queue, expected);
        while !progress.is_all(usize::try_from(self.count(queue).await?)?)? {
            tokio::time::sleep(LOOK).await;
        }
        Ok(())
    }

    /// Waits until nothing is left.
    ///
    /// # Errors
    /// When messages stay.
    pub async fn until_empty(&self) -> Result<()> {
        self.until_count(&self.name, 0).await
    }

    /// As the program of the kill tests wants it.
    #[must_use]
    pub fn source(&self) -> String {
        format!("{}#{}", self.address, self.name)
    }

    /// Waits until there is a message in this queue.
    ///
    /// # Errors
    /// When none comes.
    pub async fn until_filled(&self, queue: &str) -> Result<()> {
        let filled = async {
            while self.count(queue).await? == 0 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Ok(())
        };
        tokio::time::timeout(PATIENCE, filled).await.with_context(|| format!("{queue} stays empty"))?
    }

    /// Deletes it.
    ///
    /// # Errors
    /// When the broker does not.
    pub async fn delete(&self) -> Result<()> {
        self.channel.queue_delete(self.name.as_str().into(), QueueDeleteOptions::default()).await?;
        Ok(())
    }
}

impl Running<AmqpWorker> {
    /// Waits until so many deliveries are answered, and none is left.
    ///
    /// # Errors
    /// As for `until`.
    pub async fn until_answered(&self, count: usize) -> Result<()> {
        let answered = || {
            let summary = self.worker().summary();
            Ok(summary.received >= count as u64 && summary.in_flight == 0)
        };
        self.until("all answers", answered).await
    }

    /// Waits until the worker is ready and reports an issue that contains `text`, and returns that issue.
    ///
    /// # Errors
    /// As for `until`.
    pub async fn until_degraded_by(&self, text: &str) -> Result<String> {
        let mut found = None;
        let degraded = || {
            let health = self.worker().health().read();
            found = health.reasons.into_iter().find(|reason| reason.contains(text));
            Ok(health.ready && found.is_some())
        };
        self.until(text, degraded).await?;
        found.context("no reason")
    }

    /// Waits until the worker reports no health issue.
    ///
    /// # Errors
    /// As for `until`.
    pub async fn until_no_issue(&self) -> Result<()> {
        self.until("no health issue", || Ok(self.worker().health().read().reasons.is_empty())).await
    }
}

async fn connect(address: &str) -> Result<(Connection, Channel)> {
    let connection = Connection::connect(address, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;
    Ok((connection, channel))
}

/// Persistent, with this id.
#[must_use]
pub fn properties(id: &str) -> BasicProperties {
    BasicProperties::default().with_message_id(id.into()).with_delivery_mode(2)
}

/// Makes a durable queue with these arguments.
///
/// # Errors
/// When the broker does not.
pub async fn declare(address: &str, name: &str, arguments: FieldTable) -> Result<()> {
    let connection = Connection::connect(address, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    channel.queue_declare(name.into(), QueueDeclareOptions::durable(), arguments).await?;
    Ok(connection.close(200, "done".into()).await?)
}

/// The text of a header; `None` when it is not there, or no text.
#[must_use]
pub fn header(message: &lapin::message::Delivery, name: &str) -> Option<String> {
    let text = message.properties.headers().as_ref()?.inner().get(name)?.as_long_string()?;
    String::from_utf8(text.as_bytes().to_vec()).ok()
}
