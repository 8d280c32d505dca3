//! Async ID sources: lookups in a database or service, and payload decoders.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde_json::Value;

use super::{IdError, source};
use crate::error::{ErrorChain, without_secrets};
use crate::logs::escape::escaped;
use crate::message::delivery::Delivery;
use crate::message::id::MessageId;
use crate::unwind::{Caught, caught_at, drop_caught, panic_text};

/// The function type of [`IdSource::Lookup`](crate::IdSource::Lookup).
pub type LookupId = Arc<dyn Fn(Delivery) -> BoxFuture<'static, Result<Option<String>, NotNow>> + Send + Sync>;

/// A transient error from an ID lookup. The lookup is retried later.
///
/// Every error type converts into `NotNow`, so that `?` works. For that reason it does not implement `Error` itself.
/// Its message appears in logs and health issues, so keep payloads and secrets out of your errors.
///
/// # Examples
///
/// ```
/// use einmal::NotNow;
///
/// fn lookup_result(status: u16, id: String) -> Result<Option<String>, NotNow> {
///     match status {
///         200 => Ok(Some(id)),
///         404 => Ok(None),
///         _ => Err(NotNow::new("the ID service is unavailable")),
///     }
/// }
/// ```
#[doc(alias = "TransientError", alias = "Unavailable")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotNow(String);

impl NotNow {
    /// Creates an error with the given reason.
    #[must_use]
    pub fn new(reason: impl Into<String>) -> Self {
        Self(without_secrets(reason.into()))
    }
}

impl<E: Error + Send + Sync + 'static> From<E> for NotNow {
    fn from(error: E) -> Self {
        Self(ErrorChain::new(&error).to_string())
    }
}

impl fmt::Display for NotNow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", escaped(&self.0))
    }
}

/// The function type of [`IdSource::Decoded`](crate::IdSource::Decoded).
pub type Decode = Arc<dyn Fn(Delivery) -> BoxFuture<'static, Result<Value, Undecoded>> + Send + Sync>;

/// The error of a [format](crate::format) or a payload [decoder](crate::IdSource::decoded). Its message is logged, so
/// keep the payload out of it.
///
/// # Examples
///
/// ```
/// use einmal::{NotNow, Undecoded};
///
/// fn registry_error(status: u16) -> Undecoded {
///     match status {
///         404 => Undecoded::Unreadable("the schema does not exist".into()),
///         _ => Undecoded::NotNow(NotNow::new("the schema registry is unavailable")),
///     }
/// }
/// ```
#[doc(alias = "DecodeError")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Undecoded {
    /// The payload can never be decoded, for the given reason. The message has no ID.
    Unreadable(String),
    /// A service that the decoder needs is unavailable. The message waits, as it does for a failed
    /// [lookup](crate::IdSource::lookup).
    NotNow(NotNow),
}

/// Lets `?` pass the error on in [`from_fn`](crate::format::from_fn). `Undecoded` does not implement `Error`, because
/// `?` would then turn an unreadable payload into a [`NotNow`], which is retried forever.
impl From<Undecoded> for Box<dyn Error + Send + Sync> {
    fn from(error: Undecoded) -> Self {
        let (Undecoded::Unreadable(reason) | Undecoded::NotNow(NotNow(reason))) = error;
        reason.into()
    }
}

/// The outer error is transient, and the lookup is retried. The inner error means that the message has no usable ID.
type LookupResult = Result<Result<Option<MessageId>, IdError>, NotNow>;

/// Calls the lookup `function` and validates the ID that it returns.
pub(super) async fn look_up(function: &LookupId, delivery: &Delivery) -> LookupResult {
    let Some(found) = call_catching_panics(&**function, delivery).await else {
        return Ok(Err(IdError::Panicked));
    };
    Ok(found?.map(MessageId::new).transpose().map_err(IdError::from))
}

/// Decodes the payload with `function` and returns the ID at `pointer`.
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

/// Returns `None` if `function` panics. A panic is final, because a retry with the same message would panic again.
async fn call_catching_panics<T>(
    function: &(dyn Fn(Delivery) -> BoxFuture<'static, T> + Send + Sync),
    delivery: &Delivery,
) -> Option<T> {
    let position = delivery.position();
    let result = caught_at(position, || function(delivery.clone()))?;
    match Caught::new(result).await {
        Ok(result) => Some(result),
        Err(panic) => {
            tracing::error!(%position, panic = panic_text(&*panic), "the message ID lookup panicked");
            drop_caught(panic);
            None
        }
    }
}
