//! What became of a run that was cut off, or that is too long ago to be remembered.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::{Context, Failure, Reply};

/// What became of a run that was cut off: see [`Settings::recover`](crate::Settings::recover).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Recovered<T = Reply> {
    /// Its effect has happened. This is stored as its result, and the handler does not run again.
    Done(T),
    /// Its effect has not happened, and will not: the handler runs.
    NotDone,
    /// Nobody can tell. The [policy](crate::PolicyBuilder::on_unknown) decides.
    Unknown,
}

impl<T> Recovered<T> {
    /// With another form of its result.
    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> Recovered<U> {
        match self {
            Self::Done(result) => Recovered::Done(change(result)),
            Self::NotDone => Recovered::NotDone,
            Self::Unknown => Recovered::Unknown,
        }
    }
}

/// What is done when a run was cut off, and nobody knows whether its effect has happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnUnknown {
    /// The handler runs again. The default.
    #[default]
    RunAgain,
    /// It becomes a dead letter with the reason `parked` and the words "interrupted: outcome unknown", or those of a
    /// [late](OnLate::DeadLetter) message.
    Park,
}

/// What is done with a late message: one that was sent more than the retention before its first claim. It may have been
/// handled before, and its outcome forgotten.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnLate {
    /// The handler runs. The default.
    #[default]
    Run,
    /// It becomes a dead letter with the reason `parked` and the words "late: older than the retention".
    DeadLetter,
    /// [`recover`](crate::Settings::recover) is asked before each attempt. There must be one.
    Recover,
}

type Ask = dyn Fn(Context) -> BoxFuture<'static, Result<Recovered, Failure>> + Send + Sync;

/// The user's function.
#[derive(Clone)]
pub(crate) struct Recover(Arc<Ask>);

impl Recover {
    pub(crate) fn new<F, Fut>(ask: F) -> Self
    where
        F: Fn(Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Recovered, Failure>> + Send + 'static,
    {
        Self(Arc::new(move |context| Box::pin(ask(context))))
    }

    /// None of the user's code runs before this is polled.
    pub(crate) fn ask(&self, context: Context) -> BoxFuture<'_, Result<Recovered, Failure>> {
        Box::pin(async move { (self.0)(context).await })
    }
}

impl fmt::Debug for Recover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Recover")
    }
}
