//! Compares a message in the store with the record of its ID. That record can belong to a different message, because
//! dead letters and queue entries outlive the expiry or removal of their own record.
//!
//! Invariant: A stored message is never removed as a duplicate of different content.
//! Tested by `dead_letter_stays_if_other_content_completed_its_id`.

use std::sync::Arc;

use crate::clock::{Timestamp, timeout};
use crate::flow::admission::decode;
use crate::flow::disposition::Unsettled;
use crate::flow::{Flow, LoadedMessage};
use crate::message::delivery::Delivery;
use crate::message::fingerprint::Fingerprint;
use crate::message::id::MessageId;
use crate::message::identify::{Identifier, Identify, NotNow};
use crate::store::queued_entry::EntryKind;
use crate::store::system_tables::is_consumer_queue;

/// The [original](Delivery::original) of a job that is identified again, for an adapter whose IDs are not in the message.
#[derive(Debug)]
pub enum StoredJob {
    /// It has run under this ID.
    WithId(MessageId),
    /// It was dead-lettered on arrival, at this time.
    Arrived(Timestamp),
}

impl Flow {
    /// Returns `None` for plain jobs, whose IDs and fingerprints come from their producers.
    pub(crate) fn message_identifier(&self) -> Option<&Identifier> {
        if is_consumer_queue(&self.queue) { Some(&self.identifier) } else { self.intake_identifier.get() }
    }

    /// Declares that the jobs are messages, whose IDs `identify` finds.
    pub(crate) fn identify_jobs_with(&self, identify: Identify) {
        self.intake_identifier.get_or_init(|| Identifier {
            scope: self.identifier.scope.clone(),
            decoder: None,
            order_field: None,
            identify,
            fingerprint: self.identifier.fingerprint.clone(),
            tombstones: self.identifier.tombstones,
            clock: Arc::clone(&self.clock),
            next_warning_at: 0.into(),
            has_warned_of_envelope: false.into(),
        });
    }

    /// Prepares a stored `delivery` for the ID sources.
    pub(crate) fn restore(&self, delivery: &Delivery, job: StoredJob) -> Delivery {
        match self.intake_identifier.get() {
            Some(_) => delivery.clone().with_original(job),
            None => (self.dead_letters.originals.restore)(delivery.clone()),
        }
    }
}

/// Returns the fingerprints that the worker gives a stored `delivery`, starting with the one for a new record.
pub(crate) async fn fingerprints(
    flow: Option<&Flow>,
    delivery: &Delivery,
    id: &MessageId,
) -> Result<Vec<Fingerprint>, NotNow> {
    let Some((flow, identifier)) = flow.zip(flow.and_then(Flow::message_identifier)) else {
        return Ok(job_fingerprints(delivery));
    };
    let mut event = flow.restore(delivery, StoredJob::WithId(id.clone()));
    if !event.is_decoded() {
        event = decode::one_event(flow, &event).await?;
    }
    let limit = flow.client.call_timeout();
    let identified = timeout(&*flow.clock, limit, identifier.resolve(&event, |_| {})).await;
    let policy = &identifier.fingerprint;
    Ok(match identified.ok_or_else(|| NotNow::new(format!("no response within {limit:?}")))?? {
        Ok(identity) => identity.fingerprints().collect(),
        // The ID was assigned, or the settings have changed.
        Err(_) => Vec::from_iter(policy.for_event(&event, None).or_else(|| policy.of(&event))),
    })
}

/// Returns the fingerprint for a new record, and then those of `Job::json` and `Job::new`, which are only for comparing.
fn job_fingerprints(delivery: &Delivery) -> Vec<Fingerprint> {
    let payload: Option<&[u8]> = delivery.payload().map(AsRef::as_ref);
    vec![
        Fingerprint::for_unknown_rule(payload),
        Fingerprint::canonical_json(payload, &[]),
        Fingerprint::raw(payload),
    ]
}

/// Returns whether the outcome that a queued `message` has found belongs to different content. Its claim could not tell
/// if it had no fingerprint, or one of another rule.
pub(in crate::flow) async fn has_foreign_outcome(
    flow: &Flow,
    message: LoadedMessage<'_>,
) -> Result<bool, Unsettled> {
    let Some((identity, entry)) = message.identity().zip(message.queued()) else { return Ok(false) };
    let record = flow.client.get(&identity.key).await.map_err(Unsettled::Store)?;
    let delivery = message.delivery;
    let id = identity.key.id();
    let is_in_doubt = |stored: &Fingerprint| {
        Some(*stored) != identity.fingerprint && !stored.is_known_to_match(delivery, id.as_str())
    };
    let Some(stored) = record.and_then(|record| record.fingerprint).filter(is_in_doubt) else {
        return Ok(false);
    };
    let own = match (entry.kind, identity.fingerprint) {
        (EntryKind::Job, None) => Vec::new(),
        (EntryKind::Job, Some(own)) => {
            Some(job_fingerprints(delivery)).filter(|both| both.contains(&own)).unwrap_or_default()
        }
        _ => fingerprints(Some(flow), delivery, id).await.map_err(Unsettled::NoIdNow)?,
    };
    Ok(own.iter().any(|own| stored.contradicts(own)))
}
