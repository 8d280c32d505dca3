//! [`SqsDestination`], through which a relay sends outbox messages to a queue.

use async_trait::async_trait;
use aws_sdk_sqs::Client;
use einmal::InvalidSetting;
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Undelivered};

use crate::client::error::ErrorKind;
use crate::client::queue::{Queue, is_queue_name};
use crate::message::encoding::encode;
use crate::message::header;

/// Each delivery in flight needs its own HTTP connection, and so a file descriptor.
const MAX_CONCURRENCY: usize = 128;

/// Sends the messages of a [`Relay`](einmal::relay::Relay) to a queue.
///
/// ```
/// use einmal::relay::Relay;
/// use einmal_sqs::{SqsDestination, aws_sdk_sqs::Client};
///
/// fn relay(client: Client, store: einmal::MemoryStore) -> anyhow::Result<Relay> {
///     let invoices = SqsDestination::queue(client, "invoices.fifo").build()?;
///     Ok(Relay::builder(store).destination("invoices", invoices).build()?)
/// }
/// ```
///
/// A message has the attributes `message-id` and `content-type`, then `ce_…` for a CloudEvent, and then its headers.
/// Payloads and headers that SQS does not allow are encoded, and [`delivery_from`](crate::delivery_from) decodes them.
///
/// On a FIFO queue, the deduplication ID is the message's ID, and the group is its [key](Outgoing::key), or else its
/// ID. A key that is not a valid group ID is replaced by its hash.
///
/// A message's own [address](Outgoing::address) is the name of another queue in the same account and region.
///
/// # Encoding
/// - A payload that is not text without control characters is sent as Base64, with the attribute `einmal-encoding:
///   base64`.
/// - An empty payload is sent as `-`, with `einmal-encoding: empty`, or `none` for a tombstone.
/// - SQS allows ten attributes, with unique, restricted names and non-empty values. The other headers are a JSON list
///   of pairs in the attribute `einmal-headers`.
/// - A group ID has at most 128 ASCII characters and no spaces. Any other key is sent as its SHA-256 hash.
#[derive(Clone, Debug)]
pub struct SqsDestination {
    queue: Queue,
    policy: DeliveryPolicy,
    is_fair: bool,
}

impl SqsDestination {
    /// Returns a builder for a destination that sends to the queue with this name or URL.
    pub fn queue(client: Client, queue: impl Into<String>) -> SqsDestinationBuilder {
        SqsDestinationBuilder(Self {
            queue: Queue::new(client, &queue.into()),
            policy: DeliveryPolicy::default(),
            is_fair: false,
        })
    }
}

/// Builds an [`SqsDestination`].
#[derive(Clone, Debug)]
#[must_use]
pub struct SqsDestinationBuilder(SqsDestination);

impl SqsDestinationBuilder {
    /// Sets the delivery policy. Its concurrency (`at_once`) is capped at 128.
    pub fn policy(self, policy: DeliveryPolicy) -> Self {
        Self(SqsDestination { policy, ..self.0 })
    }

    /// Sets whether a standard queue also gets each message's [key](Outgoing::key) as its group, which SQS fair queues
    /// use to identify a tenant. The default is `false`, because imitations of SQS may refuse such a message.
    pub fn fair_queue(self, is_fair: bool) -> Self {
        Self(SqsDestination { is_fair, ..self.0 })
    }

    /// Validates the settings, without sending a request.
    ///
    /// # Errors
    /// Fails if the queue's name or the policy is invalid.
    pub fn build(self) -> Result<SqsDestination, InvalidSetting> {
        self.0.queue.validate("queue")?;
        self.0.policy.check()?;
        Ok(self.0)
    }
}

#[async_trait]
impl Destination for SqsDestination {
    fn messaging_system(&self) -> &'static str {
        "aws_sqs"
    }

    fn __private_target(&self) -> Option<String> {
        Some(format!("sqs {}", self.queue.name))
    }

    fn policy(&self) -> DeliveryPolicy {
        DeliveryPolicy { at_once: self.policy.at_once.min(MAX_CONCURRENCY), ..self.policy }
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        let queue = match message.address() {
            None => self.queue.clone(),
            Some(name) if is_queue_name(name) => self.queue.sibling(name).await.map_err(Undelivered::down)?,
            Some(_) => return Err(Undelivered::rejected("the message's address is not a valid queue name")),
        };
        let id = message.id().to_string();
        let mut headers = vec![header(Outgoing::ID_HEADER, id.clone())];
        headers.extend(message.content_type().map(|value| header("content-type", value.to_owned())));
        headers.extend(
            message.cloud_event().into_iter().map(|(name, value)| header(format!("ce_{name}"), value)),
        );
        headers.extend(message.headers().map(|(name, value)| header(name, value.clone())));

        let key: Option<&[u8]> = message.key().map(AsRef::as_ref);
        let group = if queue.is_fifo() { key.or(Some(id.as_bytes())) } else { key.filter(|_| self.is_fair) };
        let sent = queue.send(encode(message.payload(), headers, Vec::new(), None), group, &id).await;
        sent.map_err(|error| match error.kind {
            ErrorKind::InvalidMessage => Undelivered::failed(error),
            ErrorKind::NoQueue | ErrorKind::Denied if queue.name != self.queue.name => {
                Undelivered::postponed(error)
            }
            _ => Undelivered::down(error),
        })
    }
}
