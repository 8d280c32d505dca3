//! Moves the dead letters of a queue into the store, from where operators can redrive them.

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use super::client::{
    BACKOFF, CALL_TIMEOUT, PullClient, PullError, Receipt, SHORT_WAIT, SUBSCRIBE_TIMEOUT, Subscription,
    per_entry, with_timeout,
};
use crate::clock::{Clock, SystemClock, timeout};
use crate::message::delivery::Delivery;
use crate::message::id::Scope;
use crate::operator::{Collected, Operator, OperatorError, Reading};

/// The number of dead letters that are written to the store concurrently.
const STORE_CONCURRENCY: usize = 32;
/// Collecting ends after this many empty fetches in a row. SQS can return nothing although it has messages.
const MAX_EMPTY_FETCHES: u32 = 5;

/// The counts of dead letters that [`PullCollector::collect`] has processed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Moved {
    /// Dead letters that were stored and acknowledged.
    pub stored: u64,
    /// Dead letters that were only acknowledged, because their messages have been completed since.
    pub known: u64,
    /// Dead letters that were counted but never arrived. An interrupted collector hides some until their deadline, so
    /// collect again after that. They may also have expired or gone to another consumer, or the count was approximate.
    pub missed: u64,
}

/// The reason why not all dead letters were moved. Each is in the queue, in the store, or in both.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CollectError {
    /// The broker is unreachable or denies access.
    #[error(transparent)]
    Broker(#[from] PullError),
    /// The store is unavailable, or does not support queues. No message was taken.
    #[error(transparent)]
    Store(#[from] OperatorError),
    /// A dead letter names no scope, and none was given. It stays in the queue.
    #[error("a dead letter names no scope; pass the scope of the worker that should process it")]
    NoScope,
}

/// Moves dead letters from a queue into the store, up to the number that the queue had when it was opened.
///
/// # Examples
///
/// ```
/// use einmal::operator::Operator;
/// use einmal::worker::pull::{CollectError, PullCollector};
///
/// async fn collect(collector: PullCollector, operator: &Operator) -> Result<(), CollectError> {
///     let moved = collector.collect(operator, None, |error| eprintln!("{error}")).await?;
///     println!("stored {} dead letters", moved.stored);
///     Ok(())
/// }
/// ```
pub struct PullCollector {
    client: Arc<dyn PullClient>,
    count: u64,
}

impl fmt::Debug for PullCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("PullCollector");
        debug.field("queue", &self.queue()).field("count", &self.count).finish_non_exhaustive()
    }
}

impl PullCollector {
    /// For adapters: counts the dead letters in the queue of `client`. This takes no message.
    ///
    /// # Errors
    /// Fails if the client can't subscribe, or can't count the messages.
    pub async fn open(client: Arc<dyn PullClient>) -> Result<Self, PullError> {
        subscribe(&*client).await?;
        let count = with_timeout(&SystemClock, CALL_TIMEOUT, client.lag()).await?.ok_or_else(|| {
            PullError::fatal(
                "the dead letters can't be counted; give this client permission to inspect the queue",
            )
        })?;
        Ok(Self::new(client, count))
    }

    /// For adapters whose subscription changes the broker: takes the adapter's own `count` of the dead letters, and
    /// does not use `client` before [`collect`](Self::collect).
    #[must_use]
    pub fn new(client: Arc<dyn PullClient>, count: u64) -> Self {
        Self { client, count }
    }

    /// Returns the number of dead letters that the queue had.
    #[must_use]
    pub const fn count(&self) -> u64 {
        self.count
    }

    /// Returns the queue's name.
    #[must_use]
    pub fn queue(&self) -> &str {
        self.client.queue()
    }

    /// Stores the dead letters, and acknowledges them once they are stored. If the store fails during this, the write is
    /// retried forever, and each error is passed to `on_error`. `scope` is used for dead letters that name none.
    ///
    /// # Errors
    /// Fails if the store is unavailable at the start, if the broker fails, or if a dead letter has no scope.
    ///
    /// # Cancel safety
    /// If the future is dropped, the dead letters in flight are redelivered after their deadline. They can then be
    /// stored twice, but still run only once.
    pub async fn collect(
        self,
        operator: &Operator,
        scope: Option<&Scope>,
        on_error: impl Fn(&OperatorError) + Sync,
    ) -> Result<Moved, CollectError> {
        let result = Box::pin(self.move_all(operator, scope, &on_error)).await;
        timeout(&SystemClock, CALL_TIMEOUT, self.client.close()).await;
        result
    }

    async fn move_all(
        &self,
        operator: &Operator,
        scope: Option<&Scope>,
        on_error: &(dyn Fn(&OperatorError) + Sync),
    ) -> Result<Moved, CollectError> {
        // The first call fails if the store does not support queues, and the second if it is unavailable.
        operator.collect(&[], scope, Reading::Moves).await?;
        operator.overview().await?;
        // Each dead letter is compared with the archive, which is then listed only once.
        let operator = &operator.snapshot();

        let subscription = subscribe(&*self.client).await?;
        let mut acked = 0;
        let mut known = 0;
        let mut empty_fetches = 0;
        let stop = CancellationToken::new();
        let max_batch = subscription.max_batch.min(STORE_CONCURRENCY);
        while acked < self.count && empty_fetches < MAX_EMPTY_FETCHES {
            let max = usize::try_from(self.count - acked).unwrap_or(usize::MAX).min(max_batch);
            let batch =
                with_timeout(&SystemClock, CALL_TIMEOUT, self.client.fetch(max, SHORT_WAIT, &stop)).await?;
            if batch.is_empty() {
                empty_fetches += 1;
                continue;
            }
            empty_fetches = 0;
            let receipts: Vec<_> = batch.iter().map(|pulled| Arc::clone(&pulled.receipt)).collect();
            // Store each separately, because retrying a batch would store its successful entries twice.
            let writes: Vec<_> =
                batch.iter().map(|pulled| store(operator, &pulled.delivery, scope, on_error)).collect();
            let results = tokio::select! {
                results = join_all(writes) => results,
                never = self.keep_extending(&receipts, subscription.deadline) => match never {},
            };
            let mut acks = Vec::new();
            let mut requeues = Vec::new();
            for (receipt, result) in receipts.into_iter().zip(results) {
                known += u64::from(result == Collected::Known);
                if result == Collected::NoScope {
                    requeues.push((receipt, Duration::ZERO));
                } else {
                    acks.push(receipt);
                }
            }
            if !acks.is_empty() {
                let results = with_timeout(&SystemClock, CALL_TIMEOUT, self.client.ack(&acks)).await;
                per_entry(results, acks.len()).into_iter().collect::<Result<(), _>>()?;
                acked += acks.len() as u64;
            }
            if !requeues.is_empty() {
                timeout(&SystemClock, CALL_TIMEOUT, self.client.requeue(&requeues)).await;
                return Err(CollectError::NoScope);
            }
        }
        Ok(Moved { stored: acked - known, known, missed: self.count.saturating_sub(acked) })
    }

    /// Extends the deadlines until an extension fails, after which the receipts may have expired.
    async fn keep_extending(&self, receipts: &[Receipt], deadline: Duration) -> Infallible {
        loop {
            SystemClock.sleep(deadline / 3).await;
            let results =
                with_timeout(&SystemClock, deadline / 2, self.client.extend(receipts, deadline)).await;
            if per_entry(results, receipts.len()).iter().any(Result::is_err) {
                std::future::pending::<!>().await;
            }
        }
    }
}

async fn subscribe(client: &dyn PullClient) -> Result<Subscription, PullError> {
    with_timeout(&SystemClock, SUBSCRIBE_TIMEOUT, client.subscribe()).await?.checked()
}

/// Stores a dead letter, retrying until the store responds.
async fn store(
    operator: &Operator,
    dead_letter: &Delivery,
    scope: Option<&Scope>,
    on_error: &(dyn Fn(&OperatorError) + Sync),
) -> Collected {
    // The operator would fall back to the source queue's name, but no worker may have that scope.
    if scope.is_none() && dead_letter.header("einmal-scope").next().is_none() {
        return Collected::NoScope;
    }
    let mut failures = 0_u32;
    loop {
        match operator
            .collect_unless_completed(std::slice::from_ref(dead_letter), scope, Reading::Moves)
            .await
        {
            Ok(results) => return results.first().copied().unwrap_or(Collected::NoScope),
            Err(error) => on_error(&error),
        }
        failures = failures.saturating_add(1);
        SystemClock.sleep(BACKOFF.delay(failures)).await;
    }
}
