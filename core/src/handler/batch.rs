//! What the user writes for bulk work: a handler of many messages.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::run::Running;
use super::{Batch, Context, Effect, Effects, Failure, InTx, AttemptTimer, Reply, Run};
use crate::claim::Claim;
use crate::policy::Policy;
use crate::store::transactional::TransactionalStore;

/// One for each message of a batch, in their order. They may end with a failure: the messages behind it then come again,
/// uncharged.
pub type Answers = Vec<Result<Reply, Failure>>;

/// Does the work of [many messages at once](crate::PolicyBuilder::batch). Plain async functions of a `Vec<Context>` are
/// batch handlers too.
///
/// A batch is never empty, and holds no repeats. Each message keeps its own claim, attempts, outcome and dead letter.
/// What is answered `Ok` is stored, also behind a failure: to keep a lane's order, stop at the first one.
///
/// # Cancel safety
/// As for a [`Handler`](crate::Handler). The future is dropped when any of its messages is cancelled.
#[async_trait]
pub trait BatchHandler: Send + Sync + 'static {
    /// Handles a batch.
    ///
    /// # Errors
    /// An error, a panic or a time-out charges nobody: the batch runs again in halves, until a message fails alone.
    async fn handle(&self, batch: Vec<Context>) -> Result<Answers, Failure>;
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

/// A [`BatchHandler`] whose writes are one transaction with the outcomes of its whole batch.
///
/// The transaction is committed only if every answer is `Ok`, for nobody can tell which write belongs to which message.
/// Otherwise the messages that failed run again alone, and the others without them. A lane's order is kept.
#[async_trait]
pub trait BatchTxHandler<S: TransactionalStore>: Send + Sync + 'static {
    /// Handles a batch, reading and writing through `tx`.
    ///
    /// # Errors
    /// As for [`BatchHandler::handle`]; nothing that was written to `tx` stays.
    async fn handle(&self, batch: Vec<Context>, tx: &mut S::Tx) -> Result<Answers, Failure>;
}

/// A [`BatchHandler`] as Einmal runs it.
#[derive(Debug)]
pub struct Batched<H>(pub(crate) H);

#[async_trait]
impl<H: BatchHandler> Run for Batched<H> {
    async fn run(&self, context: Context, _: &Claim) -> Result<Effect, Failure> {
        Ok(only(self.0.handle(vec![context]).await?)?.into())
    }

    fn batch(&self, policy: &Policy) -> Option<(usize, Duration)> {
        Some(policy.batch())
    }

    async fn run_batch(&self, batch: Batch<'_>) -> Result<Effects, Failure> {
        checked(self.0.handle(batch.contexts.to_vec()).await?, batch.contexts.len()).map(Effects::new)
    }
}

/// A [`BatchTxHandler`] together with the store that it writes to.
#[derive(Debug)]
pub struct BatchedInTx<S, H>(pub(crate) InTx<S, H>);

#[async_trait]
impl<S: TransactionalStore, H: BatchTxHandler<S>> Run for BatchedInTx<S, H> {
    async fn run(&self, context: Context, claim: &Claim) -> Result<Effect, Failure> {
        self.run_within(context, claim, &AttemptTimer::none()).await
    }

    fn run_within<'a>(&'a self, context: Context, claim: &'a Claim, max_run: &'a AttemptTimer<'a>) -> Running<'a> {
        Box::pin(async move {
            let mut tx = max_run.begin(&*self.0.store, claim).await?;
            let reply = self.0.handler.handle(vec![context], &mut tx).await.and_then(only);
            Ok(Effect::in_tx(
                reply.map_err(|failure| self.0.failure(claim, failure))?,
                Arc::clone(&self.0.store),
                tx,
            ))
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
        let results = self.0.handler.handle(batch.contexts.to_vec(), &mut tx).await;
        let results =
            checked(results.map_err(|failure| self.0.failure(batch.first, failure))?, batch.contexts.len())?;
        Ok(match results.iter().all(Result::is_ok) {
            true => self.0.effects(results, tx),
            false => Effects { is_rolled_back: true, ..Effects::new(results) },
        })
    }
}

fn checked(results: Answers, messages: usize) -> Result<Answers, Failure> {
    let ends_early = results.len() < messages && matches!(results.last(), Some(Err(_)));
    if results.len() == messages || ends_early {
        Ok(results)
    } else {
        Err(miscounted(results.len(), messages))
    }
}

fn only(results: Answers) -> Result<Reply, Failure> {
    let [result] = results.try_into().map_err(|results: Answers| miscounted(results.len(), 1))?;
    result
}

fn miscounted(results: usize, messages: usize) -> Failure {
    Failure::retry(format!(
        "the handler gave {results} answers for a batch of {messages}: it must give one for each message"
    ))
}
