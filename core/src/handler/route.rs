//! What a router tells the worker about each message, so that its routes can share transactions.

use std::any::Any;

use async_trait::async_trait;
use futures_util::future::BoxFuture;

use super::{Batch, Context, Effects, Failure, Reply, Run};

/// Where a router sends a message.
#[allow(missing_debug_implementations, reason = "a handler need not implement `Debug`")]
pub enum Routed<'a> {
    /// To a handler that can run in a shared transaction.
    Shared(&'a dyn SharedRoute),
    /// Nowhere. The message is skipped, and none of the user's code sees it.
    Skipped,
    /// To any other handler, to a retry or to the dead letters.
    Single,
}

/// A transactional handler without its types. All routes of a router have the same store.
#[async_trait]
pub trait SharedRoute: Send + Sync {
    /// Begins a transaction, and runs each message of `batch` in it. `routes` has the handler of each message.
    async fn run_shared(&self, batch: Batch<'_>, routes: &[&dyn SharedRoute]) -> Result<Effects, Failure>;

    /// Handles one message in `tx`, which another route may have begun.
    fn handle_in<'a>(
        &'a self,
        context: Context,
        tx: &'a mut (dyn Any + Send),
    ) -> BoxFuture<'a, Result<Reply, Failure>>;
}

/// Runs each message of `batch` on its [route](Run::route), all in one transaction.
///
/// # Errors
/// When the batch fails as a whole.
pub async fn run_routes(handler: &dyn Run, batch: Batch<'_>) -> Result<Effects, Failure> {
    let cannot_share = || Failure::retry("the route of a message can't share a transaction");
    let mut routes = Vec::with_capacity(batch.contexts.len());
    for context in batch.contexts {
        let Routed::Shared(route) = handler.route(context.delivery()) else { return Err(cannot_share()) };
        routes.push(route);
    }
    let first = routes.first().ok_or_else(cannot_share)?;
    first.run_shared(batch, &routes).await
}
