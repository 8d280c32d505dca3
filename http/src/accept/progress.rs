//! Progress reports and cancellation for the handler of a long-running operation.

use einmal::{Context, StoreError, StoreErrorKind};
use http::request;
use serde::Serialize;

use super::Acceptor;

/// Lets the handler of a long-running operation report progress and observe cancellation.
///
/// Every request to a route built with [`build_accepting`](crate::IdempotencyLayerBuilder::build_accepting) has this
/// extension. With axum, add an `Extension<Progress>` argument to the handler. It has no effect for requests that are
/// not stored: those without a key, and all requests in the modes `Observe` and `Off`.
#[derive(Clone, Debug)]
pub struct Progress(pub(super) Option<Context>);

impl Progress {
    /// Publishes `progress`, up to 1 KiB of JSON, in the operation's status. Each call writes to the store.
    ///
    /// # Errors
    /// Fails if `progress` is too large or cannot be serialized, or if the store fails.
    pub async fn report(&self, progress: impl Serialize) -> Result<(), StoreError> {
        let Some(context) = &self.0 else { return Ok(()) };
        let not_serializable =
            |_| StoreError::new(StoreErrorKind::Misuse, "cannot serialize the progress as JSON");
        context.progress(serde_json::to_vec(&progress).map_err(not_serializable)?).await
    }

    /// Completes when the client has requested cancellation. The handler may continue anyway, or respond with
    /// [`Cancelled`].
    pub async fn cancel_requested(&self) {
        match &self.0 {
            Some(context) => context.cancel_requested().await,
            None => std::future::pending().await,
        }
    }
}

/// A response extension that ends the operation as `canceled` and discards the handler's writes and messages.
///
/// With axum, return `Extension(Cancelled)` from the handler.
///
/// ```
/// use axum::Extension;
/// use einmal_http::{Cancelled, Progress};
///
/// # async fn render_report() -> String { String::new() }
/// async fn export(Extension(progress): Extension<Progress>) -> Result<String, Extension<Cancelled>> {
///     tokio::select! {
///         report = render_report() => Ok(report),
///         () = progress.cancel_requested() => Err(Extension(Cancelled)),
///     }
/// }
/// # let _: axum::routing::MethodRouter = axum::routing::post(export);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cancelled;

impl Acceptor {
    /// Adds the extensions that the handler expects to a request that runs without being stored.
    pub(crate) fn add_extensions_for_unstored(&self, request: &mut request::Parts) {
        request.extensions.insert(Progress(None));
        self.settings.caller.iter().for_each(|caller| caller.insert(request));
    }
}
