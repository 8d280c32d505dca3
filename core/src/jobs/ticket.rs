//! What goes through the flow with a job: its key, and the entry that leaves with its outcome.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::Shared;
use crate::error::StoreError;
use crate::message::identify::Identity;
use crate::store::queue::{EntryId, Noting, Place, QueueName};

/// So often a handler that waits for it looks whether it is to be cancelled.
const ASK_EVERY: Duration = Duration::from_millis(500);

pub(crate) struct Ticket {
    pub(super) shared: Arc<Shared>,
    pub(crate) identity: Identity,
    pub(super) id: EntryId,
    pub(super) place: Place,
    /// Of its outcome. Until that its key does not expire.
    pub(crate) retention: Duration,
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ticket({} at {:?})", self.id, self.place)
    }
}

impl Ticket {
    /// Whether it is for the worker of `queue`. Its handler can give the delivery to another flow.
    pub(crate) fn is_of(&self, queue: &QueueName) -> bool {
        self.shared.queue == *queue
    }

    pub(crate) fn entry(&self) -> (QueueName, Place) {
        (self.shared.queue.clone(), self.place)
    }

    pub(crate) async fn progress(&self, note: Bytes) -> Result<(), StoreError> {
        self.shared.call(self.shared.queue()?.note(self.id, Noting::Write(note))).await.map(drop)
    }

    pub(crate) async fn is_cancelled(&self) -> Result<bool, StoreError> {
        self.shared.queue()?.is_cancelled(self.id).await
    }

    pub(crate) async fn cancel_requested(&self) {
        while !matches!(self.shared.call(self.is_cancelled()).await, Ok(true)) {
            self.shared.clock.sleep(ASK_EVERY).await;
        }
    }
}
