//! Runs a function before the transaction, and passes its result to the transactional function.

use std::marker::PhantomData;
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use einmal::__private::adapt::{AttemptTimer, Running};
use einmal::__private::steps_in_transaction;
use einmal::claim::Claim;
use einmal::{Context, Failure, InTx, InvalidSetting, Policy, Reply, Run, TransactionalStore, TxHandler};

use super::signature::{Call, Function, NeedsStep, Provides, SameTx, Single};
use super::{HandlerFn, IntoHandler, IntoReply};
use crate::extract::Prepared;

/// The kind of a transactional handler that has its `prepare` function.
#[derive(Debug)]
pub struct WithStep<T, Tx>(PhantomData<(T, Tx)>);

type WithPrepare<G, F, StepArgs, Args, T, Tx, St, Given> =
    HandlerFn<(G, F), (StepArgs, Args), WithStep<T, Tx>, St, Given>;

impl<F, Args, T, Tx, St, Given> HandlerFn<F, Args, NeedsStep<T, Tx>, St, Given> {
    /// Runs `prepare` before the transaction begins, so that no connection is held during a slow call. The handler
    /// receives its result as the first argument, [`Prepared<T>`].
    ///
    /// `prepare` is an async function with extractors. It shares the handler's state, classifiers and time limit. It
    /// does not run for duplicates, but it runs again for every retry and after a transaction conflict. Use
    /// [`Steps`](crate::Steps) for calls that have an effect. Each message gets its own transaction, whatever the
    /// policy's `shared_tx` says.
    ///
    /// Such a handler runs in a `Service`. It is not a [`TxHandler`], whose transaction has already begun.
    ///
    /// ```
    /// # use einmal_app::{Json, Prepared, ResultExt, State, einmal::SledTx, handler};
    /// # #[derive(serde::Deserialize)]
    /// # struct Order { currency: String, cents: i64 }
    /// # struct Rate;
    /// # impl Rate { fn convert(&self, cents: i64) -> i64 { cents } }
    /// # #[derive(Clone)]
    /// # struct Bank;
    /// # impl Bank { async fn rate(&self, _: &str) -> std::io::Result<Rate> { Ok(Rate) } }
    /// # let bank = Bank;
    /// async fn fetch_rate(Json(order): Json<Order>, State(bank): State<Bank>) -> anyhow::Result<Rate> {
    ///     Ok(bank.rate(&order.currency).await.unavailable()?)
    /// }
    ///
    /// async fn book(Prepared(rate): Prepared<Rate>, Json(order): Json<Order>, tx: &mut SledTx) -> anyhow::Result<()> {
    ///     Ok(tx.append("ledger", rate.convert(order.cents).to_string())?)
    /// }
    ///
    /// let book = handler(book).prepare(fetch_rate).with_state(bank);
    /// # fn check(_: impl einmal_app::IntoHandler<einmal_app::SledStore>) {}
    /// # check(book);
    /// ```
    pub fn prepare<G, StepArgs>(self, prepare: G) -> WithPrepare<G, F, StepArgs, Args, T, Tx, St, Given>
    where
        G: Function<StepArgs> + Call<StepArgs, Single, St, Value = T>,
    {
        let Self { function, state, classifiers, .. } = self;
        HandlerFn { function: (prepare, function), state, classifiers, signature: PhantomData }
    }
}

/// The two parts of a handler with a `prepare` function, for the store `S`.
#[async_trait]
pub trait TwoParts<S: TransactionalStore>: Send + Sync + 'static {
    /// The result of `prepare`.
    type Value: Send + 'static;

    /// Whether the transactional function takes `Steps`.
    const TAKES_STEPS_IN_TX: bool;

    /// Runs `prepare`.
    async fn before_tx(&self, context: &Context) -> Result<Self::Value, Failure>;

    /// Runs the transactional function.
    async fn in_tx(&self, value: Self::Value, context: &Context, tx: &mut S::Tx) -> Result<Reply, Failure>;
}

#[async_trait]
impl<S, G, F, StepArgs: 'static, Args: 'static, T: Send + 'static, Tx, St: 'static, Given> TwoParts<S>
    for WithPrepare<G, F, StepArgs, Args, T, Tx, St, Given>
where
    S: TransactionalStore,
    G: Call<StepArgs, Single, St, Value = T>,
    F: Call<Args, NeedsStep<T, Tx>, St, Value: IntoReply>,
    Tx: SameTx<S::Tx>,
    Given: Provides<St>,
{
    type Value = T;

    const TAKES_STEPS_IN_TX: bool = F::TAKES_STEPS_IN_TX;

    async fn before_tx(&self, context: &Context) -> Result<T, Failure> {
        let mut no_tx = ();
        let call = self.function.0.call((), context, self.state.get(), &mut no_tx);
        call.await.map_err(|failure| self.classified(failure))
    }

    async fn in_tx(&self, value: T, context: &Context, tx: &mut S::Tx) -> Result<Reply, Failure> {
        let call = self.function.1.call(Prepared(value), context, self.state.get(), Tx::cast(tx));
        call.await.map_err(|failure| self.classified(failure))?.into_reply()
    }
}

impl<S, F, Args, T, Tx, St, Given> IntoHandler<S> for HandlerFn<F, Args, WithStep<T, Tx>, St, Given>
where
    S: TransactionalStore + Clone,
    Self: TwoParts<S>,
{
    type Run = StepThenTx<S, Self>;

    fn into_run(self, store: &S) -> Self::Run {
        StepThenTx { store: Arc::new(store.clone()), handler: Arc::new(self) }
    }
}

/// Adapts a handler with a `prepare` function to [`Run`]. It has no `lookup_store`, so its messages always get the
/// stored claim that steps need.
#[derive(Debug)]
pub struct StepThenTx<S, H> {
    store: Arc<S>,
    handler: Arc<H>,
}

#[async_trait]
impl<S: TransactionalStore, H: TwoParts<S>> Run for StepThenTx<S, H> {
    fn run_within<'a>(
        &'a self,
        context: Context,
        claim: &'a Claim,
        timer: &'a AttemptTimer<'a>,
    ) -> Running<'a> {
        Box::pin(async move {
            timer.mark_started();
            let value = Mutex::new(Some(self.handler.before_tx(&context).await?));
            let rest = AfterStep { handler: Arc::clone(&self.handler), value };
            InTx::new(Arc::clone(&self.store), rest).run_within(context, claim, timer).await
        })
    }

    fn uses_transactions(&self) -> bool {
        true
    }

    fn commits_on_server(&self) -> bool {
        self.store.commits_many() && self.store.capabilities().shared
    }

    fn check(&self, _: &Policy) -> Result<(), InvalidSetting> {
        if H::TAKES_STEPS_IN_TX { Err(steps_in_transaction()) } else { Ok(()) }
    }
}

/// The transactional part of one run, so that it takes the same path as every other [`TxHandler`].
struct AfterStep<H, T> {
    handler: Arc<H>,
    value: Mutex<Option<T>>,
}

#[async_trait]
impl<S: TransactionalStore, T: Send + 'static, H: TwoParts<S, Value = T>> TxHandler<S> for AfterStep<H, T> {
    async fn handle(&self, context: Context, tx: &mut S::Tx) -> Result<Reply, Failure> {
        let value = self.value.lock().unwrap_or_else(PoisonError::into_inner).take();
        let value = value.ok_or_else(|| Failure::retry("the result of `prepare` was already used"))?;
        self.handler.in_tx(value, &context, tx).await
    }
}
