//! Runs functions that handle a batch of messages, with or without a transaction.

use std::sync::Arc;

use async_trait::async_trait;
use einmal::{
    Answers, BatchHandler, BatchTxHandler, Batched, BatchedInTx, Context, DedupStore, Failure,
    TransactionalStore,
};

use super::output::IntoResults;
use super::signature::{Call, Kind, Many, ManyWithTx, Provides, SameTx};
use super::{HandlerFn, IntoHandler};
use crate::extract::FromContext;

impl<F, Args, K: Kind, St, Given: Provides<St>> HandlerFn<F, Args, K, St, Given> {
    /// Calls the function with the messages before the first one that can't be extracted. The results end at that
    /// message, which preserves the lane's order. The remaining messages run in another batch.
    async fn call_batch<T>(&self, batch: Vec<Context>, tx: &mut K::Tx) -> Result<Answers, Failure>
    where
        K: Kind<Input = Vec<T>>,
        F: Call<Args, K, St, Value: IntoResults>,
        T: FromContext<St>,
    {
        let mut elements = Vec::with_capacity(batch.len());
        let extracted = batch.iter().try_for_each(|context| {
            T::from_context(context, self.state.get()).map(|element| elements.push(element))
        });
        let messages = elements.len();
        let mut results = Vec::new();
        if let Some(first) = batch.first().filter(|_| messages > 0) {
            let call = self.function.call(elements, first, self.state.get(), tx);
            results = call.await.map_err(|failure| self.classified(failure))?.into_results(messages);
        }
        if let Err(failure) = extracted {
            match results.len().cmp(&messages) {
                std::cmp::Ordering::Equal => results.push(Err(failure)),
                std::cmp::Ordering::Less => {}
                // A surplus result would be stored for a message that the function has not seen.
                std::cmp::Ordering::Greater => {
                    return Err(Failure::retry(
                        "the handler returned more results than its batch has messages",
                    ));
                }
            }
        }
        Ok(results.into_iter().map(|result| result.map_err(|failure| self.classified(failure))).collect())
    }
}

#[async_trait]
impl<F, Args: 'static, T, St: 'static, Given> BatchHandler for HandlerFn<F, Args, Many<T>, St, Given>
where
    F: Call<Args, Many<T>, St, Value: IntoResults>,
    T: FromContext<St>,
    Given: Provides<St>,
{
    async fn handle(&self, batch: Vec<Context>) -> Result<Answers, Failure> {
        self.call_batch(batch, &mut ()).await
    }

    fn may_succeed_after_failure(&self) -> bool {
        <F::Value as IntoResults>::IS_FOR_EACH_MESSAGE
    }
}

impl<S: DedupStore, F, Args: 'static, T, St: 'static, Given> IntoHandler<S>
    for HandlerFn<F, Args, Many<T>, St, Given>
where
    F: Call<Args, Many<T>, St, Value: IntoResults>,
    T: FromContext<St>,
    Given: Provides<St>,
{
    type Run = Batched<Self>;

    fn into_run(self, _: &S) -> Self::Run {
        Batched::new(self)
    }
}

#[async_trait]
impl<S, F, Args: 'static, T, Tx, St: 'static, Given> BatchTxHandler<S>
    for HandlerFn<F, Args, ManyWithTx<T, Tx>, St, Given>
where
    S: TransactionalStore,
    F: Call<Args, ManyWithTx<T, Tx>, St, Value: IntoResults>,
    T: FromContext<St>,
    Tx: SameTx<S::Tx>,
    Given: Provides<St>,
{
    async fn handle(&self, batch: Vec<Context>, tx: &mut S::Tx) -> Result<Answers, Failure> {
        self.call_batch(batch, Tx::cast(tx)).await
    }

    fn __private_takes_steps(&self) -> bool {
        T::__PRIVATE_HAS_STEPS
    }
}

impl<S, F, Args: 'static, T, Tx, St: 'static, Given> IntoHandler<S>
    for HandlerFn<F, Args, ManyWithTx<T, Tx>, St, Given>
where
    S: TransactionalStore + Clone,
    F: Call<Args, ManyWithTx<T, Tx>, St, Value: IntoResults>,
    T: FromContext<St>,
    Tx: SameTx<S::Tx>,
    Given: Provides<St>,
{
    type Run = BatchedInTx<S, Self>;

    fn into_run(self, store: &S) -> Self::Run {
        BatchedInTx::new(Arc::new(store.clone()), self)
    }
}
