//! A RabbitMQ queue for one test, with helpers to publish messages to it, to inspect it, and to wait for its worker.

use std::ops::Range;

use anyhow::{Context, Result, ensure};
use einmal::MemoryStore;
use einmal_amqp::{AmqpConfig, AmqpConfigBuilder, AmqpWorker, AmqpWorkerBuilder, Queues};
use einmal_services::{Service, address_or_skip, probe, wait};
use futures_util::future::try_join_all;
use lapin::options::{
    BasicGetOptions, BasicPublishOptions, ConfirmSelectOptions, QueueDeclareOptions, QueueDeleteOptions,
};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties};
use tracing_subscriber::EnvFilter;

use crate::log_broker::id_of;
use crate::running::{POLL_INTERVAL, Progress, Running, Runs, WAIT_TIMEOUT};

/// Both queue types, for tests that must pass on each.
pub const KINDS: [fn() -> Queues; 2] = [Queues::quorum, Queues::classic];

/// A queue, together with its dead-letter and delay queues, and a connection for inspecting them.
#[allow(missing_debug_implementations, reason = "the client does not implement Debug")]
pub struct Queue {
    /// The broker's URL.
    pub address: String,
    /// The queue's unique name.
    pub name: String,
    kind: Queues,
    connection: Connection,
    channel: Channel,
}

impl Queue {
    /// Declares a new queue on the shared broker. Returns `None` if there is no broker, in which case the test is
    /// skipped.
    ///
    /// # Errors
    /// If the broker does not respond.
    pub async fn for_test(test: &str, kind: Queues) -> Result<Option<Self>> {
        match address_or_skip(Service::RabbitMq, test) {
            Some(address) => Ok(Some(Self::on(address, test, kind).await?)),
            None => Ok(None),
        }
    }

    /// Declares a new queue on the broker at `address`, with a name that starts with `test`.
    ///
    /// # Errors
    /// If the broker does not respond.
    pub async fn on(address: String, test: &str, kind: Queues) -> Result<Self> {
        // lapin logs each declaration that the broker refuses, which would push a failure's cause out of sight.
        let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| "error,lapin=off".into());
        let _ = tracing_subscriber::fmt().with_test_writer().with_env_filter(filter).try_init();
        // Keep the name short, because RabbitMQ truncates the error text that reports a queue's arguments at 255
        // bytes.
        let name = format!("{}-{:016x}", test.get(..20).unwrap_or(test), rand::random::<u64>());
        Self::with_name(address, name, kind).await
    }

    /// Declares a queue with exactly this name.
    ///
    /// # Errors
    /// If the broker does not respond.
    pub async fn with_name(address: String, name: String, kind: Queues) -> Result<Self> {
        let queue = Self::watch(address, name, kind).await?;
        // Let a worker declare the queue, so that it has the arguments that workers expect.
        let worker =
            queue.worker(queue.config())?.build(MemoryStore::default(), Runs::default().counter())?;
        let running = Running::start(worker);
        running
            .until("the worker to declare the queue", || Ok(running.worker().health().read().ready))
            .await?;
        running.stop().await?;
        Ok(queue)
    }

    /// Connects to an existing queue without declaring it.
    ///
    /// # Errors
    /// If the broker does not respond.
    pub async fn watch(address: String, name: String, kind: Queues) -> Result<Self> {
        let (connection, channel) = connect(&address).await?;
        Ok(Self { address, name, kind, connection, channel })
    }

    /// Returns the broker's version.
    ///
    /// # Errors
    /// If the broker does not respond.
    pub async fn version(&self) -> Result<String> {
        let address = self.address.clone();
        Ok(tokio::task::spawn_blocking(move || probe::server_version(Service::RabbitMq, &address)).await??)
    }

    /// Opens a new connection, for example after the broker was restarted.
    ///
    /// # Errors
    /// If the broker does not respond.
    pub async fn reconnect(&mut self, address: &str) -> Result<()> {
        (self.connection, self.channel) = connect(address).await?;
        Ok(())
    }

    /// Returns the configuration of a consumer that declares this queue.
    pub fn config(&self) -> AmqpConfigBuilder {
        AmqpConfig::builder(&self.address, &self.name).declare(self.kind.clone())
    }

    /// Returns a worker builder for `config`.
    ///
    /// # Errors
    /// If the configuration is invalid.
    pub fn worker(&self, config: AmqpConfigBuilder) -> Result<AmqpWorkerBuilder> {
        Ok(AmqpWorker::builder(config.build()?))
    }

    /// Returns the name of the dead-letter queue.
    #[must_use]
    pub fn dead_letters(&self) -> String {
        format!("{}.dead-letter", self.name)
    }

    /// Publishes a persistent message for each number, and waits for all confirmations. See [`id_of`] for their IDs.
    ///
    /// # Errors
    /// If a message is not confirmed.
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

    /// Publishes a message whose payload is its ID, with `key` in the header of that name.
    ///
    /// # Errors
    /// If the message is not confirmed.
    pub async fn send_keyed(&self, id: String, key: String) -> Result<()> {
        let mut headers = FieldTable::default();
        headers.insert("key".into(), AMQPValue::LongString(key.into()));
        self.send(id.clone().into_bytes(), properties(&id).with_headers(headers)).await
    }

    /// Publishes one message, and waits for its confirmation.
    ///
    /// # Errors
    /// If the message is not confirmed.
    pub async fn send(&self, payload: Vec<u8>, properties: BasicProperties) -> Result<()> {
        let (name, options) = (ShortString::from(self.name.as_str()), BasicPublishOptions::default());
        let sent = self.channel.basic_publish("".into(), name, options, &payload, properties).await?;
        ensure!(sent.await?.is_ack(), "the broker did not confirm the message");
        Ok(())
    }

    /// Publishes a message whose ID is `key` to `exchange`, and returns whether a queue has received it.
    ///
    /// # Errors
    /// If the exchange does not exist.
    pub async fn route(&self, exchange: &str, key: &str) -> Result<bool> {
        let channel = self.connection.create_channel().await?;
        channel.confirm_select(ConfirmSelectOptions::default()).await?;
        let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
        let sent =
            channel.basic_publish(exchange.into(), key.into(), options, b"{}", properties(key)).await?;
        let confirmation = sent.await?;
        Ok(confirmation.is_ack() && confirmation.take_message().is_none())
    }

    /// Returns a channel for other requests, which the broker must accept.
    #[must_use]
    pub const fn channel(&self) -> &Channel {
        &self.channel
    }

    /// Returns the number of ready messages in `queue`. Unacknowledged messages are not counted.
    ///
    /// # Errors
    /// If the queue does not exist.
    pub async fn count(&self, queue: &str) -> Result<u32> {
        Ok(self.stats(queue).await?.message_count())
    }

    /// Returns the number of consumers.
    ///
    /// # Errors
    /// If the queue does not exist.
    pub async fn consumers(&self) -> Result<u32> {
        Ok(self.stats(&self.name).await?.consumer_count())
    }

    async fn stats(&self, queue: &str) -> Result<lapin::Queue> {
        // Use a new channel, because the broker closes the channel if the queue does not exist.
        let channel = self.connection.create_channel().await?;
        let options = QueueDeclareOptions::default().passive();
        Ok(channel.queue_declare(queue.into(), options, FieldTable::default()).await?)
    }

    /// Waits until the queue exists and has a consumer. Its existence is not enough, because a new quorum queue is
    /// visible before it accepts messages.
    ///
    /// # Errors
    /// If that does not happen in time.
    pub async fn until_has_consumer(&self) -> Result<()> {
        let has_consumer =
            async || Ok(self.stats(&self.name).await.is_ok_and(|queue| queue.consumer_count() > 0));
        wait::try_until(&format!("a consumer of {}", self.name), WAIT_TIMEOUT, has_consumer).await
    }

    /// Removes and returns all ready messages of `queue`.
    ///
    /// # Errors
    /// If the queue does not exist.
    pub async fn take(&self, queue: &str) -> Result<Vec<lapin::message::Delivery>> {
        let (channel, mut all) = (self.connection.create_channel().await?, Vec::new());
        while let Some(message) = channel.basic_get(queue.into(), BasicGetOptions { no_ack: true }).await? {
            all.push(message.delivery);
        }
        Ok(all)
    }

    /// Waits until `queue` has exactly `expected` ready messages. Unacknowledged messages become ready when their
    /// consumer disconnects.
    ///
    /// # Errors
    /// If the count stops changing at another value.
    pub async fn until_count(&self, queue: &str, expected: usize) -> Result<()> {
        let mut progress = Progress::new(queue, expected);
        while !progress.has_reached_target(usize::try_from(self.count(queue).await?)?)? {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until the queue has no ready messages.
    ///
    /// # Errors
    /// If messages remain.
    pub async fn until_empty(&self) -> Result<()> {
        self.until_count(&self.name, 0).await
    }

    /// Returns the queue as a `SOURCE` argument for `kill-worker` or `shared-worker`.
    #[must_use]
    pub fn source(&self) -> String {
        format!("{}#{}", self.address, self.name)
    }

    /// Waits until `queue` has at least one ready message.
    ///
    /// # Errors
    /// If no message arrives in time.
    pub async fn until_filled(&self, queue: &str) -> Result<()> {
        let has_message = async || Ok(self.count(queue).await? > 0);
        wait::try_until(&format!("a message in {queue}"), WAIT_TIMEOUT, has_message).await
    }

    /// Deletes the queue.
    ///
    /// # Errors
    /// If the broker refuses.
    pub async fn delete(&self) -> Result<()> {
        self.channel.queue_delete(self.name.as_str().into(), QueueDeleteOptions::default()).await?;
        Ok(())
    }
}

impl Running<AmqpWorker> {
    /// Waits until the worker has received at least `count` deliveries and has none in flight.
    ///
    /// # Errors
    /// See [`Running::until`].
    pub async fn until_processed(&self, count: usize) -> Result<()> {
        let processed = || {
            let summary = self.worker().summary();
            Ok(summary.received >= count as u64 && summary.in_flight == 0)
        };
        self.until("all deliveries to be processed", processed).await
    }

    /// Waits until the worker is ready and reports an issue that contains `text`, and returns that issue.
    ///
    /// # Errors
    /// See [`Running::until`].
    pub async fn until_degraded_by(&self, text: &str) -> Result<String> {
        let mut found = None;
        let degraded = || {
            let health = self.worker().health().read_with_details();
            found = health.reasons.into_iter().find(|reason| reason.contains(text));
            Ok(health.ready && found.is_some())
        };
        self.until(text, degraded).await?;
        found.context("no matching health issue")
    }

    /// Waits until the worker reports no health issue.
    ///
    /// # Errors
    /// See [`Running::until`].
    pub async fn until_no_issue(&self) -> Result<()> {
        self.until("all health issues to clear", || Ok(self.worker().health().read().reasons.is_empty()))
            .await
    }
}

async fn connect(address: &str) -> Result<(Connection, Channel)> {
    let connection = Connection::connect(address, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;
    Ok((connection, channel))
}

/// Returns the properties of a persistent message with this ID.
#[must_use]
pub fn properties(id: &str) -> BasicProperties {
    BasicProperties::default().with_message_id(id.into()).with_delivery_mode(2)
}

/// Declares a durable queue with these arguments.
///
/// # Errors
/// If the broker refuses.
pub async fn declare(address: &str, name: &str, arguments: FieldTable) -> Result<()> {
    let connection = Connection::connect(address, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    channel.queue_declare(name.into(), QueueDeclareOptions::durable(), arguments).await?;
    Ok(connection.close(200, "done".into()).await?)
}

/// Returns the value of a header, or `None` if it is missing or is not text.
#[must_use]
pub fn header(message: &lapin::message::Delivery, name: &str) -> Option<String> {
    let text = message.properties.headers().as_ref()?.inner().get(name)?.as_long_string()?;
    String::from_utf8(text.as_bytes().to_vec()).ok()
}
