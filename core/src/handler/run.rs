//! [`Run`], the common interface through which the flow runs plain, transactional and batch handlers.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use tracing::Span;

use super::adapt::PERMANENT;
use super::effect::{Commit, OpenTransaction};
use super::route::{Routed, run_routes};
use super::{Answers, AttemptTimer, Context, Effect, Failure, FailureKind, Handler, LookupStore, TxHandler};
use crate::claim::Claim;
use crate::clock::Clock;
use crate::error::{ErrorChain, InvalidSetting, StoreError, StoreErrorKind};
use crate::message::delivery::Delivery;
use crate::policy::Policy;
use crate::store::transactional::TransactionalStore;
use crate::store::tx_capacity::TxCapacity;

/// The future of one run.
pub type Running<'a> = BoxFuture<'a, Result<Effect, Failure>>;

/// Any kind of handler, in the form that Einmal runs. It is implemented for you; implement [`Handler`] or
/// [`TxHandler`] instead.
#[async_trait]
pub trait Run: Send + Sync + 'static {
    /// Runs the handler once. A handler that begins a transaction starts its time limit through `timer`.
    #[doc(hidden)]
    fn run_within<'a>(
        &'a self,
        context: Context,
        claim: &'a Claim,
        timer: &'a AttemptTimer<'a>,
    ) -> Running<'a>;

    /// Returns the maximum batch size and the linger time, or `None` if the handler takes one message at a time.
    #[doc(hidden)]
    fn batch(&self, _: &Policy) -> Option<(usize, Duration)> {
        None
    }

    /// Runs a batch. An error applies to the whole batch.
    #[doc(hidden)]
    async fn run_batch(&self, _: Batch<'_>) -> Result<Effects, Failure> {
        Err(Failure::retry("the handler takes no batches"))
    }

    /// Returns whether this is a router, whose batches take only the messages that [`route`](Self::route) allows.
    #[doc(hidden)]
    fn has_routes(&self) -> bool {
        false
    }

    /// Returns where this message goes if the handler is a router, or one of its routes. A wrapper that runs code of
    /// its own must not forward this call.
    #[doc(hidden)]
    fn route(&self, _: &Delivery) -> Routed<'_> {
        Routed::Single
    }

    /// Returns the failure with which a router skips this message, if it does. Such a message needs no ID.
    #[doc(hidden)]
    fn skip(&self, _: &Delivery) -> Option<Failure> {
        None
    }

    /// Returns whether the handler's transactions run on a database server, and can commit transitions of several
    /// claims.
    #[doc(hidden)]
    fn commits_on_server(&self) -> bool {
        false
    }

    /// Returns the handler's store if that supports single writes, and the handler does all of its work in a
    /// transaction.
    #[doc(hidden)]
    fn lookup_store(&self) -> Option<Arc<dyn LookupStore>> {
        None
    }

    /// Returns whether a run's first step is to begin its transaction, so that the previous commit may begin it.
    /// Middleware comes before that step, and could wait for the connection that the transaction would hold.
    #[doc(hidden)]
    fn begins_immediately(&self) -> bool {
        false
    }

    /// Returns whether this message reaches none of the user's code, because a router has no route for it. A wrapper
    /// that runs code of its own must not forward this call.
    #[doc(hidden)]
    fn __private_is_unrouted(&self, _: &Context) -> bool {
        false
    }

    /// Returns the pool in which this message needs a slot before its handler starts. A handler that begins its
    /// transaction later returns `None`, and takes its slot then.
    #[doc(hidden)]
    fn tx_capacity(&self, _: &Context) -> Option<&TxCapacity> {
        None
    }

    /// Returns whether a batch can complete a message that comes after a failed one.
    #[doc(hidden)]
    fn may_succeed_after_failure(&self) -> bool {
        false
    }

    /// Returns whether the handler, or one of its routes, writes in the store's transactions.
    #[doc(hidden)]
    fn uses_transactions(&self) -> bool {
        false
    }

    /// Checks that the handler can run with its store under this policy.
    #[doc(hidden)]
    fn check(&self, _: &Policy) -> Result<(), InvalidSetting> {
        Ok(())
    }
}

/// A batch of at least two messages.
#[derive(Debug)]
pub struct Batch<'a> {
    /// The claim of the first message.
    pub(crate) first: &'a Claim,
    pub(crate) contexts: &'a [Context],
    pub(crate) spans: &'a [Span],
    pub(crate) in_order: bool,
    /// Whether each handler in a shared transaction gets a savepoint.
    pub(crate) has_savepoints: bool,
    pub(crate) clock: &'a dyn Clock,
    pub(crate) time_limit: &'a AttemptTimer<'a>,
}

impl<'a> Batch<'a> {
    /// Returns the contexts of the batch's messages.
    #[must_use]
    pub const fn contexts(&self) -> &'a [Context] {
        self.contexts
    }
}

/// The output of one run of a batch.
#[allow(missing_debug_implementations, reason = "nobody outside can name it")]
pub struct Effects {
    /// The results of the first messages; at least one. The remaining messages have not run.
    pub(crate) results: Answers,
    pub(crate) tx: Option<Box<dyn Commit>>,
    /// The transaction was rolled back, so none of the results count.
    pub(crate) is_rolled_back: bool,
    /// Set if a handler has ended a shared transaction, which leaves no results. The handlers with these indexes may
    /// have written outside the transaction.
    pub(crate) ended_by_handler: Option<std::ops::Range<usize>>,
}

impl Effects {
    pub(crate) const fn new(results: Answers) -> Self {
        Self { results, tx: None, is_rolled_back: false, ended_by_handler: None }
    }
}

impl<H: Handler> Run for H {
    fn run_within<'a>(&'a self, context: Context, _: &'a Claim, _: &'a AttemptTimer<'a>) -> Running<'a> {
        Box::pin(async move { Ok(self.handle(context).await?.into()) })
    }
}

/// Adapts a [`TxHandler`] and its store to [`Run`].
#[derive(Debug)]
pub struct InTx<S, H> {
    pub(crate) store: Arc<S>,
    pub(crate) handler: H,
}

impl<S: TransactionalStore, H> InTx<S, H> {
    /// Binds `handler` to the store of its worker.
    #[doc(hidden)]
    pub const fn new(store: Arc<S>, handler: H) -> Self {
        Self { store, handler }
    }

    pub(super) fn single_write_store(&self) -> Option<Arc<dyn LookupStore>> {
        self.store.single_write().map(|_| Arc::clone(&self.store) as _)
    }

    /// Checks that the store can commit several outcomes in one transaction, as the setting `field` requires.
    pub(super) fn check_commits_many(&self, field: &'static str) -> Result<(), InvalidSetting> {
        if self.store.commits_many() {
            return Ok(());
        }
        let name = self.store.capabilities().name;
        Err(InvalidSetting::new(
            field,
            format!("needs a store with `commit_many`, and this one ({name}) has none"),
        ))
    }

    /// Begins the batch's transaction. If that fails, every message gets the error, because bisecting the batch would
    /// not help.
    pub(super) async fn begin(&self, batch: &Batch<'_>) -> Result<OpenTransaction<S>, Effects> {
        let begun = batch.time_limit.begin(&*self.store, batch.first, batch.contexts).await;
        begun
            .map(|tx| self.hold(tx))
            .map_err(|error| Effects::new(batch.contexts.iter().map(|_| Err(error.clone().into())).collect()))
    }

    pub(super) fn hold(&self, tx: S::Tx) -> OpenTransaction<S> {
        OpenTransaction::new(Arc::clone(&self.store), tx)
    }

    /// Returns `results` together with the transaction that is still to be committed.
    pub(super) fn effects(&self, results: Answers, tx: OpenTransaction<S>) -> Effects {
        Effects { tx: Some(Box::new(tx)), ..Effects::new(results) }
    }

    /// Replaces a database client's error with the corresponding store error.
    pub(super) async fn translate<T>(
        &self,
        result: Result<T, Failure>,
        tx: &mut S::Tx,
        claim: &Claim,
    ) -> Result<T, Failure> {
        let failure = match result {
            Ok(value) => return Ok(value),
            Err(failure) => failure,
        };
        let Some(error) = failure.error() else { return Err(failure) };
        let mut translated = self.store.handler_error(claim, error).or_else(|| wrapped_outage(error));
        if translated.is_none() && !error.is::<StoreError>() {
            // A handler that has caught the client's error and chosen another failure keeps its choice.
            let is_propagated = match &failure.kind {
                FailureKind::Reject(reason) => reason == PERMANENT,
                kind => *kind == FailureKind::Retry(None),
            };
            let diagnosed = self.store.__private_diagnose(tx, claim, error).await;
            translated = diagnosed.filter(|error| is_propagated || !error.is_retryable());
        }
        Err(match translated {
            Some(error) => failure.because(error),
            None => failure,
        })
    }
}

/// Finds a store outage among the causes of `error`, as when a handler has added context to its transaction's error.
fn wrapped_outage(error: &(dyn Error + 'static)) -> Option<StoreError> {
    const MAX_DEPTH: usize = 32;
    let mut causes = std::iter::successors(error.source(), |&error| error.source()).take(MAX_DEPTH);
    let cause = causes.find_map(|cause| cause.downcast_ref::<StoreError>())?;
    let is_outage = cause.kind() == StoreErrorKind::Unavailable && !error.is::<StoreError>();
    is_outage.then(|| cause.reworded(ErrorChain::new(error).to_string()))
}

#[async_trait]
impl<S: TransactionalStore, H: TxHandler<S>> Run for InTx<S, H> {
    fn run_within<'a>(
        &'a self,
        context: Context,
        claim: &'a Claim,
        time_limit: &'a AttemptTimer<'a>,
    ) -> Running<'a> {
        Box::pin(async move {
            let mut tx =
                self.hold(time_limit.begin(&*self.store, claim, std::slice::from_ref(&context)).await?);
            let result = self.handler.handle(context, tx.get()).await;
            let reply = self.translate(result, tx.get(), claim).await?;
            Ok(tx.into_effect(reply))
        })
    }

    fn batch(&self, policy: &Policy) -> Option<(usize, Duration)> {
        (policy.shared_tx() > 1).then_some((policy.shared_tx(), Duration::ZERO))
    }

    async fn run_batch(&self, batch: Batch<'_>) -> Result<Effects, Failure> {
        run_routes(self, batch).await
    }

    fn route(&self, _: &Delivery) -> Routed<'_> {
        Routed::Shared(self)
    }

    fn uses_transactions(&self) -> bool {
        true
    }

    fn commits_on_server(&self) -> bool {
        self.store.commits_many() && self.store.capabilities().shared
    }

    fn lookup_store(&self) -> Option<Arc<dyn LookupStore>> {
        self.single_write_store()
    }

    fn begins_immediately(&self) -> bool {
        true
    }

    fn tx_capacity(&self, _: &Context) -> Option<&TxCapacity> {
        self.store.tx_capacity()
    }

    fn check(&self, policy: &Policy) -> Result<(), InvalidSetting> {
        if self.handler.__private_takes_steps() {
            return Err(super::steps_in_transaction());
        }
        if policy.shared_tx() > 1 { self.check_commits_many("shared_tx") } else { Ok(()) }
    }
}
