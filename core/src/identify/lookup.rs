//! Ids that are looked up elsewhere: in a database, in a service.

use std::error::Error;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::Flaw;
use crate::delivery::Delivery;
use crate::id::MessageId;
use crate::quiet::{Quiet, caught_at, drop_quietly, panic_text};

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
        Self(error.to_string())
    }
}

impl fmt::Display for NotNow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// What `function` finds. A panic is an answer: the next look at the same message would end in it too.
pub(super) async fn look_up(
    function: &LookupId,
    delivery: &Delivery,
) -> Result<Result<Option<MessageId>, Flaw>, NotNow> {
    let position = delivery.position();
    let Some(answer) = caught_at(position, || function(delivery.clone())) else {
        return Ok(Err(Flaw::Panicked));
    };
    match AssertUnwindSafe(Quiet::new(answer)).catch_unwind().await {
        Ok(found) => Ok(found?.map(MessageId::new).transpose().map_err(Flaw::from)),
        Err(panic) => {
            tracing::error!(%position, panic = panic_text(&*panic), "the look-up of a message id panicked");
            drop_quietly(panic);
            Ok(Err(Flaw::Panicked))
        }
    }
}
