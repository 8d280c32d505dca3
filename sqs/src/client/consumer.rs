//! The requests of a consumer. The [pull source](einmal::worker::pull) decides when to send them, and retries them.

use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use aws_sdk_sqs::config::{Config, retry::RetryConfig};
use aws_sdk_sqs::error::BuildError;
use aws_sdk_sqs::types::{
    BatchResultErrorEntry, ChangeMessageVisibilityBatchRequestEntry, DeleteMessageBatchRequestEntry, Message,
    MessageSystemAttributeName, QueueAttributeName,
};
use einmal::check::Severity;
use einmal::worker::Lanes;
use einmal::worker::pull::{Backlog, EntryResults, PullClient, PullError, Pulled, Receipt, Subscription};
use einmal::{Origin, Policy};
use tokio_util::sync::CancellationToken;

use super::attempts::Attempts;
use super::check::{findings, ordering, visibility_timeout};
use super::error::{ErrorKind, SqsError};
use super::queue::Attributes;
use crate::config::{MAX_VISIBILITY, SqsConfig};
use crate::dead_letter::{DeadLetterQueue, with_source_queue};
use crate::message::to_delivery;

const MAX_BATCH: usize = 10;
/// The codes for a receipt handle that has expired, or whose message is deleted or visible again.
const EXPIRED_CODES: [&str; 3] = ["ReceiptHandleIsInvalid", "MessageNotInflight", "InvalidParameterValue"];

/// The settings of a worker that the queue is checked against.
pub(crate) struct Expectations {
    pub(crate) policy: Policy,
    pub(crate) lanes: Lanes,
    pub(crate) dead_letters: Option<DeadLetterQueue>,
}

pub(crate) struct Consumer {
    config: SqsConfig,
    /// `None` for a collector of dead letters.
    worker: Option<Expectations>,
    /// Each receive names its timeout, so that a change to the queue cannot shorten it unnoticed.
    visibility_seconds: AtomicI32,
    attempts: Attempts,
}

impl Consumer {
    pub(crate) fn new(config: SqsConfig, worker: Option<Expectations>) -> Self {
        Self {
            visibility_seconds: seconds(visibility_timeout(&config, None)).into(),
            config,
            worker,
            attempts: Attempts::default(),
        }
    }

    fn pulled(&self, mut message: Message, origin: &Origin) -> Option<Pulled> {
        let id = message.message_id.clone()?;
        let receipt = message.receipt_handle.take()?;
        let mut delivery = to_delivery(message, self.config.queue.name.clone(), self.config.unwrap_envelopes);
        if self.worker.is_none() {
            delivery = with_source_queue(delivery);
        }
        let count = delivery.attempt_hint();
        Some(Pulled::new(id, receipt, delivery.with_origin(origin.clone()), count))
    }
}

/// A worker waits even for a missing queue or permission, because both take time to propagate in AWS.
impl From<SqsError> for PullError {
    fn from(error: SqsError) -> Self {
        Self::unavailable(error.diagnosis())
    }
}

#[async_trait]
impl PullClient for Consumer {
    fn broker(&self) -> &'static str {
        "sqs"
    }

    fn queue(&self) -> &str {
        self.config.queue()
    }

    async fn subscribe(&self) -> Result<Subscription, PullError> {
        let attributes = match self.config.queue.attributes().await {
            Err(error) if self.worker.is_none() && error.kind != ErrorKind::Unavailable => {
                return Err(PullError::fatal(error.diagnosis()));
            }
            read => read?,
        };
        let attributes = attributes.as_ref();
        let mut subscription = Subscription::new(visibility_timeout(&self.config, attributes));
        self.visibility_seconds.store(seconds(subscription.deadline), Ordering::Relaxed);
        subscription.max_hold = Some(MAX_VISIBILITY);
        subscription.max_deliveries = attributes.and_then(Attributes::redrive_policy).map(|(_, limit)| limit);
        subscription.has_dead_letter_queue = true;
        subscription.max_batch = MAX_BATCH;
        // Concurrent receives cannot reorder a FIFO group, because SQS locks the group while any of it is in flight.
        subscription.max_fetches = 16;
        subscription.max_wait = self.config.wait_time;
        // Each request is billed, and the count is approximate anyway.
        subscription.lag_interval = Duration::from_secs(20);
        if let Some(Expectations { policy, lanes, dead_letters }) = &self.worker {
            subscription.findings = findings(&self.config, attributes, policy, dead_letters.as_ref()).await;
            // A worker would log each of these as a warning at every start, although it does not need them.
            subscription.findings.retain(|finding| {
                finding.severity != Severity::Unchecked || ["queue", "dead_letters"].contains(&finding.check)
            });
            subscription.findings.extend(ordering(&self.config, *lanes));
        }
        Ok(subscription)
    }

    async fn fetch(
        &self,
        max: usize,
        wait: Duration,
        _: &CancellationToken,
    ) -> Result<Vec<Pulled>, PullError> {
        let queue = &self.config.queue;
        let origin = Origin::new("SQS queue", [queue.account_url().await?]);
        let visibility = self.visibility_seconds.load(Ordering::Relaxed);
        let hidden_for = self.config.wait_time + Duration::from_secs(visibility.unsigned_abs().into());
        let attempt = queue.is_fifo().then(|| self.attempts.begin(hidden_for));
        let request = queue
            .client
            .receive_message()
            .queue_url(queue.url().await?)
            .set_max_number_of_messages(max.min(MAX_BATCH).try_into().ok())
            .wait_time_seconds(seconds(wait.min(self.config.wait_time)))
            .visibility_timeout(visibility)
            .set_receive_request_attempt_id(attempt.as_deref().map(str::to_owned))
            .message_attribute_names("All")
            .message_system_attribute_names(MessageSystemAttributeName::All);
        let response = queue.call("ReceiveMessage", request.send()).await;
        if let Some(id) = &attempt
            && !response.as_ref().is_err_and(|error| error.kind == ErrorKind::Unavailable)
        {
            self.attempts.finish(id);
        }
        let messages = response?.messages.unwrap_or_default();
        Ok(messages.into_iter().filter_map(|message| self.pulled(message, &origin)).collect())
    }

    async fn extend(&self, receipts: &[Receipt], deadline: Duration) -> EntryResults {
        // For SQS, extending and requeueing are the same request.
        let entries: Vec<_> = receipts.iter().map(|receipt| (receipt.clone(), deadline)).collect();
        self.requeue(&entries).await
    }

    async fn ack(&self, receipts: &[Receipt]) -> EntryResults {
        let batch = numbered(receipts, |id, receipt| {
            DeleteMessageBatchRequestEntry::builder().id(id).receipt_handle(&**receipt).build()
        })?;
        let queue = &self.config.queue;
        let request = queue.client.delete_message_batch().queue_url(queue.url().await?);
        let output = queue.call("DeleteMessage", request.set_entries(Some(batch)).send()).await?;
        Ok(entry_results(
            receipts.len(),
            |id| output.successful.iter().any(|entry| entry.id == id),
            &output.failed,
        ))
    }

    async fn requeue(&self, entries: &[(Receipt, Duration)]) -> EntryResults {
        let batch = numbered(entries, |id, (receipt, delay)| {
            let entry = ChangeMessageVisibilityBatchRequestEntry::builder().id(id).receipt_handle(&**receipt);
            entry.visibility_timeout(seconds(*delay)).build()
        })?;
        let queue = &self.config.queue;
        let request = queue.client.change_message_visibility_batch().queue_url(queue.url().await?);
        // If only the response was lost, a retry could change a message that another worker has by now.
        let no_retries = Config::builder().retry_config(RetryConfig::disabled());
        let request = request.set_entries(Some(batch)).customize().config_override(no_retries);
        let output = queue.call("ChangeMessageVisibility", request.send()).await?;
        Ok(entry_results(
            entries.len(),
            |id| output.successful.iter().any(|entry| entry.id == id),
            &output.failed,
        ))
    }

    async fn lag(&self) -> Result<Option<u64>, PullError> {
        Ok(self.backlog().await?.map(|backlog| backlog.ready))
    }

    async fn backlog(&self) -> Result<Option<Backlog>, PullError> {
        Ok(self.config.queue.attributes().await?.and_then(|all| {
            let hidden = all.number(&QueueAttributeName::ApproximateNumberOfMessagesNotVisible).unwrap_or(0);
            Some(Backlog::new(all.number(&QueueAttributeName::ApproximateNumberOfMessages)?, hidden))
        }))
    }
}

/// Rounds up to whole seconds.
fn seconds(duration: Duration) -> i32 {
    duration.min(MAX_VISIBILITY).as_millis().div_ceil(1000).try_into().unwrap_or(i32::MAX)
}

/// Builds the entries of a batch, each with its index as its ID.
fn numbered<T, E>(
    items: &[T],
    entry: impl Fn(String, &T) -> Result<E, BuildError>,
) -> Result<Vec<E>, PullError> {
    let entries = items.iter().enumerate().map(|(index, item)| entry(index.to_string(), item));
    entries.collect::<Result<_, _>>().map_err(|error| PullError::unavailable(error.to_string()))
}

/// Returns the result of each entry. A batch has the HTTP status 200 even if all its entries fail.
fn entry_results(
    count: usize,
    has_succeeded: impl Fn(&str) -> bool,
    failed: &[BatchResultErrorEntry],
) -> Vec<Result<(), PullError>> {
    let result =
        |id: String| match failed.iter().find(|entry| entry.id == id).map(BatchResultErrorEntry::code) {
            Some(code) if EXPIRED_CODES.iter().any(|expired| code.ends_with(expired)) => {
                Err(PullError::expired(format!("the receipt handle is no longer valid ({code})")))
            }
            Some(code) => Err(PullError::unavailable(format!("an entry of a batch failed with {code}"))),
            None if has_succeeded(&id) => Ok(()),
            None => Err(PullError::unavailable("the response to a batch omits an entry")),
        };
    (0..count).map(|index| result(index.to_string())).collect()
}
