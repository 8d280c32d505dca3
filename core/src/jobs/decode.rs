//! Decodes messages before they are stored as jobs, so that each event gets a job of its own.

use std::sync::Arc;

use super::{Enqueued, Job, JobError, JobWorker, Jobs, Write};
use crate::error::{StoreError, StoreErrorKind};
use crate::flow::Flow;
use crate::flow::admission::decode;
use crate::message::delivery::Delivery;
use crate::message::fingerprint::Fingerprint;
use crate::message::identify::{IdRule, Identify, NoId, NotNow};
use crate::message::stand_in::StandInId;
use crate::worker::state::counters::DuplicateCounter;

pub(super) const TOO_LARGE_FOR_STORE: &str =
    "it is too large for the store's queue: raise `max_bytes` or free disk space";

/// Stores `events` in order, in as many writes as the store needs.
///
/// # Errors
/// The same as for [`Jobs::enqueue_all`]. Some of the jobs may be stored.
pub async fn enqueue_events(
    jobs: &Jobs,
    identify: &Identify,
    events: Vec<Job>,
) -> Result<Vec<Result<Enqueued, JobError>>, JobError> {
    if let Some((origins, _)) = &jobs.shared.origins {
        origins.id_rule.get_or_init(|| IdRule::new(identify));
    }
    // A refusal delays no other request, whereas a dead letter of this size could fill the store.
    let too_large = || StoreError::new(StoreErrorKind::Full, TOO_LARGE_FOR_STORE).without_advice().into();
    jobs.write(events, Write::Divided).await?.into_iter().collect::<Option<_>>().ok_or_else(too_large)
}

/// Returns the counter for the duplicates that never reach `worker`, because they are not enqueued.
#[must_use]
pub fn duplicate_counter(worker: &JobWorker) -> DuplicateCounter {
    worker.worker.duplicate_counter()
}

/// For adapters that enqueue jobs: decides what becomes of an event without an ID.
#[derive(Debug)]
pub struct MissingIds(Arc<Flow>);

impl MissingIds {
    /// Follows the handler and the settings of `worker`.
    #[must_use]
    pub fn new(worker: &JobWorker) -> Self {
        Self(Arc::clone(worker.worker.flow()))
    }

    /// Returns whether the worker's router skips `event`, so that it needs no ID.
    #[must_use]
    pub fn skips(&self, event: &Delivery, no_id: &NoId) -> bool {
        self.0.unless_skipped(event, no_id.clone()) == NoId::Skipped
    }

    /// Returns the job with which `event` waits for its turn, or `None` if its dead letter would hold no key. Its worker
    /// dead-letters it then, unless it finds an ID.
    #[must_use]
    pub fn job(&self, event: &Delivery) -> Option<Job> {
        let key = event.key().filter(|key| !key.is_empty() && self.0.dead_letter_holds_key())?;
        let id = StandInId::new(event)?;
        let job = Job::from_delivery(id.as_str(), event).with_guard(&id, event);
        Some(job.compared_by(None).ordering_key(key))
    }
}

/// For adapters that enqueue jobs: the format of a worker.
#[derive(Debug)]
pub struct JobDecoder(Arc<Flow>);

impl JobDecoder {
    /// Each job is encoded with its whole message, so events are written whenever they have reached this size. That
    /// bounds their memory, and lets the queue's limit apply between the writes.
    pub const WRITE_BYTES: usize = 4 << 20;

    /// Returns `None` if `worker` has no format.
    #[must_use]
    pub fn new(worker: &JobWorker) -> Option<Self> {
        let flow = worker.worker.flow();
        flow.identifier.decoder.is_some().then(|| Self(Arc::clone(flow)))
    }

    /// Returns the events of `delivery`.
    ///
    /// # Errors
    /// When the format needs a service that is unavailable.
    pub async fn decode(&self, delivery: &Delivery) -> Result<Vec<Delivery>, NotNow> {
        decode::events(&self.0, delivery).await
    }

    /// Returns `None` if the format makes no difference to the fingerprint of `event`.
    #[must_use]
    pub fn fingerprint(&self, event: &Delivery) -> Option<Fingerprint> {
        self.0.identifier.fingerprint.for_event(event, None)
    }

    /// Returns what `event` counts towards [`WRITE_BYTES`](Self::WRITE_BYTES).
    #[must_use]
    pub fn write_size(event: &Delivery) -> usize {
        if event.is_decoded() { event.size().max(event.footprint()) } else { 0 }
    }
}
