//! Publishes the messages that must be confirmed before a delivery is acknowledged. There are two kinds:
//!
//! - The reply to a request.
//! - A dead letter that someone moved back to the main queue while its ID is still marked as failed. It is returned
//!   to the dead-letter queue.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use einmal::__private::{IssueKind, log_repeated};
use einmal::worker::HealthCell;
use einmal::{Backoff, DeadLetter, Delivery, Settled};
use lapin::BasicProperties;
use tokio_util::task::TaskTracker;

use crate::client::publisher::{PublishError, Publisher};
use crate::dead_letter::DeadLetterQueue;
use crate::message::{AmqpMessage, EXCHANGE, PERSISTENT, ROUTING_KEY, republish_properties};
use crate::names;
use crate::source::AckMailbox;

const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(10));
/// A reply is dropped after this many nacks, for example from a full reply queue, so that one requester can't block
/// the others. The requester gets the stored result when it repeats the request.
const MAX_NACKS: u32 = 5;

/// Decides whether a settled message needs a publish before its ack, and performs that publish.
#[derive(Clone, Debug)]
pub(crate) struct Replies {
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) queue: Arc<str>,
    pub(crate) health: HealthCell,
    /// Whether replies are enabled.
    pub(crate) replies: bool,
    pub(crate) dead_letters: Option<DeadLetterQueue>,
    /// The publishes in flight. The prefetch limits their number.
    pub(crate) in_flight: TaskTracker,
    /// The number of publishes that are being retried.
    pub(crate) failing: Arc<Mutex<usize>>,
}

/// Counts a publish that is being retried. The health issue clears when the last such guard is dropped.
struct RetryGuard<'a>(&'a Replies);

impl<'a> RetryGuard<'a> {
    fn new(replies: &'a Replies) -> Self {
        *replies.failing.lock().unwrap_or_else(PoisonError::into_inner) += 1;
        Self(replies)
    }
}

impl Drop for RetryGuard<'_> {
    fn drop(&mut self) {
        let mut failing = self.0.failing.lock().unwrap_or_else(PoisonError::into_inner);
        *failing -= 1;
        if *failing == 0 {
            self.0.health.issue(IssueKind::AmqpReplies).clear();
        }
    }
}

/// A reply or a dead letter that must be published before its delivery is acknowledged.
pub(crate) struct PendingPublish {
    /// The name of the queue to publish to.
    to: String,
    properties: BasicProperties,
    payload: Bytes,
    /// A dead letter must arrive, whereas a reply may be dropped because its requester may be gone.
    is_dead_letter: bool,
}

impl Replies {
    /// Returns the message to publish before `delivery` is acknowledged, if there is one.
    pub(crate) fn outgoing_for(&self, delivery: &Delivery, settled: &Settled) -> Option<PendingPublish> {
        match settled {
            Settled::FailedBefore(_) => self.dead_letter(delivery),
            Settled::Ran { result } | Settled::Passed { result } => self.reply(delivery, result.as_ref()),
            Settled::Duplicate(outcome) => self.reply(delivery, outcome.result.bytes()),
            _ => None,
        }
    }

    /// Returns whether the sender of `delivery` waits for a reply.
    pub(crate) fn is_request(&self, delivery: &Delivery) -> bool {
        self.replies
            && delivery
                .original::<AmqpMessage>()
                .is_some_and(|message| message.properties.reply_to().is_some())
    }

    fn reply(&self, request: &Delivery, result: Option<&Bytes>) -> Option<PendingPublish> {
        let payload = result.filter(|_| self.replies)?.clone();
        let request_properties = &request.original::<AmqpMessage>()?.properties;
        let to = request_properties.reply_to().as_ref()?.to_string();
        let mut properties = BasicProperties::default().with_delivery_mode(PERSISTENT);
        if let Some(id) = request_properties.correlation_id() {
            properties = properties.with_correlation_id(id.clone());
        }
        Some(PendingPublish { to, properties, payload, is_dead_letter: false })
    }

    /// Handles a dead letter that was moved back to the main queue while its ID is still marked as failed, because no
    /// operator has forced its key. It must return to the dead-letter queue, because acknowledging it would remove
    /// the only copy.
    fn dead_letter(&self, delivery: &Delivery) -> Option<PendingPublish> {
        let to = self.dead_letters.as_ref()?.for_source(&self.queue);
        // A message without this header is an ordinary duplicate, not a dead letter.
        delivery.header("einmal-letter-id").next()?;
        let id = delivery.header("einmal-id").next().flatten().map(|id| String::from_utf8_lossy(id));
        tracing::warn!(
            queue = %self.queue, to, id = id.map(tracing::field::debug),
            "a dead letter was moved back, but its ID is still marked as failed, so it returns to the dead-letter \
             queue: use `einmal redrive`, after `einmal collect` if the store has no copy"
        );
        let einmal_headers = delivery.headers().iter().filter_map(|(name, value)| {
            let is_einmal_header =
                name.starts_with(DeadLetter::HEADER_PREFIX) && ![EXCHANGE, ROUTING_KEY].contains(&&**name);
            Some((
                &**name,
                String::from_utf8_lossy(value.as_ref().filter(|_| is_einmal_header)?).into_owned(),
            ))
        });
        let payload = delivery.payload().cloned().unwrap_or_default();
        Some(PendingPublish {
            to,
            properties: republish_properties(delivery, einmal_headers),
            payload,
            is_dead_letter: true,
        })
    }

    /// Publishes `outgoing` in the background, and then settles its message. It retries until the publish is
    /// confirmed, a reply turns out to be undeliverable, or the channel ends. In the last case the message is
    /// redelivered, and the publish is repeated.
    pub(crate) fn run(&self, outgoing: PendingPublish, mailbox: Arc<AckMailbox>, tag: u64) {
        let replies = self.clone();
        self.in_flight.spawn(async move {
            let mut failures = 0;
            let mut nacks = 0;
            let mut failing = None;
            while !mailbox.has_ended() {
                let Err(error) = replies.publish(&outgoing).await else { return mailbox.settle(tag) };
                nacks += u32::from(matches!(error, PublishError::Refused));
                let is_permanent = matches!(error, PublishError::Unroutable(_) | PublishError::Unwritable);
                if !outgoing.is_dead_letter && (is_permanent || nacks == MAX_NACKS) {
                    tracing::warn!(queue = %replies.queue, %error, "a reply can't be delivered and is dropped");
                    return mailbox.settle(tag);
                }
                failures += 1;
                let wait = BACKOFF.delay(failures);
                log_repeated!(warn, format_args!("{} {error}", replies.queue);
                    queue = %replies.queue, %error, ?wait, "publishing a reply or a returned dead letter failed; retrying");
                failing.get_or_insert_with(|| RetryGuard::new(&replies));
                let subject = if outgoing.is_dead_letter { "a returned dead letter" } else { "a reply" };
                replies.health.issue(IssueKind::AmqpReplies).degrade(format!("{subject} can't be published: {error}"));
                tokio::time::sleep(wait).await;
            }
        });
    }

    async fn publish(&self, outgoing: &PendingPublish) -> Result<(), PublishError> {
        let PendingPublish { to, properties, payload, is_dead_letter } = outgoing;
        let sent = self.publisher.publish(to, properties.clone(), payload).await;
        if !is_dead_letter {
            let result = match &sent {
                Ok(()) => "ok",
                Err(PublishError::Unroutable(_)) => "unroutable",
                Err(_) => "error",
            };
            metrics::counter!(names::REPLIES, "queue" => Arc::clone(&self.queue), "result" => result)
                .increment(1);
        }
        sent
    }
}
