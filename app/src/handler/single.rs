//! Runs functions that handle one message, with or without a transaction.

use std::sync::Arc;

use async_trait::async_trait;
use einmal::{Context, DedupStore, Failure, Handler, InTx, Reply, TransactionalStore, TxHandler};

use super::signature::{Call, Provides, SameTx, Single, WithTx};
use super::{HandlerFn, IntoHandler, IntoReply};

#[async_trait]
impl<F, Args: 'static, St: 'static, Given> Handler for HandlerFn<F, Args, Single, St, Given>
where
    F: Call<Args, Single, St, Value: IntoReply>,
    Given: Provides<St>,
{
    async fn handle(&self, context: Context) -> Result<Reply, Failure> {
        let mut no_tx = ();
        let call = self.function.call((), &context, self.state.get(), &mut no_tx);
        call.await.map_err(|failure| self.classified(failure))?.into_reply()
    }
}

impl<S: DedupStore, F, Args: 'static, St: 'static, Given> IntoHandler<S>
    for HandlerFn<F, Args, Single, St, Given>
where
    F: Call<Args, Single, St, Value: IntoReply>,
    Given: Provides<St>,
{
    type Run = Self;

    fn into_run(self, _: &S) -> Self {
        self
    }
}

/// Ignores the transaction, so that a router with plain and transactional routes is a `TxHandler`.
#[async_trait]
impl<S: TransactionalStore, F, Args, St, Given> TxHandler<S> for HandlerFn<F, Args, Single, St, Given>
where
    Self: Handler,
{
    async fn handle(&self, context: Context, _: &mut S::Tx) -> Result<Reply, Failure> {
        Handler::handle(self, context).await
    }
}

#[async_trait]
impl<S, F, Args: 'static, Tx, St: 'static, Given> TxHandler<S> for HandlerFn<F, Args, WithTx<Tx>, St, Given>
where
    S: TransactionalStore,
    F: Call<Args, WithTx<Tx>, St, Value: IntoReply>,
    Tx: SameTx<S::Tx>,
    Given: Provides<St>,
{
    async fn handle(&self, context: Context, tx: &mut S::Tx) -> Result<Reply, Failure> {
        let call = self.function.call((), &context, self.state.get(), Tx::cast(tx));
        call.await.map_err(|failure| self.classified(failure))?.into_reply()
    }

    fn __private_takes_steps(&self) -> bool {
        F::TAKES_STEPS_IN_TX
    }
}

impl<S, F, Args: 'static, Tx, St: 'static, Given> IntoHandler<S> for HandlerFn<F, Args, WithTx<Tx>, St, Given>
where
    S: TransactionalStore + Clone,
    F: Call<Args, WithTx<Tx>, St, Value: IntoReply>,
    Tx: SameTx<S::Tx>,
    Given: Provides<St>,
{
    type Run = InTx<S, Self>;

    fn into_run(self, store: &S) -> Self::Run {
        InTx::new(Arc::new(store.clone()), self)
    }
}
