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

type RecoverFn = dyn Fn(Context) -> BoxFuture<'static, Result<Recovered, Failure>> + Send + Sync;

/// The user's function.
#[derive(Clone)]
pub(crate) struct Recover(Arc<RecoverFn>);

impl Recover {
    pub(crate) fn new<F, Fut>(call: F) -> Self
    where
        F: Fn(Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Recovered, Failure>> + Send + 'static,
    {
        Self(Arc::new(move |context| Box::pin(call(context))))
    }

    /// None of the user's code runs before this is polled.
    pub(crate) fn call(&self, context: Context) -> BoxFuture<'_, Result<Recovered, Failure>> {
        Box::pin(async move { (self.0)(context).await })
    }
}

impl fmt::Debug for Recover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Recover")
    }
}
