//! Handlers that process many messages in one call.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::run::Running;
use super::{AttemptTimer, Batch, Context, Effects, Failure, InTx, LookupStore, Reply, Run};
use crate::claim::Claim;
use crate::error::InvalidSetting;
use crate::policy::Policy;
use crate::store::transactional::TransactionalStore;
use crate::store::tx_capacity::TxCapacity;

/// The results ("answers") of a batch handler: one for each message, in order. The list may end early with a failure.
/// The remaining messages are then retried without an attempt being counted.
#[doc(alias = "BatchResults")]
pub type Answers = Vec<Result<Reply, Failure>>;

/// Handles [a batch of messages](crate::PolicyBuilder::batch). Any async function that takes a `Vec<Context>` is a
/// batch handler.
///
/// A batch is never empty and contains no duplicates. Each message keeps its own claim, attempts, outcome and
/// dead letter. Every `Ok` result is stored, even after a failure. So under
/// [`order_by_key`](crate::worker::WorkerBuilder::order_by_key) and for jobs, a batch has only one message of each
/// ordering key. To preserve any other order, stop at the first failure.
///
/// A wrong number of results or a refused commit bisects the batch, as an error does. If a half exceeds the time
/// limit, each of its messages runs by itself, as does every retry. [`Failure::unavailable`] bisects the batch
/// too, but while no call succeeds, most batches wait as a whole. After [`Failure::snooze`], the whole batch waits.
/// If it snoozes again after that, it can be bisected. After a crash, all of its messages count as
/// interrupted.
///
/// Without a worker, use `Idempotent::batch` or `Idempotent::batch_in_tx`. With `Idempotent::process`, and in
/// [`Observe` and `Off`](crate::Mode), each batch has one message.
///
/// # Cancel safety
/// The same as for a [`Handler`](crate::Handler). The future is dropped when any of its messages is cancelled.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use einmal::{Answers, Context, Failure, Idempotent, MemoryStore, Policy, Reply, Scope, Settings};
///
/// async fn index(batch: Vec<Context>) -> Result<Answers, Failure> {
///     println!("indexing {} documents", batch.len());
///     // Return one result per message, in order.
///     Ok(batch.iter().map(|_| Ok(Reply::none())).collect())
/// }
///
/// let policy = Policy::builder().batch(100, Duration::from_millis(20)).build()?;
/// let settings = Settings::new(Scope::new("search")?).policy(policy);
/// let idempotent = Idempotent::batch(MemoryStore::default(), index, settings)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[async_trait]
pub trait BatchHandler: Send + Sync + 'static {
    /// Handles a batch.
    ///
    /// # Errors
    /// An error, panic or timeout counts no attempt. The batch is bisected until the failing message is isolated.
    async fn handle(&self, batch: Vec<Context>) -> Result<Answers, Failure>;

    /// Returns whether a success can follow a failure in the results.
    #[doc(hidden)]
    fn may_succeed_after_failure(&self) -> bool {
        true
    }
}

#[async_trait]
impl<F, Fut> BatchHandler for F
where
    F: Fn(Vec<Context>) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<Answers, Failure>> + Send,
{
    async fn handle(&self, batch: Vec<Context>) -> Result<Answers, Failure> {
        self(batch).await
    }
}

/// A [`BatchHandler`] that writes in one transaction with the outcomes of its whole batch.
///
/// The transaction is committed only if every result is `Ok`, because writes can't be attributed to single messages.
/// Otherwise each failed message runs again by itself, and the other messages run again without it. A lane's order is
/// preserved.
#[async_trait]
pub trait BatchTxHandler<S: TransactionalStore>: Send + Sync + 'static {
    /// Handles a batch, reading and writing through `tx`.
    ///
    /// # Errors
    /// The same as for [`BatchHandler::handle`]. The writes to `tx` are rolled back.
    async fn handle(&self, batch: Vec<Context>, tx: &mut S::Tx) -> Result<Answers, Failure>;

    /// For `einmal-app`: returns whether the handler's function takes `Steps`, which can't run in its transaction.
    #[doc(hidden)]
    fn __private_takes_steps(&self) -> bool {
        false
    }
}

/// Adapts a [`BatchHandler`] to [`Run`].
#[derive(Debug)]
pub struct Batched<H>(pub(crate) H);

impl<H> Batched<H> {
    /// Wraps `handler`.
    #[doc(hidden)]
    pub const fn new(handler: H) -> Self {
        Self(handler)
    }
}

#[async_trait]
impl<H: BatchHandler> Run for Batched<H> {
    fn run_within<'a>(&'a self, context: Context, _: &'a Claim, _: &'a AttemptTimer<'a>) -> Running<'a> {
        Box::pin(async move { Ok(single_result(self.0.handle(vec![context]).await?)?.into()) })
    }

    fn batch(&self, policy: &Policy) -> Option<(usize, Duration)> {
        Some(policy.batch())
    }

    async fn run_batch(&self, batch: Batch<'_>) -> Result<Effects, Failure> {
        check_result_count(self.0.handle(batch.contexts.to_vec()).await?, batch.contexts.len())
            .map(Effects::new)
    }

    fn may_succeed_after_failure(&self) -> bool {
        self.0.may_succeed_after_failure()
    }
}

/// Adapts a [`BatchTxHandler`] and its store to [`Run`].
#[derive(Debug)]
pub struct BatchedInTx<S, H>(pub(crate) InTx<S, H>);

impl<S, H> BatchedInTx<S, H> {
    /// Binds `handler` to the store of its worker.
    #[doc(hidden)]
    pub const fn new(store: Arc<S>, handler: H) -> Self {
        Self(InTx { store, handler })
    }
}

#[async_trait]
impl<S: TransactionalStore, H: BatchTxHandler<S>> Run for BatchedInTx<S, H> {
    fn run_within<'a>(
        &'a self,
        context: Context,
        claim: &'a Claim,
        time_limit: &'a AttemptTimer<'a>,
    ) -> Running<'a> {
        Box::pin(async move {
            let mut tx =
                self.0.hold(time_limit.begin(&*self.0.store, claim, std::slice::from_ref(&context)).await?);
            let reply = self.0.handler.handle(vec![context], tx.get()).await.and_then(single_result);
            let reply = self.0.translate(reply, tx.get(), claim).await?;
            Ok(tx.into_effect(reply))
        })
    }

    fn batch(&self, policy: &Policy) -> Option<(usize, Duration)> {
        Some(policy.batch())
    }

    async fn run_batch(&self, batch: Batch<'_>) -> Result<Effects, Failure> {
        let mut tx = match self.0.begin(&batch).await {
            Ok(tx) => tx,
            Err(failed) => return Ok(failed),
        };
        let results = self.0.handler.handle(batch.contexts.to_vec(), tx.get()).await;
        let results = check_result_count(
            self.0.translate(results, tx.get(), batch.first).await?,
            batch.contexts.len(),
        )?;
        Ok(match results.iter().all(Result::is_ok) {
            true => self.0.effects(results, tx),
            false => Effects { is_rolled_back: true, ..Effects::new(results) },
        })
    }

    fn lookup_store(&self) -> Option<Arc<dyn LookupStore>> {
        self.0.single_write_store()
    }

    fn uses_transactions(&self) -> bool {
        true
    }

    fn tx_capacity(&self, _: &Context) -> Option<&TxCapacity> {
        self.0.store.tx_capacity()
    }

    fn check(&self, _: &Policy) -> Result<(), InvalidSetting> {
        if self.0.handler.__private_takes_steps() {
            return Err(super::steps_in_transaction());
        }
        self.0.check_commits_many("batch")
    }
}

/// Checks that there is one result for each of the batch's `messages`, or that the results end early with a failure.
fn check_result_count(results: Answers, messages: usize) -> Result<Answers, Failure> {
    let ends_early = results.len() < messages && matches!(results.last(), Some(Err(_)));
    if results.len() == messages || ends_early {
        Ok(results)
    } else {
        Err(wrong_count_failure(results.len(), messages))
    }
}

fn single_result(results: Answers) -> Result<Reply, Failure> {
    let [result] = results.try_into().map_err(|results: Answers| wrong_count_failure(results.len(), 1))?;
    result
}

fn wrong_count_failure(results: usize, messages: usize) -> Failure {
    Failure::retry(format!(
        "the handler returned {results} results for a batch of {messages}: it must return one for each message"
    ))
}
