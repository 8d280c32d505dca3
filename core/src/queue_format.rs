//! How jobs and dead letters are encoded as entries in the store's queue.
//!
//! Both reuse the encoding of an outbox message ([`Content`]). A reserved `address` marks the kind of entry, and the
//! `key` field holds its metadata. These formats must stay compatible: a newer version must read what an older one
//! stored.

mod dead_letter;
mod divide;
mod order;
pub(crate) mod split;
pub(crate) mod successors;

use bytes::Bytes;

use crate::claim::Fence;
use crate::dead_letter::{DeadLetter, FailedAttempt};
use crate::message::delivery::{Delivery, Position};
use crate::message::fingerprint::Fingerprint;
use crate::message::id::DedupKey;
use crate::message::marks::restore_settled_mark;
use crate::message::stand_in::StandInId;
use crate::outbox::Content;
use crate::store::queue::{EntryId, QueueName};

pub(crate) use dead_letter::{FOREIGN, Metadata, StoredDeadLetter, empty_key_order, history, key_order};
pub(crate) use divide::{accept_divided, accept_redriven};
pub(crate) use order::{job_key_prefix, order_hash, redrive_key, with_ordering_key};

/// The `address` of a job. Its `key` field holds the dedup key and the fingerprint.
pub(crate) const JOB_ADDRESS: &str = "einmal:job";

/// Returns the ID of the accepted entry for `key`, under which its progress is stored. A key has only one accepted entry at a
/// time, so the ID leaves out the generation.
pub(crate) fn entry_id(key: &DedupKey) -> EntryId {
    EntryId::named(key, Fence::default(), JOB_ADDRESS)
}

/// Returns the ID of the entries for `key` that are stored with a transaction. No record leads to them, so stores index
/// this ID.
pub(crate) fn sent_entry_id(key: &DedupKey) -> EntryId {
    entry_id(key).indexed()
}

/// A queue entry, decoded into a delivery.
pub(crate) struct DecodedEntry {
    pub(crate) delivery: Delivery,
    /// `None` for a plain outbox message that was sent to this queue.
    pub(crate) key_and_fingerprint: Option<(DedupKey, Option<Fingerprint>)>,
    /// Present if the entry is a dead letter, or was redriven from one.
    pub(crate) metadata: Option<Metadata>,
    failed_attempts: Vec<FailedAttempt>,
    is_unrecorded: bool,
}

impl DecodedEntry {
    /// Returns whether this is a broker's message that waits in the store, and not a redriven dead letter. Every dead
    /// letter has a time, unless it is foreign. The redrive count would not tell, because handlers forward headers.
    pub(crate) fn is_stored_message(&self) -> bool {
        let mut causes = self.delivery.header(DeadLetter::FAILED_BEFORE).flatten();
        self.metadata.as_ref().is_some_and(|metadata| metadata.id.is_none() && metadata.last_at.is_none())
            && !causes.any(|cause| cause.starts_with(FOREIGN.as_bytes()))
    }

    /// Converts the entry into a dead letter that can be redriven through a claim. Returns `None` for a plain outbox message.
    pub(crate) fn into_dead_letter(self) -> Option<StoredDeadLetter> {
        let metadata = self.metadata.or_else(|| {
            let (key, _) = self.key_and_fingerprint?;
            let scope = key.scope().clone();
            let message_id = Some(key.id().clone());
            Some(Metadata { id: None, scope, message_id, is_operation: true, first_at: None, last_at: None })
        })?;
        Some(StoredDeadLetter {
            metadata,
            delivery: self.delivery,
            failed_attempts: self.failed_attempts,
            is_unrecorded: self.is_unrecorded,
        })
    }

    /// Returns the order hash that this job has in `queue` when it is not being redriven.
    pub(crate) fn job_order(&self, queue: &QueueName) -> Option<u64> {
        let (key, _) = self.key_and_fingerprint.as_ref()?;
        let prefix = job_key_prefix(queue, key.scope());
        Some(xxhash_rust::xxh3::xxh3_64(&[prefix.as_bytes(), self.delivery.key()?].concat()))
    }

    pub(crate) fn read(queue: &QueueName, body: &[u8]) -> Option<Self> {
        let content = Content::decode(body)?;
        if content.address.as_deref() == Some(dead_letter::ADDRESS) {
            let stored = StoredDeadLetter::read(content)?;
            return Some(Self {
                key_and_fingerprint: Some((stored.key()?, None)),
                delivery: restore_settled_mark(stored.delivery),
                metadata: Some(stored.metadata),
                failed_attempts: stored.failed_attempts,
                is_unrecorded: stored.is_unrecorded,
            });
        }
        let Content { ordering_key, address, key, headers, content_type, payload, part, .. } = content;
        let mut record_key = None;
        let key_and_fingerprint = match key.filter(|_| address.as_deref() == Some(JOB_ADDRESS)) {
            Some(key_and_fingerprint) => {
                let ((key, fingerprint), rest): ((&[u8], _), _) =
                    postcard::take_from_bytes(&key_and_fingerprint).ok()?;
                // Only a message that is ordered by a field has this.
                record_key = postcard::from_bytes(rest).ok();
                Some((DedupKey::decode(key)?, fingerprint))
            }
            None => None,
        };
        let prefix = key_and_fingerprint
            .as_ref()
            .map(|(key, _)| job_key_prefix(queue, key.scope()))
            .unwrap_or_default();
        let ordering_key =
            ordering_key.map(|key| key.slice_ref(key.strip_prefix(prefix.as_bytes()).unwrap_or(&key)));
        let content_type = content_type.map(|value| ("content-type".into(), Bytes::from(value.into_owned())));
        let headers =
            headers.into_iter().chain(content_type).map(|(name, value)| (name.as_ref().into(), Some(value)));
        let delivery = Delivery::new(Position::in_queue(queue.label()), payload)
            .with_part(part.map(|part| *part))
            .with_key(record_key.or(ordering_key))
            .with_headers(headers.collect());
        let stand_in = key_and_fingerprint.as_ref().and_then(|(key, _)| StandInId::parse(key.id().as_str()));
        let delivery = match stand_in {
            Some(id) => id.restore(delivery),
            None => delivery,
        };
        Some(Self {
            delivery: restore_settled_mark(delivery),
            key_and_fingerprint,
            metadata: None,
            failed_attempts: Vec::new(),
            is_unrecorded: false,
        })
    }
}
