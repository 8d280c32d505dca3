//! Ids that are looked up elsewhere: in a database, in a service.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde_json::Value;

use super::{IdError, source};
use crate::error::ErrorChain;
use crate::message::delivery::Delivery;
use crate::message::id::MessageId;
use crate::unwind::{Caught, caught_at, drop_caught, panic_text};

/// See [`IdSource::Lookup`](crate::IdSource::Lookup).
pub type LookupId = Arc<dyn Fn(Delivery) -> BoxFuture<'static, Result<Option<String>, NotNow>> + Send + Sync>;

/// A look-up can't say now what a message's id is, and may later.
///
/// Every error converts into one, so that `?` works; it is deliberately no `Error` itself. Its text goes into logs and
/// into the health: keep payloads and secrets out of your errors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotNow(String);

impl NotNow {
    /// For this reason.
    #[must_use]
    pub fn new(reason: impl Into<String>) -> Self {
        Self(reason.into())
    }
}

impl<E: Error + Send + Sync + 'static> From<E> for NotNow {
    fn from(error: E) -> Self {
        Self(ErrorChain::new(&error).to_string())
    }
}

impl fmt::Display for NotNow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// See [`IdSource::Decoded`](crate::IdSource::Decoded).
pub type Decode = Arc<dyn Fn(Delivery) -> BoxFuture<'static, Result<Value, Undecoded>> + Send + Sync>;

/// Why a payload was not [decoded](crate::IdSource::decoded). Its words go into logs: keep the payload out of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Undecoded {
    /// It never will be, for this reason: its message has no id.
    Unreadable(String),
    /// Somebody is away who is needed for it: its message waits, as for a [look-up](crate::IdSource::lookup).
    NotNow(NotNow),
}

type LookupResult = Result<Result<Option<MessageId>, IdError>, NotNow>;

/// What `function` finds.
pub(super) async fn look_up(function: &LookupId, delivery: &Delivery) -> LookupResult {
    let Some(found) = call_catching_panics(&**function, delivery).await else { return Ok(Err(IdError::Panicked)) };
    Ok(found?.map(MessageId::new).transpose().map_err(IdError::from))
}

/// What is at `pointer`, in what `function` makes of the payload.
pub(super) async fn decode(function: &Decode, pointer: &str, delivery: &Delivery) -> LookupResult {
    if delivery.payload().is_none() {
        return Ok(Ok(None));
    }
    match call_catching_panics(&**function, delivery).await {
        Some(Ok(value)) => Ok(source::id_at_pointer(&value, pointer)),
        Some(Err(Undecoded::Unreadable(reason))) => {
            Ok(Err(IdError::Unreadable(ErrorChain::from_display(&reason).shortened())))
        }
        Some(Err(Undecoded::NotNow(not_now))) => Err(not_now),
        None => Ok(Err(IdError::Panicked)),
    }
}

/// `None` after a panic. That is an answer: the next look at the same message would end in it too.
async fn call_catching_panics<T>(
    function: &(dyn Fn(Delivery) -> BoxFuture<'static, T> + Send + Sync),
    delivery: &Delivery,
) -> Option<T> {
    let position = delivery.position();
    let result = caught_at(position, || function(delivery.clone()))?;
    match Caught::new(result).await {
        Ok(result) => Some(result),
        Err(panic) => {
            tracing::error!(%position, panic = panic_text(&*panic), "the look-up of a message id panicked");
            drop_caught(panic);
            None
        }
    }
}
