//! What the handler of a long operation and its client tell each other while it runs.

use einmal::{Context, StoreError, StoreErrorKind};
use http::request;
use serde::Serialize;

use super::Acceptor;

/// In the extensions of each request on a route that [accepts](crate::IdempotencyLayerBuilder::build_accepting): with axum,
/// `Extension<Progress>` is an argument of the handler. It does nothing where a request is not stored: without a key, and in
/// the modes `Observe` and `Off`.
#[derive(Clone, Debug)]
pub struct Progress(pub(super) Option<Context>);

impl Progress {
    /// Shows `progress` in the operation's status: up to 1 KiB of JSON. Each call is a write to the store.
    ///
    /// # Errors
    /// When it is too long or no JSON, or the store failed.
    pub async fn report(&self, progress: impl Serialize) -> Result<(), StoreError> {
        let Some(context) = &self.0 else { return Ok(()) };
        let no_json = |_| StoreError::new(StoreErrorKind::Misuse, "the progress can't be written as JSON");
        context.progress(serde_json::to_vec(&progress).map_err(no_json)?).await
    }

    /// Ends when the client has asked to cancel. The handler may go on all the same, or answer with [`Cancelled`].
    pub async fn cancel_requested(&self) {
        match &self.0 {
            Some(context) => context.cancel_requested().await,
            None => std::future::pending().await,
        }
    }
}

/// In the extensions of a response: the operation ends as `canceled`, and what its handler wrote and sent is discarded. With
/// axum a handler returns `Extension(Cancelled)`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cancelled;

impl Acceptor {
    /// Gives a request that runs without being stored what its handler expects.
    pub(crate) fn bypass(&self, request: &mut request::Parts) {
        request.extensions.insert(Progress(None));
        self.settings.caller.iter().for_each(|caller| caller.insert(request));
    }
}
