//! [`Sqs`], a client of Amazon SQS, and its queues as the source of a consumer.

use std::fmt;

use einmal::InvalidSetting;
use einmal::worker::Lanes;
use einmal_sqs::aws_sdk_sqs::Client;
use einmal_sqs::{
    DeadLetterQueue, SqsConfig, SqsConfigBuilder, SqsDestination, SqsDestinationBuilder, SqsWorker,
};

use super::{Source, SpanFields, forward, system_field};
use crate::consumer::Consumer;

/// A client of Amazon SQS, which creates consumers and destinations. It is tested on ElasticMQ, and has not been run
/// against AWS.
///
/// ```no_run
/// # async fn example() -> anyhow::Result<()> {
/// let sqs = einmal_app::Sqs::from_env().await?;
/// let orders = sqs.subscribe("orders.fifo", "billing").id_at("/id");
/// let shipments = sqs.destination("shipments")?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use]
pub struct Sqs {
    client: Client,
}

/// Shows only the region, because the client holds credentials.
impl fmt::Debug for Sqs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sqs").field("region", &self.client.config().region()).finish_non_exhaustive()
    }
}

impl Sqs {
    /// Uses a client that you have configured yourself.
    pub const fn new(client: Client) -> Self {
        Self { client }
    }

    /// Creates a client from the usual AWS variables, profiles and roles. It is async, because the SDK may ask the
    /// instance for its region.
    ///
    /// | variable | value |
    /// |---|---|
    /// | `AWS_REGION` | the region of the queues |
    /// | `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_SESSION_TOKEN` | credentials, if the program has no role |
    /// | `AWS_PROFILE` | a profile in `~/.aws` |
    /// | `AWS_ENDPOINT_URL` | another endpoint, such as a local ElasticMQ |
    ///
    /// Single sign-on is supported. The client respects `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`, but fetches the
    /// credentials of an instance or a container directly. A queue's URL in another region is refused.
    ///
    /// # Errors
    /// Fails if no region is found. Missing credentials are retried, and fail readiness.
    pub async fn from_env() -> Result<Self, InvalidSetting> {
        let client = einmal_sqs::client_from_env().await;
        match client.config().region() {
            Some(_) => Ok(Self::new(client)),
            None => Err(InvalidSetting::new(
                "AWS_REGION",
                "must be set to the queue's region, such as `eu-west-1`",
            )),
        }
    }

    /// Returns the SDK's client, for your own requests.
    #[must_use]
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Creates a consumer of the queue with this name or URL, which waits until the queue exists. Each message group of
    /// a FIFO queue is handled in order. [`subscribe`](Self::subscribe) also names the scope, which is otherwise the queue.
    pub fn queue(&self, queue: impl Into<String>) -> Consumer<SqsQueue> {
        let queue = queue.into();
        let name = queue.rsplit(['/', '@']).next().unwrap_or_default().to_owned();
        Consumer::new(SqsQueue { name, config: SqsConfig::builder(self.client(), queue) })
    }

    /// Creates a consumer of [`queue`](Self::queue) with the [scope](Consumer::scope) `name`.
    /// [Every broker has this method](crate#changing-the-broker).
    pub fn subscribe(&self, queue: impl Into<String>, name: &str) -> Consumer<SqsQueue> {
        self.queue(queue).with_default_scope(name)
    }

    /// Creates a destination that sends to the queue with this name or URL, for
    /// [`Service::destination`](crate::Service::destination). The queue must exist.
    ///
    /// # Errors
    /// Fails if the name or URL is invalid. It is not an error if SQS is unavailable.
    pub fn destination(&self, queue: impl Into<String>) -> Result<SqsDestination, InvalidSetting> {
        self.destination_builder(queue).build()
    }

    /// Returns the builder of a [destination](Self::destination), to set its delivery policy.
    pub fn destination_builder(&self, queue: impl Into<String>) -> SqsDestinationBuilder {
        SqsDestination::queue(self.client(), queue)
    }
}

/// An SQS queue as the [`Source`] of a [`Consumer`]. See [`Sqs::subscribe`].
#[derive(Debug)]
pub struct SqsQueue {
    name: String,
    config: SqsConfigBuilder,
}

/// # Amazon SQS
impl Consumer<SqsQueue> {
    /// Uses the group and the `MessageDeduplicationId` of a FIFO message as its ID, which the producer
    /// [must never reuse](einmal_sqs::sqs_deduplication_id). Like [`id_at`](Self::id_at), this replaces the default
    /// sources.
    pub fn id_from_deduplication_id(mut self) -> Self {
        self.ids.sources.push(einmal_sqs::sqs_deduplication_id());
        self.ids.header.get_or_insert_with(|| "sqs-deduplication-id".to_owned());
        self
    }

    /// Also sends dead letters to the queue with this name or URL, which must exist. By default they are only in the
    /// store.
    pub fn dead_letter_queue(mut self, queue: impl Into<String>) -> Self {
        self.dead_letters = Some(DeadLetterQueue::Named(queue.into()));
        self
    }

    /// Gives access to all settings of the SQS consumer, such as its visibility timeout.
    pub fn configure_client(mut self, change: impl FnOnce(SqsConfigBuilder) -> SqsConfigBuilder) -> Self {
        self.source.config = change(self.source.config);
        self
    }
}

forward::adapter!(SqsQueue, scope: name, dead_letters: DeadLetterQueue, worker: SqsWorker);

impl Source for SqsQueue {
    fn default_lanes(&self) -> Lanes {
        if self.name.ends_with(".fifo") { Lanes::Key } else { Lanes::None }
    }

    fn describe(&self) -> String {
        format!("the SQS consumer of {}", self.name)
    }

    fn check(&self) -> Result<(), InvalidSetting> {
        self.config.clone().build().map(drop)
    }

    fn span_fields(&self) -> SpanFields {
        system_field("aws_sqs")
    }

    fn explain(error: InvalidSetting) -> anyhow::Error {
        error.into()
    }

    forward::start!();
}
