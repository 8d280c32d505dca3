//! Decodes messages before they are stored as jobs, so that each event gets a job of its own.

use std::sync::Arc;

use super::JobWorker;
use crate::flow::{Flow, decode};
use crate::message::delivery::Delivery;
use crate::message::fingerprint::Fingerprint;
use crate::message::identify::NotNow;

/// For adapters that enqueue jobs: the format of a worker.
#[derive(Debug)]
pub struct JobDecoder(Arc<Flow>);

impl JobDecoder {
    /// Each job repeats its whole message, so events are written whenever they have reached this size. That bounds
    /// their memory, and lets the queue's limit apply between the writes.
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
