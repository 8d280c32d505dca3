//! Decides whether a handler's inbox writes and outbox messages are committed with its response.
//!
//! This is separate from the response policy, so that an error response can be replayed without the writes that
//! preceded the error.
//!
//! Invariant: By default, an error response is stored without its handler's writes and messages.
//! Tested by `error_response_is_replayed_without_its_writes_and_messages`.

use std::fmt;

use bytes::Bytes;
use einmal::__private::Effect;
use einmal::{StoreError, StoreErrorKind};
use http::{StatusCode, response};

use crate::config::{Config, IdempotencyLayerBuilder};
use crate::inbox::PendingWrites;
use crate::route::Route;
use crate::timeout::with_timeout;

/// What happens to a handler's [`Inbox`](crate::Inbox) writes and outbox messages.
///
/// [`on_error_response`](IdempotencyLayerBuilder::on_error_response) sets this for all error responses. As a response
/// extension, it decides for that response, whatever its status:
///
/// ```
/// use axum::{Extension, http::StatusCode, response::IntoResponse};
/// use einmal_http::Writes;
///
/// // The handler has recorded the declined card, and that record must stay.
/// fn declined() -> impl IntoResponse {
///     (StatusCode::PAYMENT_REQUIRED, Extension(Writes::Commit), "the card was declined")
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writes {
    /// They are committed with the stored response.
    ///
    /// A response with this extension is stored under every [policy](crate::ResponsePolicy), because a retry would
    /// otherwise repeat the writes. Only [`DoNotKeep`](crate::DoNotKeep) overrides it, and rolls back.
    Commit,
    /// They are discarded. The response is still stored and replayed, if the policy selects it.
    RollBack,
}

impl IdempotencyLayerBuilder {
    /// Sets what happens to a handler's [`Inbox`](crate::Inbox) writes and [messages](Self::outbox) if its response
    /// is stored and has a 4xx or 5xx status.
    ///
    /// The default is [`Writes::RollBack`], so that a handler that fails halfway leaves nothing behind.
    #[doc(alias("rollback", "roll_back_on_error"))]
    pub const fn on_error_response(mut self, writes: Writes) -> Self {
        self.0.on_error_response = Some(writes);
        self
    }
}

impl Config {
    pub(crate) fn writes_of_error_response(&self) -> Writes {
        self.on_error_response.unwrap_or(Writes::RollBack)
    }
}

/// The parts of a response that decide about the writes.
#[derive(Clone, Copy)]
pub(crate) struct Responded {
    status: StatusCode,
    requested: Option<Writes>,
}

impl Responded {
    pub(crate) fn new(response: &response::Parts) -> Self {
        Self { status: response.status, requested: response.extensions.get().copied() }
    }
}

/// Why a response that the policy selects is not stored after all. Its writes are rolled back.
pub(crate) enum NotStored {
    /// The handler has returned, but its transaction is still in use.
    StillWriting,
    /// The store failed the transaction, for example with a deadlock, so the response is not the request's result.
    StoreFailed(StoreError),
    /// The response is a 5xx that should have been committed with a transaction that had failed. Not every driver
    /// reveals whether the cause was temporary, so the client gets the response, and its retry runs again.
    MayBeTemporary,
}

impl fmt::Display for NotStored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::StillWriting => f.write_str("the handler returned while its transaction was still in use"),
            Self::StoreFailed(error) => write!(f, "the handler's transaction failed: {error}"),
            Self::MayBeTemporary => {
                f.write_str("the handler responded with a server error after a failed statement")
            }
        }
    }
}

impl Route {
    /// Ends the handler's access to `writes`, and returns the effect that stores `record` with or without them.
    pub(crate) async fn finish_writes(
        &self,
        writes: Box<dyn PendingWrites>,
        Responded { status, requested }: Responded,
        record: Bytes,
    ) -> Result<Effect, NotStored> {
        let rolls_back = match requested {
            Some(Writes::Commit) => false,
            None if status.as_u16() < 400 => false,
            _ => {
                let chosen = requested.unwrap_or(self.config.writes_of_error_response());
                // Boxed, so that a successful request does not pay for the size of this future.
                Box::pin(self.rolls_back(&*writes, status, chosen)).await?
            }
        };
        let effect = writes.commit_effect(record.clone()).ok_or(NotStored::StillWriting)?;
        if rolls_back {
            writes.discard_messages();
            // Dropping the effect rolls its transaction back.
            return Ok(record.into());
        }
        Ok(effect)
    }

    async fn rolls_back(
        &self,
        writes: &dyn PendingWrites,
        status: StatusCode,
        chosen: Writes,
    ) -> Result<bool, NotStored> {
        match (self.check_writes(writes).await, chosen) {
            (Err(error), _) if is_store_failure(&error) => Err(NotStored::StoreFailed(error)),
            (_, Writes::RollBack) => Ok(true),
            (Err(_), _) if status.is_server_error() => Err(NotStored::MayBeTemporary),
            // The handler has caught an error such as a unique violation, and nothing can be committed any more.
            (Err(_), _) => Ok(true),
            (Ok(()), Writes::Commit) => Ok(false),
        }
    }

    /// Checks that `writes` could be committed. This has the same time limit as a commit.
    pub(crate) async fn check_writes(&self, writes: &dyn PendingWrites) -> Result<(), StoreError> {
        let limit = self.config.lease;
        with_timeout(&*self.config.clock, limit, writes.check()).await.unwrap_or_else(|| {
            Err(StoreError::new(
                StoreErrorKind::Unavailable,
                format!("the store did not respond within {limit:?}"),
            ))
        })
    }
}

/// Returns whether the store caused `error`, rather than the handler.
pub(crate) const fn is_store_failure(error: &StoreError) -> bool {
    error.is_retryable() || error.is_fatal()
}
