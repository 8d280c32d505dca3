//! Middleware around handlers, as `tower` layers.
//!
//! ```
//! use std::time::Duration;
//!
//! use einmal_app::{Json, handler};
//! use tower::timeout::TimeoutLayer;
//!
//! async fn record(Json(cents): Json<i64>) {}
//!
//! let record = handler(record).layer(TimeoutLayer::new(Duration::from_secs(5)));
//! # einmal_app::testing::Harness::new(record);
//! ```
//!
//! Middleware runs for each attempt, after the claim, so it does not see duplicates. In a `Service` it surrounds the
//! transaction, except for the commit. With `build_in_tx` it runs inside the transaction. A middleware's own error,
//! such as a timeout, is retried and counts as an attempt. The handler's failure passes through unchanged.
//!
//! A layer fits if its service is `Clone` and accepts a [`Request`] of any lifetime, as tower's timeout and
//! concurrency limit do. Layers that store or clone requests don't fit: buffering, retries and rate limits are the
//! worker's job. Use [`from_fn`] to write your own. If `layer` is called several times, the last layer is the
//! outermost.

use std::fmt;
use std::sync::Arc;
use std::task::{self, Poll};
use std::time::Duration;

use async_trait::async_trait;
use einmal::__private::adapt::{AttemptTimer, Batch, Effects, LookupStore, Running};
use einmal::claim::Claim;
use einmal::{
    Answers, BatchHandler, BatchTxHandler, Context, DedupStore, Failure, Handler, InvalidSetting, Policy,
    Reply, Run, TransactionalStore, TxHandler,
};
use futures_util::future::BoxFuture;
use tower_layer::Layer;
use tower_service::Service;

use crate::error::{BoxError, Classifier, HandlerError, to_failure};
use crate::handler::{Classify, IntoHandler};

/// One run of a handler that has not started yet.
pub struct Request<'a> {
    contexts: &'a [Context],
    run: BoxFuture<'a, Result<Response, HandlerError>>,
}

impl<'a> Request<'a> {
    /// Returns the context of each message. There is exactly one, except in a batch.
    #[must_use]
    pub const fn contexts(&self) -> &'a [Context] {
        self.contexts
    }

    /// Runs the inner layers and the handler.
    ///
    /// # Errors
    /// Returns the handler's failure.
    pub async fn run(self) -> Result<Response, HandlerError> {
        self.run.await
    }
}

impl fmt::Debug for Request<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Request").field("contexts", &self.contexts).finish_non_exhaustive()
    }
}

/// Proves that the handler succeeded. To skip a message, a middleware fails with [`Failure::ignore`].
#[derive(Debug)]
pub struct Response(());

/// The service that a layer wraps. It runs the request.
#[derive(Clone, Debug)]
pub struct Next(());

impl<'a> Service<Request<'a>> for Next {
    type Response = Response;
    type Error = HandlerError;
    type Future = BoxFuture<'a, Result<Response, HandlerError>>;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> Poll<Result<(), HandlerError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<'a>) -> Self::Future {
        request.run
    }
}

/// Turns an async function into a layer, to be passed directly to a handler's `layer` method.
///
/// ```
/// use einmal_app::middleware::{Request, Response, from_fn};
/// use einmal_app::{HandlerError, handler};
///
/// async fn log(request: Request<'_>) -> Result<Response, HandlerError> {
///     let messages = request.contexts().len();
///     request.run().await.inspect_err(|error| eprintln!("{messages} messages failed: {error}"))
/// }
///
/// let logged = handler(|| async {}).with_state(()).layer(from_fn(log));
/// ```
pub const fn from_fn<F>(function: F) -> FromFn<F> {
    FromFn(function)
}

/// The layer and service that [`from_fn`] returns.
#[derive(Clone, Debug)]
pub struct FromFn<F>(F);

impl<F: Clone> Layer<Next> for FromFn<F> {
    type Service = Self;

    fn layer(&self, _: Next) -> Self {
        self.clone()
    }
}

impl<'a, F, Fut> Service<Request<'a>> for FromFn<F>
where
    F: Fn(Request<'a>) -> Fut,
    Fut: Future<Output = Result<Response, HandlerError>>,
{
    type Response = Response;
    type Error = HandlerError;
    type Future = Fut;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> Poll<Result<(), HandlerError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<'a>) -> Fut {
        self.0(request)
    }
}

/// A `tower` service that can surround a handler. It is implemented for every service that fits.
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be used as middleware for a handler",
    note = "the service must be `Clone`, accept `Request<'a>` for every `'a`, return `Response`, and have a `Send` future"
)]
pub trait Middleware<'a>: Send + Sync + 'static {
    /// Passes `request` through the service.
    #[doc(hidden)]
    fn serve(&self, request: Request<'a>) -> BoxFuture<'a, Result<Response, Failure>>;
}

impl<'a, M, E, Fut> Middleware<'a> for M
where
    M: Service<Request<'a>, Response = Response, Error = E, Future = Fut> + Clone + Send + Sync + 'static,
    E: Into<BoxError> + 'static,
    Fut: Future<Output = Result<Response, E>> + Send + 'a,
{
    fn serve(&self, request: Request<'a>) -> BoxFuture<'a, Result<Response, Failure>> {
        let mut service = self.clone();
        Box::pin(async move {
            let failure = |error: E| to_failure::<BoxError>(error.into());
            std::future::poll_fn(|cx| service.poll_ready(cx).map_err(failure)).await?;
            service.call(request).await.map_err(failure)
        })
    }
}

/// A handler inside a middleware.
#[derive(Clone, Debug)]
#[must_use]
pub struct Layered<H, M> {
    inner: H,
    middleware: M,
}

impl<H, M> Layered<H, M> {
    pub(crate) fn new(inner: H, layer: &impl Layer<Next, Service = M>) -> Self {
        Self { inner, middleware: layer.layer(Next(())) }
    }

    /// Adds another layer around this one.
    pub fn layer<L: Layer<Next>>(self, layer: L) -> Layered<Self, L::Service> {
        Layered::new(self, &layer)
    }
}

impl<H, M: for<'a> Middleware<'a>> Layered<H, M> {
    /// Awaits `run` inside the middleware. Its output bypasses the middleware, because it can hold a transaction.
    async fn around<T: Send>(
        &self,
        contexts: &[Context],
        run: BoxFuture<'_, Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let mut output = None;
        let run = Box::pin(async {
            output = Some(run.await?);
            Ok(Response(()))
        });
        self.middleware.serve(Request { contexts, run }).await?;
        output.ok_or_else(|| Failure::retry("the middleware returned a response without running the handler"))
    }
}

impl<H: Classify, M> Classify for Layered<H, M> {
    fn add_classifier(&mut self, classifier: &Classifier) {
        self.inner.add_classifier(classifier);
    }
}

#[async_trait]
impl<H: Handler, M: for<'a> Middleware<'a>> Handler for Layered<H, M> {
    async fn handle(&self, context: Context) -> Result<Reply, Failure> {
        self.around(std::slice::from_ref(&context), self.inner.handle(context.clone())).await
    }
}

#[async_trait]
impl<S: TransactionalStore, H: TxHandler<S>, M: for<'a> Middleware<'a>> TxHandler<S> for Layered<H, M> {
    async fn handle(&self, context: Context, tx: &mut S::Tx) -> Result<Reply, Failure> {
        self.around(std::slice::from_ref(&context), self.inner.handle(context.clone(), tx)).await
    }

    fn __private_takes_steps(&self) -> bool {
        self.inner.__private_takes_steps()
    }
}

#[async_trait]
impl<H: BatchHandler, M: for<'a> Middleware<'a>> BatchHandler for Layered<H, M> {
    async fn handle(&self, batch: Vec<Context>) -> Result<Answers, Failure> {
        self.around(&batch, self.inner.handle(batch.clone())).await
    }

    fn may_succeed_after_failure(&self) -> bool {
        self.inner.may_succeed_after_failure()
    }
}

#[async_trait]
impl<S: TransactionalStore, H: BatchTxHandler<S>, M: for<'a> Middleware<'a>> BatchTxHandler<S>
    for Layered<H, M>
{
    async fn handle(&self, batch: Vec<Context>, tx: &mut S::Tx) -> Result<Answers, Failure> {
        self.around(&batch, self.inner.handle(batch.clone(), tx)).await
    }

    fn __private_takes_steps(&self) -> bool {
        self.inner.__private_takes_steps()
    }
}

impl<S: DedupStore, H: IntoHandler<S>, M: for<'a> Middleware<'a>> IntoHandler<S> for Layered<H, M> {
    type Run = LayeredRun<H::Run, M>;

    fn into_run(self, store: &S) -> Self::Run {
        LayeredRun(Layered { inner: self.inner.into_run(store), middleware: self.middleware })
    }
}

/// Adapts a [`Layered`] handler to [`Run`]. It does not forward `tx_capacity`, because middleware must not hold a slot
/// while it waits, for example for a lock.
#[doc(hidden)]
#[derive(Debug)]
pub struct LayeredRun<R, M>(Layered<R, M>);

#[async_trait]
impl<R: Run, M: for<'a> Middleware<'a>> Run for LayeredRun<R, M> {
    fn run_within<'a>(
        &'a self,
        context: Context,
        claim: &'a Claim,
        timer: &'a AttemptTimer<'a>,
    ) -> Running<'a> {
        Box::pin(async move {
            self.0
                .around(
                    std::slice::from_ref(&context),
                    self.0.inner.run_within(context.clone(), claim, timer),
                )
                .await
        })
    }

    fn batch(&self, policy: &Policy) -> Option<(usize, Duration)> {
        // A layer around a router is a layer around each route, and also sees the skipped messages.
        self.0.inner.batch(policy).filter(|_| !self.0.inner.has_routes())
    }

    async fn run_batch(&self, batch: Batch<'_>) -> Result<Effects, Failure> {
        self.0.around(batch.contexts(), self.0.inner.run_batch(batch)).await
    }

    fn may_succeed_after_failure(&self) -> bool {
        self.0.inner.may_succeed_after_failure()
    }

    fn skip(&self, delivery: &einmal::Delivery) -> Option<Failure> {
        self.0.inner.skip(delivery)
    }

    fn uses_transactions(&self) -> bool {
        self.0.inner.uses_transactions()
    }

    fn commits_on_server(&self) -> bool {
        self.0.inner.commits_on_server()
    }

    fn lookup_store(&self) -> Option<Arc<dyn LookupStore>> {
        self.0.inner.lookup_store()
    }

    fn check(&self, policy: &Policy) -> Result<(), InvalidSetting> {
        self.0.inner.check(policy)
    }
}
