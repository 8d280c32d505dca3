//! Cancelling and rescheduling jobs.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{JobError, Jobs, Status, job};
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::outbox::is_suppressed;
use crate::policy::Policy;
use crate::queue_format::entry_id;
use crate::store::queue::{AmendRequest, Amendment, NoteRequest};

impl Jobs {
    /// Cancels a job, and returns its status. A waiting job is removed from the queue, and its ID stays in use for the
    /// [retention](super::JobsBuilder::cancelled_retention). A running handler is
    /// [notified](crate::Context::cancel_requested) and decides for itself.
    ///
    /// If an earlier run was interrupted, a waiting job stays open until it is due. It then ends without running.
    ///
    /// A job that was [sent](Self::message) or [enqueued in a transaction](Self::enqueue_in) is not affected while it
    /// runs. Its status is then open without a cancellation request, so repeat the call.
    ///
    /// # Errors
    /// See [`status`](Self::status).
    pub async fn cancel(&self, id: &str) -> Result<Option<Status>, JobError> {
        if is_suppressed() {
            return self.status(id).await;
        }
        let key = self.key(id)?;
        self.accept_sent(&key, /* will_cancel */ true).await?;
        let retention = self.shared.cancelled_retention.get().copied();
        let retention = retention.unwrap_or_else(|| Policy::default().rules().retention);
        if self.amend(&key, Amendment::Cancel { retention }).await? {
            self.shared.has_freed_capacity.store(true, Ordering::Relaxed);
            return Ok(Some(Status::Cancelled));
        }
        Ok(self.status_from_note(&key, NoteRequest::Cancel).await?)
    }

    /// Makes a waiting job due after `delay` from now, which may be earlier or later than before. This also applies to
    /// a job that waits for a retry. Returns `false` if the job is running, has ended or is unknown.
    ///
    /// A job with an [ordering key](super::Job::ordering_key) gives up its position, and rejoins the order when it is due.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn snooze(jobs: einmal::jobs::Jobs) -> Result<(), einmal::jobs::JobError> {
    /// if !jobs.reschedule("invoice-4711", std::time::Duration::from_secs(3600)).await? {
    ///     println!("too late: {:?}", jobs.status("invoice-4711").await?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// When the ID is invalid, the delay exceeds ten years, or the store fails.
    pub async fn reschedule(&self, id: &str, delay: Duration) -> Result<bool, JobError> {
        let amendment = Amendment::Reschedule { delay: job::check_delay(delay)? };
        if is_suppressed() {
            return Ok(true);
        }
        let key = self.key(id)?;
        self.accept_sent(&key, /* will_cancel */ false).await?;
        let is_amended = self.amend(&key, amendment).await?;
        if let Some(local) = self.shared.store.local_state().filter(|_| delay.is_zero()) {
            local.arrivals(&self.shared.queue).notify_one();
        }
        Ok(is_amended)
    }

    async fn amend(&self, key: &DedupKey, amendment: Amendment) -> Result<bool, StoreError> {
        let store = &self.shared.store;
        let queue = self.shared.queue.clone();
        let id = entry_id(key);
        let request = AmendRequest { key: key.clone(), queue, id, order: job::order(id), amendment };
        store.call(store.queue_store()?.amend(request)).await
    }
}
