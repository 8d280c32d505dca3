//! The handler traits that users implement, with their result ([`Reply`]) and error ([`Failure`]) types.

pub mod adapt;
mod batch;
mod context;
mod effect;
mod provisional;
mod recover;
pub(crate) mod route;
mod run;
pub(crate) mod shared_tx;
mod steps;
mod timer;

use std::error::Error;
use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use serde::Serialize;

use crate::error::{ErrorChain, StoreError, without_secrets};
use crate::store::transactional::TransactionalStore;
use crate::unwind::caught;

pub use batch::{Answers, BatchHandler, BatchTxHandler, Batched, BatchedInTx};
pub use context::Context;
pub(crate) use context::HeldClaim;
pub use effect::Effect;
pub(crate) use effect::{Commit, TxGuards};
pub(crate) use provisional::{LookupStore, Provisional, Series};
pub(crate) use recover::Recover;
pub use recover::Recovered;
pub(crate) use run::{Batch, Effects};
pub use run::{InTx, Run};
pub(crate) use steps::{Journal, KEY_LEN as STEP_KEY_LEN};
pub use steps::{
    Step, StepDatabase, StepError, StepRow, StepTx, Steps, is_in_transactional_step,
    record_interrupted_calls, step_row, steps_in_transaction,
};
pub(crate) use timer::{AttemptTimer, Hold, TxGate};

/// The start of the reason for a rejection that is not the message's fault.
pub const UNSERIALIZABLE_RESULT: &str = "the result can't be serialized as JSON";

/// Handles one message. Any async function that takes a [`Context`] is a handler.
///
/// If the handler returns `Ok`, its outcome is stored, and it does not run again for this key until the retention
/// ends. If it returns a [`Failure`], that decides whether the message is retried. A panic counts as a failure that
/// is retried.
///
/// # Cancel safety
///
/// The future is dropped when the lease is lost, the time limit is exceeded, the partition is revoked, or the
/// worker's drain period ends. Whatever it has done by then may be done again. Work in other tasks continues unless
/// it watches [`Context::cancelled`].
///
/// # Examples
///
/// ```
/// use einmal::{Context, Failure, Handler, Reply};
///
/// struct Quote {
///     unit_price: u64,
/// }
///
/// #[async_trait::async_trait]
/// impl Handler for Quote {
///     async fn handle(&self, context: Context) -> Result<Reply, Failure> {
///         let quantity: u64 = context.json()?;
///         Reply::json(&quantity.saturating_mul(self.unit_price))
///     }
/// }
/// ```
#[async_trait]
pub trait Handler: Send + Sync + 'static {
    /// Handles one message.
    ///
    /// # Errors
    /// See [`Failure`].
    async fn handle(&self, context: Context) -> Result<Reply, Failure>;
}

#[async_trait]
impl<F, Fut, R, E> Handler for F
where
    F: Fn(Context) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<R, E>> + Send,
    R: Into<Reply>,
    E: Into<Failure>,
{
    async fn handle(&self, context: Context) -> Result<Reply, Failure> {
        self(context).await.map(Into::into).map_err(Into::into)
    }
}

/// A handler that writes in the transaction of its outcome, so that its effect in that database happens exactly once.
///
/// If data that it read changes before the commit, it runs again without an attempt being counted. Effects outside
/// the transaction can repeat.
#[async_trait]
pub trait TxHandler<S: TransactionalStore>: Send + Sync + 'static {
    /// Handles one message, reading and writing through `tx`.
    ///
    /// # Errors
    /// See [`Failure`]. The writes to `tx` are rolled back.
    async fn handle(&self, context: Context, tx: &mut S::Tx) -> Result<Reply, Failure>;

    /// For `einmal-app`: returns whether the handler's function takes `Steps`, which can't run in its transaction.
    #[doc(hidden)]
    fn __private_takes_steps(&self) -> bool {
        false
    }
}

/// The result of a handler, which is stored and replayed to duplicates.
///
/// # Examples
///
/// ```
/// use einmal::{Context, Failure, Reply};
///
/// async fn total(context: Context) -> Result<Reply, Failure> {
///     let prices: Vec<u64> = context.json()?;
///     // The total is stored with the outcome, and replayed to duplicates.
///     Reply::json(&prices.iter().sum::<u64>())
/// }
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Reply(pub(crate) Option<Bytes>);

impl Reply {
    /// Returns an empty result. Duplicates only learn that the message was handled.
    #[must_use]
    pub const fn none() -> Self {
        Self(None)
    }

    /// Returns a result that consists of `bytes`.
    #[must_use]
    pub fn bytes(bytes: impl Into<Bytes>) -> Self {
        Self(Some(bytes.into()))
    }

    /// Serializes `value` as JSON.
    ///
    /// # Errors
    /// When `value` can't be serialized. A retry would not help, so the message is rejected.
    pub fn json<T: Serialize + ?Sized>(value: &T) -> Result<Self, Failure> {
        match serde_json::to_vec(value) {
            Ok(bytes) => Ok(Self::bytes(bytes)),
            Err(error) => Err(Failure::reject(format!("{UNSERIALIZABLE_RESULT} ({:?})", error.classify()))),
        }
    }
}

impl From<()> for Reply {
    fn from((): ()) -> Self {
        Self::none()
    }
}

impl From<Bytes> for Reply {
    fn from(bytes: Bytes) -> Self {
        Self(Some(bytes))
    }
}

impl fmt::Debug for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Reply({} bytes)", self.0.as_ref().map_or(0, Bytes::len))
    }
}

/// A handler's error, which also says what should happen to the message.
///
/// Any error converts into a `Failure` that is retried, so `?` works. For that reason, `Failure` does not implement
/// `Error` itself. Its text and [all its causes](ErrorChain) go into logs and dead letters, so keep payloads and
/// secrets out of your errors. For the response to an HTTP call, `einmal_app::check_status` chooses the failure.
///
/// # Examples
///
/// ```
/// use einmal::Failure;
///
/// fn export(name: &str, amount: &str) -> Result<(), Failure> {
///     // Dead-letter the message without a retry.
///     let cents: u64 = amount.parse().map_err(|_| Failure::reject("the amount is invalid"))?;
///     // Wait for the dependency. This does not count as an attempt.
///     std::fs::metadata("/mnt/share").map_err(Failure::unavailable)?;
///     // Retry with backoff.
///     std::fs::write(format!("/mnt/share/{name}"), cents.to_string())?;
///     Ok(())
/// }
/// ```
#[derive(Debug)]
pub struct Failure {
    pub(crate) kind: FailureKind,
    pub(crate) source: Option<Box<dyn Error + Send + Sync>>,
    /// Whether the call may have had its effect, although its `kind` usually says that it had none.
    pub(crate) leaves_doubt: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FailureKind {
    Retry(Option<Duration>),
    Reject(String),
    Park(String),
    Ignore,
    Postpone(Duration),
    Unavailable,
    /// Like `Unavailable`, but another worker may be able to handle the message.
    Unsupported,
    Snooze(Duration),
}

impl Failure {
    const fn from_kind(kind: FailureKind) -> Self {
        Self::from_parts(kind, None)
    }

    pub(crate) const fn from_parts(kind: FailureKind, source: Option<Box<dyn Error + Send + Sync>>) -> Self {
        Self { kind, source, leaves_doubt: false }
    }

    /// Returns the store error behind this failure, if the store is at fault rather than the message.
    pub(crate) fn store_error(&self) -> Option<&StoreError> {
        let error = self.source.as_ref()?.downcast_ref::<StoreError>();
        error.filter(|error| error.is_retryable() || error.is_fatal())
    }

    /// Returns the error with all its causes, or `None` if there is no error or its `Display` panics.
    pub(crate) fn chain(&self) -> Option<ErrorChain> {
        let source = self.source.as_deref()?;
        caught(|| ErrorChain::new(source))
    }

    /// Retries the message after the policy's backoff, and counts an attempt. The message is dead-lettered at the
    /// policy's [deadline](crate::PolicyBuilder::max_age), or after its [last attempt](crate::PolicyBuilder::max_attempts).
    /// If `source` comes from a [step](StepError), the failure of that step applies instead.
    pub fn retry(source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        StepError::restore(source.into())
    }

    /// Retries the message after `delay`, and counts an attempt. Neither a restart nor the
    /// [deadline](crate::PolicyBuilder::max_age) ends that delay early.
    ///
    /// The delay is capped at 5 minutes or the maximum backoff, whichever is longer. With
    /// [durable retries](crate::worker::DurableRetries), it can also be as long as the deadline.
    #[must_use]
    pub const fn retry_after(delay: Duration) -> Self {
        Self::from_kind(FailureKind::Retry(Some(delay)))
    }

    /// Retries the message without counting an attempt, because something that the handler depends on is unavailable.
    ///
    /// A message that waits in the store has the delays of [durable retries](crate::worker::DurableRetries). Otherwise
    /// the delay grows from 1 s to 30 s. The worker's health is degraded meanwhile, and a
    /// [circuit breaker](crate::worker::CircuitBreaker) is not opened. At the policy's
    /// [deadline](crate::PolicyBuilder::max_age), the message is dead-lettered with `source` as its last error.
    ///
    /// In a [step](Steps::run), this also declares that the call had no effect, so don't use it for a timeout.
    pub fn unavailable(source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::from_kind(FailureKind::Unavailable).because(source)
    }

    /// Runs the message or job again after `delay`, without counting an attempt or reporting a failure. Use it for
    /// work that can't be done yet. In an ordered consumer, the later messages of its key or lane wait too.
    ///
    /// The delay is at least 50 ms, and at most half the retention. It ends early when the message reaches the
    /// policy's [`max_age`](crate::PolicyBuilder::max_age). A message that snoozes again after that is dead-lettered.
    #[must_use]
    pub const fn snooze(delay: Duration) -> Self {
        Self::from_kind(FailureKind::Snooze(delay))
    }

    /// Dead-letters the message without a retry. The reason is truncated to 512 bytes.
    #[must_use]
    pub fn reject(reason: impl Into<String>) -> Self {
        Self::from_kind(FailureKind::Reject(without_secrets(reason.into())))
    }

    /// Dead-letters the message with the reason `parked`, for a person to review.
    #[must_use]
    pub fn park(reason: impl Into<String>) -> Self {
        Self::from_kind(FailureKind::Park(without_secrets(reason.into())))
    }

    /// Skips the message. It is settled and its key is released, so a later delivery with the same ID is handled as
    /// new. Its content may differ once the policy's lease has passed.
    #[must_use]
    pub const fn ignore() -> Self {
        Self::from_kind(FailureKind::Ignore)
    }

    /// For adapters: delays a message that this process can't run yet, without counting an attempt. The caller must
    /// ensure that this does not repeat forever. A job is offered to the other workers immediately.
    #[doc(hidden)]
    #[must_use]
    pub const fn postponed(delay: Duration) -> Self {
        Self::from_kind(FailureKind::Postpone(delay))
    }

    /// For adapters: like [`unavailable`](Self::unavailable), for a message that this process has no handler for. A job
    /// is offered to the other workers immediately.
    #[doc(hidden)]
    pub fn unsupported(source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::from_kind(FailureKind::Unsupported).because(source)
    }

    /// For `einmal-app`: like [`unavailable`](Self::unavailable), for a call that may have had its effect.
    #[doc(hidden)]
    pub fn unavailable_in_doubt(source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self { leaves_doubt: true, ..Self::unavailable(source) }
    }

    /// Ends a job whose [cancellation was requested](Context::cancel_requested) and that left no effect. The job is
    /// neither retried nor dead-lettered. For any other message, this is a rejection.
    #[must_use]
    pub fn cancelled() -> Self {
        Self::reject(crate::outcome::CANCELLED)
    }

    /// Attaches the error that caused this failure.
    #[doc(alias("with_source", "cause"))]
    #[must_use]
    pub fn because(mut self, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        self.source = Some(source.into());
        self
    }

    /// Returns the error that caused this failure, if there is one.
    #[must_use]
    pub fn error(&self) -> Option<&(dyn Error + Send + Sync + 'static)> {
        self.source.as_deref()
    }

    /// Returns whether this is an ordinary failure that counts as an attempt and is retried. That is the result of
    /// `?`, [`retry`](Self::retry) and [`retry_after`](Self::retry_after).
    #[must_use]
    pub const fn is_retry(&self) -> bool {
        matches!(self.kind, FailureKind::Retry(_))
    }
}

impl<E: Error + Send + Sync + 'static> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::retry(error)
    }
}
