//! A dead letter as an operator sees it, and how it is decoded from a row of the store.

use serde::{Deserialize, Serialize};

use super::grouping::{Pattern, carried_names, without_operator};
use super::record_key::MessageKeys;
use super::{Operator, archive};
use crate::clock::Timestamp;
use crate::dead_letter::{DeadLetter, FailedAttempt};
use crate::error::StoreError;
use crate::message::delivery::Delivery;
use crate::message::id::DedupKey;
use crate::outbox::Content;
use crate::queue_format::{DecodedEntry, FOREIGN, StoredDeadLetter, split};
use crate::store::queue::{Listed, QueueName};
use crate::store::system_tables::archive_queue;

/// Shows the [address](crate::outbox::Message::address) of an outbox message to an operator. It is never stored or sent.
const ADDRESS_HEADER: &str = "einmal-address";

/// How a dead letter can be redriven.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DeadLetterKind {
    /// An operation that failed permanently. It is redriven through the claim of its key.
    Operation,
    /// A message that had no usable ID, or the ID of another message. It is redriven if its worker now finds a new ID
    /// in it, or if the operator assigns one.
    NeedsId,
    /// A message that the broker or another program dead-lettered. It is redriven under the ID that its worker finds
    /// in it, or that the operator assigns.
    Foreign,
    /// An outbox message that a relay could not deliver. It is resent to its destination with the same ID.
    Sent,
    /// An entry that can't be decoded, and so can't be redriven.
    Unreadable,
}

/// A dead letter in the store.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct DeadLetterInfo {
    /// The dead letter's own ID.
    pub id: String,
    /// How it can be redriven.
    pub kind: DeadLetterKind,
    /// The queue in the store that it belongs to.
    pub queue: String,
    /// Its scope. For an outbox message, this is the destination.
    pub scope: String,
    /// The key that its message carries.
    pub key: Option<DedupKey>,
    /// The [code](crate::DeadLetterReason::code) of its reason.
    pub reason: String,
    /// The handler's reason, or the last error.
    pub error: Option<String>,
    /// The full errors of the [attempts that are known](DeadLetter::failed_attempts), oldest first.
    pub failed_attempts: Vec<FailedAttempt>,
    /// The number of attempts.
    pub attempts: u32,
    /// How often it has been redriven.
    pub redrives: u32,
    /// Why it had failed before its last redrive.
    pub failed_before: Option<String>,
    /// The position of the original message.
    pub position: Option<String>,
    /// When it was first claimed.
    pub first_at: Option<Timestamp>,
    /// When it was dead-lettered. For an outbox message, the store has only the time at which it was first due.
    pub at: Timestamp,
    /// Whether it is in the archive.
    pub is_archived: bool,
    /// The payload, key and headers. They are not serialized, and are omitted from a [`Group`](super::Group)'s example.
    /// An outbox message's [address](crate::outbox::Message::address) appears as the header `einmal-address`.
    #[serde(skip)]
    pub delivery: Option<Delivery>,
    /// Retained so that its group is known without the delivery.
    #[serde(skip)]
    pub(super) carried_names: Vec<String>,
    #[serde(skip)]
    pub(super) keys: MessageKeys,
    /// Whether it was imported while the store had no record of its ID.
    #[serde(skip)]
    pub(super) is_unrecorded: bool,
}

impl DeadLetterInfo {
    /// Decodes a row, and also returns its stored form if it can be redriven through a claim. `at` is the fallback
    /// for a row without a timestamp.
    pub(super) fn read(
        queue: &QueueName,
        listed: &Listed,
        at: Timestamp,
    ) -> (Self, Option<StoredDeadLetter>) {
        let stored = DecodedEntry::read(queue, &listed.body);
        let mut delivery = stored.as_ref().map(|stored| stored.delivery.clone());
        let stored = stored.and_then(DecodedEntry::into_dead_letter);
        if stored.is_none() {
            delivery = delivery.map(|outgoing| with_key_and_address(outgoing, &listed.body));
        }
        let metadata = stored.as_ref().map(|stored| &stored.metadata);
        let failed_before =
            delivery.as_ref().and_then(|delivery| delivery.header(DeadLetter::FAILED_BEFORE).last()?);
        let dead_letter = Self {
            id: stored.as_ref().and_then(StoredDeadLetter::id).unwrap_or_else(|| listed.id.to_string()),
            kind: match (metadata, &delivery) {
                (Some(metadata), _) if metadata.is_operation => DeadLetterKind::Operation,
                (Some(_), _) if listed.reason.as_deref() == Some(FOREIGN) => DeadLetterKind::Foreign,
                (Some(_), _) => DeadLetterKind::NeedsId,
                (None, Some(_)) => DeadLetterKind::Sent,
                (None, None) => DeadLetterKind::Unreadable,
            },
            queue: queue.to_string(),
            scope: metadata.map_or(queue.as_str(), |metadata| metadata.scope.as_str()).to_owned(),
            key: stored.as_ref().and_then(StoredDeadLetter::message_key),
            reason: listed.reason.clone().unwrap_or_default(),
            error: listed.history.last_error.clone(),
            failed_attempts: stored.as_ref().map(|stored| stored.failed_attempts.clone()).unwrap_or_default(),
            attempts: listed.history.failures,
            redrives: stored.as_ref().map_or(0, StoredDeadLetter::redrives),
            failed_before: failed_before.map(|text| String::from_utf8_lossy(text).into_owned()),
            position: stored.as_ref().map(|stored| stored.delivery.position().to_string()),
            first_at: metadata.and_then(|metadata| metadata.first_at),
            at: metadata.and_then(|metadata| metadata.last_at).unwrap_or(at),
            is_archived: false,
            is_unrecorded: stored.as_ref().is_some_and(|stored| stored.is_unrecorded),
            carried_names: carried_names(listed.history.last_error.as_deref(), delivery.as_ref()),
            keys: delivery
                .as_ref()
                .map(|delivery| MessageKeys::new(delivery, &listed.body))
                .unwrap_or_default(),
            delivery,
        };
        (dead_letter, stored)
    }

    /// Returns the ID that [`Filter::ids`](super::Filter::ids) is compared with.
    pub(super) fn message_id(&self) -> &str {
        self.key.as_ref().map_or(&*self.id, |key| key.id().as_str())
    }

    /// Distinguishes dead letters that have the same ID, as they do when a recreated topic reuses an offset.
    pub(super) fn payload_hash(&self) -> Option<u128> {
        Some(xxhash_rust::xxh3::xxh3_128(self.delivery.as_ref()?.payload()?))
    }

    /// Returns the ID of its [`Group`](super::Group).
    #[must_use]
    pub fn group(&self) -> String {
        self.pattern().group_id(&self.scope, &self.reason)
    }

    pub(super) fn pattern(&self) -> Pattern {
        let error = without_operator(&self.reason, self.error.as_deref().unwrap_or_default());
        Pattern::without_names(error, &self.carried_names)
    }
}

/// Completes an outbox message, which was decoded from `body`, for an operator.
pub(super) fn with_key_and_address(outgoing: Delivery, body: &[u8]) -> Delivery {
    let content = Content::decode(body).unwrap_or_default();
    let outgoing = outgoing.with_key(content.key.or(content.ordering_key));
    let Some(address) = content.address else { return outgoing };
    let mut headers = vec![(ADDRESS_HEADER.into(), Some(address.into()))];
    // A forwarded header of this name must not make the message pass for another customer's.
    headers.extend(outgoing.headers().iter().filter(|(name, _)| &**name != ADDRESS_HEADER).cloned());
    outgoing.with_headers(headers)
}

impl Operator {
    /// Reads the payload of an event that shares it with others.
    pub(super) async fn load_payload(&self, dead_letter: &mut DeadLetterInfo) -> Result<(), StoreError> {
        let Some(delivery) = &mut dead_letter.delivery else { return Ok(()) };
        split::load(&self.store, &dead_letter.queue, delivery).await
    }

    /// Decodes a dead letter of `table`, which is a queue or the archive.
    pub(super) fn decode_row(
        &self,
        table: &QueueName,
        row: &Listed,
    ) -> (DeadLetterInfo, Option<StoredDeadLetter>) {
        let at = self.now_minus(row.age);
        if *table == archive_queue() {
            archive::dead_letter(row, at)
        } else {
            DeadLetterInfo::read(table, row, at)
        }
    }
}
