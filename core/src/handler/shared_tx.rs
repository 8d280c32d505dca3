//! Runs the handlers of several messages in one transaction, one after the other.

use std::any::Any;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use tracing::Instrument;

use super::route::SharedRoute;
use super::run::{Batch, Effects, InTx};
use super::{Answers, Context, Failure, FailureKind, Reply, TxHandler};
use crate::store::transactional::TransactionalStore;
use crate::unwind::{Caught, drop_caught};

/// A shared transaction takes no more messages after this time, because it holds the locks of all of them.
const MAX_TIME: Duration = Duration::from_millis(100);

/// The error of a commit that a store's guard refuses contains this text.
pub const REFUSED_COMMIT: &str = "einmal.a_handler_must_not_commit_a_shared_transaction";

/// What the handlers have done so far.
#[derive(Default)]
struct Progress {
    results: Answers,
    /// The handlers, by index, that may have continued after the transaction had ended.
    unchecked: std::ops::Range<usize>,
}

#[async_trait]
impl<S: TransactionalStore, H: TxHandler<S>> SharedRoute for InTx<S, H> {
    async fn run_shared(&self, batch: Batch<'_>, routes: &[&dyn SharedRoute]) -> Result<Effects, Failure> {
        let mut tx = match self.begin(&batch).await {
            Ok(tx) => tx,
            Err(failed) => return Ok(failed),
        };
        batch.time_limit.store_call(self.store.__private_add_guard(tx.get())).await?;
        let mut progress = Progress::default();
        let may_commit = Caught::new(Box::pin(self.run_each(&batch, routes, tx.get(), &mut progress))).await;
        let is_open = batch.time_limit.store_call(self.store.__private_remove_guard(tx.get())).await;
        if let Ok(false) = is_open {
            drop_caught((may_commit, progress.results));
            return Ok(Effects { ended_by_handler: Some(progress.unchecked), ..Effects::new(Vec::new()) });
        }
        if !may_commit.unwrap_or_else(|panic| std::panic::resume_unwind(panic))? {
            return Ok(Effects { is_rolled_back: true, ..Effects::new(progress.results) });
        }
        is_open?;
        Ok(self.effects(progress.results, tx))
    }

    fn handle_in<'a>(
        &'a self,
        context: Context,
        tx: &'a mut (dyn Any + Send),
    ) -> BoxFuture<'a, Result<Reply, Failure>> {
        match tx.downcast_mut::<S::Tx>() {
            Some(tx) => self.handler.handle(context, tx),
            None => Box::pin(std::future::ready(Err(Failure::retry("the routes have different stores")))),
        }
    }
}

impl<S: TransactionalStore, H: TxHandler<S>> InTx<S, H> {
    /// Returns whether the transaction may be committed. An error applies to the whole batch.
    async fn run_each(
        &self,
        batch: &Batch<'_>,
        routes: &[&dyn SharedRoute],
        tx: &mut S::Tx,
        progress: &mut Progress,
    ) -> Result<bool, Failure> {
        let until = batch.clock.monotonic() + MAX_TIME;
        for (index, (context, span)) in batch.contexts.iter().zip(batch.spans).enumerate() {
            let Some(&route) = routes.get(index) else { break };
            if batch.has_savepoints {
                batch.time_limit.store_call(self.store.savepoint(tx, index)).await?;
            }
            progress.unchecked.end = index + 1;
            let result = route.handle_in(context.clone(), &mut *tx).instrument(span.clone()).await;
            let is_last = (result.is_err() && batch.in_order) || batch.clock.monotonic() >= until;
            let result = self.translate(result, tx, context.claim()).await;
            // A refusal shows that the transaction was still open when this handler started.
            if result.as_ref().err().and_then(Failure::chain).is_some_and(is_refusal) {
                progress.unchecked.start = index + 1;
                return result.map(|_| false);
            }
            if let Some(swallowed) = self.store.failure_of(tx).filter(|error| is_refusal(error)) {
                progress.unchecked.start = index;
                return Err(swallowed.into());
            }
            let (result, may_commit) = match result {
                // An error such as a deadlock can be caused by the locks of the other messages.
                Err(failure) if failure.store_error().is_some() => return Err(failure),
                Err(failure) if !batch.has_savepoints => (Err(failure), false),
                Err(failure) => {
                    let is_undone =
                        batch.time_limit.store_call(self.store.roll_back_to_savepoint(tx, index)).await;
                    // As the failure of the whole batch, a snooze would delay the other messages too.
                    if !is_undone && !matches!(failure.kind, FailureKind::Snooze(_)) {
                        return Err(failure);
                    }
                    (Err(failure), is_undone)
                }
                result => (result, true),
            };
            progress.results.push(result);
            if is_last || !may_commit {
                return Ok(may_commit);
            }
        }
        Ok(true)
    }
}

fn is_refusal(error: impl std::fmt::Display) -> bool {
    error.to_string().contains(REFUSED_COMMIT)
}
