//! [`Idempotent::call`], the form of [`Idempotent::run`] that returns the result or an error.
//!
//! Invariant: `Ok` means that the work has succeeded and its outcome is durable, and no failure of the store makes a
//! caller discard a message.
//! Tested by `call_that_finds_unfinished_work_is_an_error` and `every_store_failure_asks_for_a_retry`.

use std::error::Error;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::run::from_json;
use super::{Answer, Idempotent, RunError};
use crate::error::{ErrorChain, InvalidSetting, StoreError};
use crate::flow::disposition::Unsettled;
use crate::handler::{Effect, Reply, UNSERIALIZABLE_RESULT};
use crate::logs::escape::escaped;
use crate::message::fingerprint::Fingerprint;
use crate::message::id::{DedupKey, InvalidId, MessageId, Scope};
use crate::outcome::FailReason;
use crate::settings::Settings;
use crate::store::DedupStore;

type WorkError = Box<dyn Error + Send + Sync>;

/// The delay after a failure of the work or the store. It does not grow, because the wrapper counts no attempts.
const FAILURE_DELAY: Duration = Duration::from_secs(5);

/// The shortest delay, so that a loop does not spin, and a `Retry-After` header in whole seconds is not zero.
const MIN_DELAY: Duration = Duration::from_secs(1);

/// The error of [`Idempotent::call`].
///
/// A consumer loop acknowledges [`AlreadyDone`](Self::AlreadyDone), and otherwise needs only
/// [`is_fatal`](Self::is_fatal) and [`retry_after`](Self::retry_after). An HTTP handler can match the variants, which
/// name their usual status. Einmal puts neither the content nor the result into an error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The work returned this error. The ID is released, so the next call runs the work again.
    ///
    /// The box can be downcast to the work's error type. An `anyhow::Error` keeps its message and its causes, but its
    /// outermost error can't be downcast.
    #[error("the work failed: {}", with_causes(.0))]
    Work(#[source] Box<dyn Error + Send + Sync>),
    /// Another call has claimed the ID and has not finished, or a consumer in the same scope is waiting to retry it.
    /// That work can still fail, so the message must come again. The HTTP status is 409.
    #[error("the work for this ID is in progress elsewhere")]
    #[non_exhaustive]
    InProgress {
        /// The time until the other claim expires or the retry is due, and at least one second.
        retry_after: Duration,
    },
    /// The store failed, or the claim was lost. The work may have run, and its outcome may yet be stored, so the
    /// message must come again. The HTTP status is 503.
    #[error(transparent)]
    Store(Unsettled),
    /// The ID was used earlier with different content, so the work did not run. The HTTP status is 422.
    #[error("the ID was used earlier with different content")]
    ReusedId,
    /// The ID is not a valid [`MessageId`], so the work did not run. The HTTP status is 400.
    #[error(transparent)]
    InvalidId(InvalidId),
    /// The work succeeded earlier, but its result was too large, could not be serialized, was erased, or has another
    /// type. This is a success, so acknowledge the message.
    #[error("the work is already done, but its result was not stored or can't be decoded as this type")]
    AlreadyDone,
    /// A consumer in the same scope, or an operator, has marked the ID as permanently failed. `call` never does that.
    #[error("the work for this ID failed permanently earlier ({})", .0.code())]
    FailedBefore(FailReason),
}

/// A loop logs the error itself, and the outermost context rarely says what went wrong.
fn with_causes(error: &WorkError) -> String {
    escaped(ErrorChain::new(&**error)).to_string()
}

impl CallError {
    /// Returns how long to wait before the message is tried again, or `None` if another delivery can't help.
    /// Dead-letter the message in that case, unless the error is [`AlreadyDone`](Self::AlreadyDone), which is a success.
    ///
    /// The delay is at least one second. After a failure of the work or the store it is five seconds, and does not
    /// grow. Every failure of the store has a delay, even a [fatal](Self::is_fatal) one, so that no message is
    /// discarded for it.
    #[must_use]
    pub const fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Work(_) | Self::Store(_) => Some(FAILURE_DELAY),
            Self::InProgress { retry_after } => Some(*retry_after),
            Self::ReusedId | Self::InvalidId(_) | Self::AlreadyDone | Self::FailedBefore(_) => None,
        }
    }

    /// Returns whether the store has failed permanently. The program should then exit without settling the message,
    /// because every further call would fail too.
    #[must_use]
    pub const fn is_fatal(&self) -> bool {
        matches!(self, Self::Store(reason) if reason.is_fatal())
    }

    fn from_run(error: RunError<WorkError>) -> Self {
        match error {
            RunError::Work(error) => Self::Work(error),
            RunError::Store(error) => Self::Store(Unsettled::Store(error)),
            RunError::Unsettled(reason) | RunError::NotCommitted(reason) => Self::Store(reason),
            RunError::Outrun => Self::Store(Unsettled::Store(StoreError::conflict(error.to_string()))),
            // Only a replay has this error, because `to_effect` never fails.
            RunError::Result(_) => Self::AlreadyDone,
        }
    }
}

impl<S: DedupStore> Idempotent<S> {
    /// Creates a wrapper for [`call`](Idempotent::call), which remembers IDs for eight days. `scope` names the
    /// operation, and separates its IDs from those of other operations in the same store.
    ///
    /// For another [retention](crate::PolicyBuilder::retention), or any other setting, use
    /// [`without_handler`](Idempotent::without_handler).
    ///
    /// # Errors
    /// When `scope` is not a valid [`Scope`], or the store does not support the default settings.
    pub fn scoped(store: S, scope: &str) -> Result<Self, InvalidSetting> {
        let scope = Scope::new(scope)
            .map_err(|error| InvalidSetting::new("scope", format!("is invalid: {error}")))?;
        Self::without_handler(store, Settings::new(scope))
    }
}

impl<S: DedupStore, H> Idempotent<S, H> {
    /// Runs `work` once for `id`, and returns its result to this call and to every duplicate.
    ///
    /// **`Ok` means that the message can be acknowledged**: the work has succeeded, now or earlier, and its outcome is
    /// durable. If the process dies before that, the work runs again, so pass `id` to the service that the work calls,
    /// as an idempotency key.
    ///
    /// `content` is usually the message's body. A duplicate must have the same bytes, or it gets
    /// [`CallError::ReusedId`]. To compare nothing, always pass `""`.
    ///
    /// The result is stored as JSON. If it is [too large](crate::PolicyBuilder::max_result) or can't be serialized,
    /// this call still gets it, and duplicates get [`CallError::AlreadyDone`]. Errors are not stored, so return a final
    /// refusal, such as a declined card, inside `Ok`.
    ///
    /// No attempts are counted and no time limit applies. If the work panics, the ID is released and the panic reaches
    /// the caller. In [`Observe` and `Off`](crate::Mode), the work always runs, and `Ok` only means that it succeeded.
    ///
    /// **The work is cancelled if its lease is lost**, for example during a long outage of the store. The call then
    /// returns [`CallError::Store`].
    ///
    /// This shares its records with [`run`](Idempotent::run), given the wrapper's scope and [`Fingerprint::raw`].
    ///
    /// # Errors
    /// Whenever there is no result. Acknowledge the message after [`CallError::AlreadyDone`]. For the other errors,
    /// [`CallError::retry_after`] says whether to try the message again or to dead-letter it. Kafka can't requeue a
    /// message, so a Kafka loop must wait and call again with the same one.
    ///
    /// # Cancel safety
    /// Dropping the future drops the work, and other calls get [`CallError::InProgress`] until the lease has expired.
    /// The outcome of work that has already returned is still stored. An HTTP server can drop a handler when its client
    /// disconnects, so spawn the call there.
    pub async fn call<T, E, F, Fut>(
        &self,
        id: &str,
        content: impl AsRef<[u8]>,
        work: F,
    ) -> Result<T, CallError>
    where
        T: Serialize + DeserializeOwned,
        E: Into<Box<dyn Error + Send + Sync>>,
        F: FnOnce() -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        let work = move || async move { work().await.map_err(Into::<WorkError>::into) };
        let key = match MessageId::new(id) {
            Ok(id) => DedupKey::new(self.flow.identifier.scope.clone(), id),
            Err(error) if self.flow.mode.get().is_enforced() => return Err(CallError::InvalidId(error)),
            Err(_) => {
                self.saw_no_key();
                return work().await.map_err(CallError::Work);
            }
        };
        let fingerprint = Some(Fingerprint::raw(Some(content.as_ref())));
        let split = |value: T| {
            let json = catch_unwind(AssertUnwindSafe(|| serde_json::to_vec(&value).ok()));
            (value, Ok(to_effect(&key, json.ok().flatten())))
        };
        let answer = self.run_once(&key, fingerprint, |_, _| work(), split, from_json).await;
        match answer.map_err(CallError::from_run)? {
            Answer::Ran(value) | Answer::Replayed(value) => Ok(value),
            Answer::ReplayedWithoutResult => Err(CallError::AlreadyDone),
            Answer::InProgress { retry_after } | Answer::NotYet { retry_after } => {
                Err(CallError::InProgress { retry_after: retry_after.max(MIN_DELAY) })
            }
            Answer::Conflict => Err(CallError::ReusedId),
            Answer::GivenUp(reason) => Err(CallError::FailedBefore(reason)),
        }
    }
}

/// Without `json`, a text that is not JSON is stored. An absent result would be replayed as `null`, which a duplicate
/// could take for `None`.
fn to_effect(key: &DedupKey, json: Option<Vec<u8>>) -> Effect {
    let Some(json) = json else {
        // The serializer's message is left out, because it can quote the result.
        tracing::error!(%key, "{UNSERIALIZABLE_RESULT}, so duplicates will not receive it");
        return Reply::bytes(UNSERIALIZABLE_RESULT).into();
    };
    Reply::bytes(json).into()
}
