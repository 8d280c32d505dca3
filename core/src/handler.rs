//! What the user writes: a handler of one message.

mod batch;
mod context;
mod effect;
mod timer;
mod recover;
mod run;

use std::error::Error;
use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use serde::Serialize;

use crate::error::{ErrorChain, StoreError};
use crate::store::transactional::TransactionalStore;
use crate::unwind::caught;

pub use batch::{Answers, BatchHandler, BatchTxHandler, Batched, BatchedInTx};
pub use context::Context;
pub(crate) use context::HeldClaim;
pub(crate) use effect::Commit;
pub use effect::Effect;
pub(crate) use timer::AttemptTimer;
pub(crate) use recover::Recover;
pub use recover::Recovered;
pub(crate) use run::{Batch, Effects};
pub use run::{InTx, Run};

/// Does the work of one message. Plain async functions of a [`Context`] are handlers too.
///
/// Returning `Ok` means *done*: the outcome is stored, and the handler is not run again for this key until
/// the retention ends. Returning a [`Failure`] says what is to happen instead. A panic is a failure that is
/// tried again.
///
/// # Cancel safety
///
/// The future is dropped when the lease is lost, when `max_run` is over, when the partition is taken away or
/// the worker's time to drain is over. What it had done by then may be done again. Work handed to other
/// tasks goes on unless it watches [`Context::cancelled`].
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

/// A handler whose own writes go into the outcome's transaction: inside that database its effect happens
/// exactly once.
///
/// It may be run again, uncharged, when something that it read has changed before its commit: nothing that
/// it does outside the transaction is covered.
#[async_trait]
pub trait TxHandler<S: TransactionalStore>: Send + Sync + 'static {
    /// Handles one message, reading and writing through `tx`.
    ///
    /// # Errors
    /// See [`Failure`]; nothing that was written to `tx` stays.
    async fn handle(&self, context: Context, tx: &mut S::Tx) -> Result<Reply, Failure>;
}

/// What a handler leaves for the repeats.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Reply(pub(crate) Option<Bytes>);

impl Reply {
    /// Nothing: repeats are told "done".
    #[must_use]
    pub const fn none() -> Self {
        Self(None)
    }

    /// These bytes.
    #[must_use]
    pub fn bytes(bytes: impl Into<Bytes>) -> Self {
        Self(Some(bytes.into()))
    }

    /// `value` as JSON.
    ///
    /// # Errors
    /// When it can't be written as JSON, which will not change: the message is rejected.
    pub fn json<T: Serialize + ?Sized>(value: &T) -> Result<Self, Failure> {
        match serde_json::to_vec(value) {
            Ok(bytes) => Ok(Self::bytes(bytes)),
            Err(error) => Err(Failure::reject(format!("the result is no JSON ({:?})", error.classify()))),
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

/// Why a handler is not done, and what is to happen.
///
/// Every error converts into one that is tried again, so that `?` works; it is deliberately no `Error`
/// itself. Its text goes into logs and dead letters, with [all its causes](ErrorChain): keep payloads and secrets out of
/// your errors.
#[derive(Debug)]
pub struct Failure {
    pub(crate) kind: FailureKind,
    pub(crate) source: Option<Box<dyn Error + Send + Sync>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FailureKind {
    Retry(Option<Duration>),
    Reject(String),
    Park(String),
    Ignore,
    Postpone(Duration),
}

impl Failure {
    const fn from_kind(kind: FailureKind) -> Self {
        Self { kind, source: None }
    }

    /// An error of the handler's own calls to the store, in its transaction, that the message can't help.
    pub(crate) fn store_error(&self) -> Option<&StoreError> {
        let error = self.source.as_ref()?.downcast_ref::<StoreError>();
        error.filter(|error| error.is_retryable() || error.is_fatal())
    }

    /// Its error with all causes; `None` if it has no error, or if the error's `Display` panics.
    pub(crate) fn chain(&self) -> Option<ErrorChain> {
        let source = self.source.as_deref()?;
        caught(|| ErrorChain::new(source))
    }

    /// To be tried again after the policy's back-off. Charged: at the policy's limit the operation is given
    /// up and its message becomes a dead letter.
    pub fn retry(source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self { kind: FailureKind::Retry(None), source: Some(source.into()) }
    }

    /// To be tried again after `delay`, which is clamped to the longer of 5 min and the back-off's maximum.
    /// Charged.
    #[must_use]
    pub const fn retry_after(delay: Duration) -> Self {
        Self::from_kind(FailureKind::Retry(Some(delay)))
    }

    /// Never to be tried again: the message becomes a dead letter with this reason (cut at 512 bytes).
    #[must_use]
    pub fn reject(reason: impl Into<String>) -> Self {
        Self::from_kind(FailureKind::Reject(reason.into()))
    }

    /// To be put aside for a person to look at: a dead letter with the reason `parked`.
    #[must_use]
    pub fn park(reason: impl Into<String>) -> Self {
        Self::from_kind(FailureKind::Park(reason.into()))
    }

    /// Not to be handled here: the message is settled and the key released, so that a later delivery of it
    /// is handled anew.
    #[must_use]
    pub const fn ignore() -> Self {
        Self::from_kind(FailureKind::Ignore)
    }

    /// For an adapter: this process can't run it, and has done nothing. It waits for `delay`, uncharged. The caller sees to it
    /// that this ends.
    #[doc(hidden)]
    #[must_use]
    pub const fn postponed(delay: Duration) -> Self {
        Self::from_kind(FailureKind::Postpone(delay))
    }

    /// The job was [asked to end](Context::cancel_requested), and leaves nothing behind. It is not tried again, and is no
    /// dead letter. For any other message this is a rejection.
    #[must_use]
    pub fn cancelled() -> Self {
        Self::reject(crate::outcome::CANCELLED)
    }

    /// With its cause.
    #[must_use]
    pub fn because(mut self, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        self.source = Some(source.into());
        self
    }
}

impl<E: Error + Send + Sync + 'static> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::retry(error)
    }
}
