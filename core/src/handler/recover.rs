//! The user's `recover` function, which checks whether an interrupted or late message has already had its effect.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::{Context, Failure, Reply};

/// The result of a [`recover`](crate::Settings::recover) function.
///
/// The function is not called after an error that the handler returned. The interrupted attempt's transaction and
/// outgoing messages were never committed. If you need them, return `NotDone` and let the handler check for its own
/// effect. Return `NotDone` only if the earlier call can't still be in flight.
///
/// # Examples
///
/// ```
/// use einmal::{Context, Failure, Recovered, Reply, Scope, Settings};
///
/// async fn find_export(context: Context) -> Result<Recovered, Failure> {
///     let name = context.downstream_key("export", 64)?;
///     let exists = std::fs::exists(format!("exports/{name}.csv"))?;
///     Ok(if exists { Recovered::Done(Reply::none()) } else { Recovered::NotDone })
/// }
///
/// let settings = Settings::new(Scope::new("exports")?).recover(find_export);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Recovered<T = Reply> {
    /// The effect has happened. The value is stored as the result, and the handler does not run again.
    Done(T),
    /// The effect has not happened and never will, so the handler runs.
    NotDone,
    /// It can't be determined. The message is parked, unless the [policy](crate::PolicyBuilder::on_unknown) says
    /// `RunAgain`.
    Unknown,
}

impl<T> Recovered<T> {
    /// Converts the value of `Done`.
    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> Recovered<U> {
        match self {
            Self::Done(result) => Recovered::Done(change(result)),
            Self::NotDone => Recovered::NotDone,
            Self::Unknown => Recovered::Unknown,
        }
    }
}

type RecoverFn = dyn Fn(Context) -> BoxFuture<'static, Result<Recovered, Failure>> + Send + Sync;

/// The user's function, type-erased.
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

    /// Calls the function. None of the user's code runs until the future is polled, so its panics can be caught.
    pub(crate) fn call(&self, context: Context) -> BoxFuture<'_, Result<Recovered, Failure>> {
        Box::pin(async move { (self.0)(context).await })
    }
}

impl fmt::Debug for Recover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Recover")
    }
}
