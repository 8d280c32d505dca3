//! Runs a worker together with an adapter's consumer ([`Member`]), and shuts the two down in the right order. Also
//! lets an adapter check that the store is usable.

use std::sync::Arc;

use async_trait::async_trait;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::claim::{Fence, SettleRequest, Transition};
use crate::clock::timeout;
use crate::error::{StoreError, timeout_error};
use crate::flow::placeholder_claim;
use crate::message::id::{DedupKey, MessageId};
use crate::worker::rewind::rounds;
use crate::worker::{Shared, Source, Summary, Worker, WorkerError};

/// An adapter's consumer, such as a member of a Kafka consumer group. The worker tells it when to stop delivering and
/// when to close.
#[async_trait]
pub trait Member: Send {
    /// The error of a consumer that has failed or could not close.
    type Error: std::error::Error;

    /// Stops delivering. Deliveries in flight can still be settled.
    fn stop_intake(&self);

    /// Flushes the settlements to the broker, and disconnects.
    ///
    /// # Errors
    /// When the consumer has failed permanently, or did not close in time.
    async fn close(self) -> Result<(), Self::Error>;
}

impl Shared {
    /// See [`Worker::check_store`].
    pub(in crate::worker) async fn check_writes(&self) -> Result<(), StoreError> {
        let flow = &self.flow;
        if !flow.mode.get().is_enforced() {
            return Ok(());
        }
        let key = DedupKey::new(flow.identifier.scope.clone(), MessageId::internal("einmal-store-check"));
        let claim = placeholder_claim(flow, key, Fence::new(1));
        let limit = claim.rules.lease / 3;
        let start = flow.client.store.settle_many(vec![SettleRequest {
            claim,
            verb: Transition::Started,
            group: None,
        }]);
        let results = timeout(&*flow.clock, limit, start).await.ok_or_else(|| timeout_error(limit))?;
        match results.into_iter().find_map(Result::err) {
            Some(error) if error.is_fatal() || error.is_retryable() => Err(error),
            // Any other error concerns only this key.
            _ => Ok(()),
        }
    }
}

impl Worker {
    /// Checks that the store lets this worker process messages. Use it in an adapter whose broker limits how often a
    /// message is delivered. It always succeeds outside [`Enforce`](crate::Mode::Enforce), where a store outage stops
    /// nothing.
    ///
    /// The check sends the `Started` transition for a claim that does not exist. That exercises the store's write
    /// path, but stores nothing.
    ///
    /// # Errors
    /// When the store is unavailable. An error that is [fatal](StoreError::is_fatal) also stops the worker.
    pub async fn check_store(&self) -> Result<(), StoreError> {
        self.shared.check_writes().await.inspect_err(|error| {
            if error.is_fatal() {
                self.fail(error.clone());
            }
        })
    }

    /// Processes the deliveries that `member` provides through `source`, until `shutdown` is cancelled or the source
    /// ends. It then closes the member.
    ///
    /// # Errors
    /// Returns the error of [`run`](Worker::run), or else that of the member.
    ///
    /// # Cancel safety
    /// The same as for [`run`](Worker::run).
    pub async fn run_member<S, M, E>(
        self: &Arc<Self>,
        source: S,
        member: M,
        shutdown: CancellationToken,
    ) -> Result<Summary, E>
    where
        S: Source + 'static,
        M: Member,
        E: From<WorkerError> + From<M::Error>,
    {
        let worker = Arc::clone(self);
        let stop = shutdown.clone();
        // Spawn a task. Otherwise every message would wake the caller's thread, which is often the main thread
        // outside the runtime's pool.
        let mut work = AbortOnDropHandle::new(tokio::spawn(async move { worker.run(source, stop).await }));
        let worker_result = tokio::select! {
            worker_result = &mut work => worker_result,
            () = shutdown.cancelled() => {
                member.stop_intake();
                work.await
            }
        };
        let worker_result = worker_result.unwrap_or_else(|error| Err(WorkerError::Panicked(error)));
        let closed = tokio::select! {
            biased;
            closed = member.close() => closed,
            never = Box::pin(rounds::run_while_closing(&self.shared)) => match never {},
        };
        Box::pin(rounds::save_at_shutdown(&self.shared)).await;
        match (worker_result, closed) {
            (Ok(summary), Ok(())) => Ok(summary),
            (Ok(_), Err(close_error)) => Err(close_error.into()),
            (Err(worker), Ok(())) => Err(worker.into()),
            (Err(worker), Err(close_error)) => {
                tracing::error!(error = %close_error, "the consumer failed as well");
                Err(worker.into())
            }
        }
    }
}
