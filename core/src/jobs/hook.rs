//! A job queue as the dead-letter hook of a consumer.
//!
//! The job is stored like one that a handler sends: without a record, so that no limit on keys can refuse it. A second
//! copy is found to be a duplicate when it is due to run.
//!
//! Invariant: No limit refuses the job of a dead letter.
//! Tested by `full_queue_and_full_store_accept_the_job`.

use std::any::Any;
use std::sync::Arc;

use async_trait::async_trait;
use xxhash_rust::xxh3::xxh3_64;

use super::{FailedMessage, Job, JobError, JobIntake, Jobs};
use crate::dead_letter::{DeadLetter, DeadLetterError, DeadLetters, hook};
use crate::error::{InvalidSetting, StoreError, StoreErrorKind};
use crate::flow::outcome::hook::{DeadLetterHook, notify};
use crate::message::id::{DedupKey, Scope};
use crate::process_state::TrackedStore;
use crate::queue_format::sent_entry_id;
use crate::store::queue::{Entry, QueueName};
use crate::store::system_tables::encoding_error;
use crate::worker::{Adapter, WorkerBuilder};

/// A full store takes a message up to this size with its payload. Larger ones could use up the space that the store
/// needs to drain.
const MAX_SIZE_IN_FULL_STORE: usize = 16 << 10;

/// Makes the worker store a job in `hook`, if that is set, for each of its dead letters.
pub fn with_dead_letter_hook<A: Adapter>(
    mut builder: WorkerBuilder<A>,
    hook: Option<&Jobs>,
) -> WorkerBuilder<A> {
    if let Some(hook) = hook {
        builder.settings_mut().dead_letter_hook = Some(Arc::new(hook.clone()));
    }
    builder
}

/// For an adapter that publishes some dead letters of `scope` without its worker: adds `hook` to their `destination`.
#[must_use]
pub fn hooked_destination(
    destination: Arc<dyn DeadLetters>,
    hook: Option<&Jobs>,
    scope: &Scope,
) -> Arc<dyn DeadLetters> {
    let Some(hook) = hook else { return destination };
    Arc::new(HookedDestination { destination, hook: hook.clone(), scope: scope.clone() })
}

/// For an adapter that discards dead letters by itself: returns the hook of its worker.
#[must_use]
pub fn dead_letter_hook(intake: &JobIntake) -> Option<&Jobs> {
    let hook = intake.worker().worker.flow().dead_letter_hook.as_deref()?;
    let hook: &dyn Any = hook;
    hook.downcast_ref()
}

#[derive(Debug)]
struct HookedDestination {
    destination: Arc<dyn DeadLetters>,
    hook: Jobs,
    scope: Scope,
}

#[async_trait]
impl DeadLetters for HookedDestination {
    async fn publish(&self, mut dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
        notify(&self.hook, &mut dead_letter, &self.scope).await?;
        self.destination.publish(dead_letter).await
    }
}

#[async_trait]
impl DeadLetterHook for Jobs {
    fn check_consumer(&self, store: &TrackedStore, queue: &QueueName) -> Result<(), InvalidSetting> {
        let problem = if store.is_different_store(&self.shared.local) {
            "must name a job queue in the consumer's store: build the queue from a clone of that store"
        } else if *queue == self.shared.queue {
            "forms a cycle, because it names the consumer's own queue: name another job queue"
        } else {
            return Ok(());
        };
        Err(InvalidSetting::new("on_dead_letter", problem))
    }

    async fn store_job(&self, dead_letter: &DeadLetter, scope: &Scope) -> Result<(), StoreError> {
        let store = &self.shared.store;
        let id = job_id(dead_letter, scope);
        let key = self.key(&id).map_err(|_| encoding_error())?;
        // While its destination is unavailable, a dead letter is published many times. These reads only save copies.
        if let Ok(true) = self.has_job(&key).await {
            return Ok(());
        }
        let steps = match &dead_letter.key {
            Some(failed_key) => store.steps_of(failed_key).await?,
            None => Vec::new(),
        };
        let mut failed = FailedMessage::new(dead_letter, scope, steps);
        if self.push_if_it_fits(&id, &failed).await? {
            return Ok(());
        }
        if failed.message.size() > MAX_SIZE_IN_FULL_STORE {
            failed = failed.without_payload(MAX_SIZE_IN_FULL_STORE);
        }
        let entry = self.hook_entry(&id, &failed).map_err(|_| encoding_error())?;
        store.call(store.queue_store()?.__private_push_to_full_store(entry.clone())).await?;
        self.shared.monitor.record_stored(std::slice::from_ref(&entry));
        Ok(())
    }
}

impl Jobs {
    async fn has_job(&self, key: &DedupKey) -> Result<bool, StoreError> {
        let store = &self.shared.store;
        let waiting = store.queue_store()?.__private_next_with_id(&self.shared.queue, sent_entry_id(key), 0);
        if store.call(waiting).await?.is_some() {
            return Ok(true);
        }
        Ok(store.call(store.get(key)).await?.is_some())
    }

    /// Returns `false` if the job is too large for the queue, or the store has no space for it.
    async fn push_if_it_fits(&self, id: &str, failed: &FailedMessage) -> Result<bool, StoreError> {
        let store = &self.shared.store;
        let Ok(entry) = self.hook_entry(id, failed) else { return Ok(false) };
        match store.call(store.queue_store()?.push(vec![entry.clone()])).await {
            Err(error) if error.kind() == StoreErrorKind::Full => return Ok(false),
            pushed => pushed?,
        }
        self.shared.monitor.record_stored(std::slice::from_ref(&entry));
        Ok(true)
    }

    fn hook_entry(&self, id: &str, failed: &FailedMessage) -> Result<Entry, JobError> {
        // A second publication can have another error, and must not be a conflict.
        let job = Job::from_delivery(id, &failed.to_delivery()).compared_by(None);
        self.entry(job.with_record_key(failed.message.key().cloned()))
    }
}

/// Returns the dead letter's ID. That of a message which was never claimed depends only on its position and payload, so
/// it gets a suffix that tells apart the consumers of one hook, and different messages with equal payloads.
fn job_id(dead_letter: &DeadLetter, scope: &Scope) -> String {
    if dead_letter.first_at.is_some() {
        return dead_letter.id.clone();
    }
    let message_id = dead_letter.key.as_ref().map_or("", |key| key.id().as_str());
    let mut distinction = format!("{}\0{message_id}\0", scope.as_str()).into_bytes();
    if let Some(record_key) = dead_letter.delivery.key() {
        distinction.extend_from_slice(record_key);
    }
    let omitted_payload = hook::text(&dead_letter.delivery, hook::PAYLOAD_OMITTED);
    distinction.extend_from_slice(omitted_payload.unwrap_or_default().as_bytes());
    format!("{}-{:016x}", dead_letter.id, xxh3_64(&distinction))
}
