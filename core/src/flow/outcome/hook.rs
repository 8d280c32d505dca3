//! Decides which dead letters make a job in the consumer's dead-letter hook.
//!
//! Invariant: The hook's job is durable before its dead letter is published.
//! Tested by `job_precedes_its_dead_letter_and_a_second_publication_is_a_duplicate`.

use std::any::Any;
use std::fmt;

use async_trait::async_trait;

use crate::dead_letter::{DeadLetter, DeadLetterError, DeadLetterReason, hook};
use crate::error::{InvalidSetting, StoreError};
use crate::flow::Flow;
use crate::message::id::Scope;
use crate::outcome::FailReason;
use crate::process_state::TrackedStore;
use crate::store::queue::QueueName;

/// The job queue that gets a job for each dead letter. This is a trait because job queues are in a higher layer.
#[async_trait]
pub(crate) trait DeadLetterHook: Any + fmt::Debug + Send + Sync {
    /// Checks that this can be the hook of the worker that reads `queue` in `store`.
    fn check_consumer(&self, store: &TrackedStore, queue: &QueueName) -> Result<(), InvalidSetting>;

    /// Durably stores the job for a dead letter of the consumer `scope`.
    async fn store_job(&self, dead_letter: &DeadLetter, scope: &Scope) -> Result<(), StoreError>;
}

/// Calls [`notify`] if `flow` has a hook.
pub(super) async fn before_publish(flow: &Flow, dead_letter: &mut DeadLetter) -> Result<(), DeadLetterError> {
    let Some(hook) = &flow.dead_letter_hook else { return Ok(()) };
    // A rebuild repeats no job, and this one could undo what the previous consumer has completed.
    if let Some(rebuilding) = &flow.rebuilding {
        let key = dead_letter.key.as_ref();
        let was_handled = rebuilding.has_handled(flow, flow.mode.get(), &dead_letter.delivery, key).await;
        if was_handled.map_err(not_stored)? {
            return Ok(());
        }
    }
    notify(&**hook, dead_letter, &flow.identifier.scope).await
}

/// Stores the job for `dead_letter` if it needs one, and marks the dead letter for redrives.
pub(crate) async fn notify(
    queue: &dyn DeadLetterHook,
    dead_letter: &mut DeadLetter,
    scope: &Scope,
) -> Result<(), DeadLetterError> {
    let is_operation = match &dead_letter.reason {
        // The ID's record may be that of a completed message.
        DeadLetterReason::Conflict | DeadLetterReason::Undecodable => return Ok(()),
        // Its ID has expired, so it may be a duplicate of a completed message too.
        DeadLetterReason::Failed(reason) if *reason == FailReason::late() => return Ok(()),
        DeadLetterReason::Failed(reason) if reason.is_by_operator() => return Ok(()),
        // A message with a stand-in ID has this reason, whoever has failed it.
        DeadLetterReason::BadId(text) if FailReason::Parked(text.clone()).is_by_operator() => return Ok(()),
        DeadLetterReason::Failed(_) => dead_letter.key.is_some(),
        _ => false,
    };
    queue.store_job(dead_letter, scope).await.map_err(not_stored)?;
    // Any other message has never reached a handler, so the hook has nothing to undo.
    if is_operation {
        hook::mark(dead_letter);
    }
    Ok(())
}

fn not_stored(error: StoreError) -> DeadLetterError {
    DeadLetterError::new("the job for `on_dead_letter` could not be stored").with_source(error)
}
