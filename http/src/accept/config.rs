//! Settings for routes with long-running operations, and `build_accepting`, which validates them and builds the
//! routes.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use einmal::jobs::{JobWorkerBuilder, Jobs};
use einmal::outbox::Bound;
use einmal::worker::{Limits, WorkerConfig};
use einmal::{Backoff, Failure, InvalidSetting, OnUnknown, PolicyBuilder, Recovered};
use futures_util::future::BoxFuture;
use http::{HeaderName, Request, Response, request};
use http_body_util::Full;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tower_service::Service;

use super::address::Addresses;
use super::runner::{Runner, recover};
use super::stored_request::{self, Caller};
use super::{Accepting, Acceptor, Operations};
use crate::replay::CREDENTIALS;
use crate::route::Route;
use crate::{IdempotencyLayer, IdempotencyLayerBuilder};

const HOUR: Duration = Duration::from_secs(3600);
/// The number of attempts that are added to the handler's attempts when `recover` is set. They are needed because the
/// system that `recover` queries can be unavailable, and because the handler must still run if `recover` reports that
/// the operation was not done.
const RECOVER_ATTEMPTS: u32 = 9;

/// When to respond to a request that has no `Prefer` header.
///
/// ```
/// use std::time::Duration;
///
/// use einmal_http::{Accept, Respond};
///
/// // Only an export that takes longer than two seconds makes the client poll.
/// let accept = Accept::new("exports", "/operations").respond(Respond::Within(Duration::from_secs(2)));
/// ```
///
/// A client overrides this with `Prefer: respond-async`, or with `Prefer: wait` for at most 600 s.
/// `Preference-Applied` names the preference that was honored. Under `WhenDone`, a client gets 409 and must retry if
/// the worker stops or `max_waiting` is reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Respond {
    /// Respond when the handler has finished. The client never gets a 202. This is the default outside a `Service`.
    #[default]
    WhenDone,
    /// Respond immediately with 202. This is the default in a `Service`.
    #[doc(alias = "Immediately")]
    AtOnce,
    /// Respond when the handler has finished, or with 202 after this time.
    Within(Duration),
}

type Recover =
    dyn Fn(Request<Bytes>) -> BoxFuture<'static, Result<Recovered<Response<Bytes>>, Failure>> + Send + Sync;

/// Settings for routes that store requests and run them later. See
/// [`build_accepting`](IdempotencyLayerBuilder::build_accepting).
///
/// Requests run in no particular order. Callers in another scope get 404 when they poll. For browsers, expose
/// `Retry-After`, `Location` and `Operation-Location` through CORS.
///
/// A 5xx that the [response policy](crate::ResponsePolicy) does not store is retried, and so is a handler that panics
/// or exceeds its time limit. After ten attempts, the operation ends as `interrupted`, and becomes a dead letter that
/// keeps its steps. Every other response is final. [`retries`](Self::retries) replaces this rule. With
/// [`recover`](Self::recover) or [`OnUnknown::Park`], the first response is final unless you set `retries`.
///
/// A DELETE of `Operation-Location` returns 202 until the operation has ended. An operation that waits for its start or
/// for a retry is removed from the queue, so the DELETE returns 200 with the status `canceled`. If the process crashes
/// repeatedly during one operation, it ends as `interrupted`.
///
/// During a rolling deployment, a worker that lacks a request's route logs a warning and hands the request to the other
/// replicas immediately. If no replica has the route, the request is dead-lettered 15 minutes after it was accepted.
///
/// ```no_run
/// use axum::{Router, routing::post};
/// use einmal_http::{Accept, Accepting, IdempotencyLayer, Respond};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let store = einmal::MemoryStore::default();
/// # let shutdown = tokio_util::sync::CancellationToken::new();
/// # async fn export() {}
/// let accept = Accept::new("exports", "/operations").respond(Respond::AtOnce);
/// let Accepting { routes, operations, worker, .. } = IdempotencyLayer::builder(store)
///     .unscoped()
///     .build_accepting(accept, |layer| Router::new().route("/exports", post(export)).route_layer(layer))?;
/// let app: Router = routes.nest_service("/operations", operations);
/// // The worker runs the stored requests. At shutdown, await this task before you close the store.
/// let worker = tokio::spawn(async move { worker.run(shutdown).await });
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use]
pub struct Accept {
    name: String,
    base: String,
    pub(super) respond: Option<Respond>,
    pub(super) retry_after: Duration,
    pub(super) headers: Vec<HeaderName>,
    pub(super) caller: Option<Caller>,
    pub(super) recover: Option<Arc<Recover>>,
    on_unknown: Option<OnUnknown>,
    /// The attempts that were set with `retries`.
    attempts: Option<u32>,
    backoff: Backoff,
    time_limit: Duration,
    bound: Bound,
    worker: WorkerConfig,
}

impl fmt::Debug for Accept {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Accept")
            .field("name", &self.name)
            .field("respond", &self.respond)
            .field("retry_after", &self.retry_after)
            .field("time_limit", &self.time_limit)
            .field("bound", &self.bound)
            .field("limits", &self.worker.limits)
            .finish_non_exhaustive()
    }
}

impl Accept {
    /// Creates the default settings.
    ///
    /// `name` is the name of the queue. It must be the same in all processes that serve these routes, and different
    /// for other routes.
    ///
    /// `operations` is where clients reach [`Operations`]: a path such as `/operations`, or an absolute URL, which
    /// some clients require.
    pub fn new(name: impl Into<String>, operations: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            base: operations.into(),
            respond: None,
            retry_after: Duration::from_secs(1),
            headers: stored_request::DEFAULT_HEADERS.to_vec(),
            caller: None,
            recover: None,
            on_unknown: None,
            attempts: None,
            backoff: Backoff::default(),
            time_limit: einmal::__private::defaults::OPERATION_TIME_LIMIT,
            bound: Bound::default(),
            worker: WorkerConfig::default(),
        }
    }

    /// Sets when to respond to a request that has no `Prefer` header.
    pub const fn respond(mut self, respond: Respond) -> Self {
        self.respond = Some(respond);
        self
    }

    /// Sets the `Retry-After` that tells clients when to poll again. 1 s to 1 h, default 1 s.
    pub const fn retry_after(mut self, time: Duration) -> Self {
        self.retry_after = time;
        self
    }

    /// Adds a request header to those that are stored and passed to the handler.
    ///
    /// By default the handler gets `accept`, `accept-language`, `content-disposition`, `content-encoding`,
    /// `content-language`, `content-type`, `host`, `if-match`, `if-none-match`, `if-unmodified-since`, `traceparent`,
    /// `tracestate` and the idempotency key. `authorization` and `cookie` are rejected when the routes are built.
    pub fn header(mut self, name: HeaderName) -> Self {
        self.headers.push(name);
        self
    }

    /// Stores the caller's identity as JSON with the request, and adds it to the extensions of the handler's request.
    /// `extract` reads the identity from the original request.
    ///
    /// No other extension of the original request reaches the handler. Keep secrets out of `T`, and make sure that
    /// new versions of `T` can deserialize values that are already stored.
    ///
    /// To use a value inserted by a middleware: `.caller(|request| request.extensions.get::<User>().cloned())`.
    pub fn caller<T>(mut self, extract: impl Fn(&request::Parts) -> Option<T> + Send + Sync + 'static) -> Self
    where
        T: Serialize + DeserializeOwned + Clone + Send + Sync + 'static,
    {
        self.caller = Some(Caller::new(extract));
        self
    }

    /// Sets a function that determines the result of an interrupted run, like
    /// [`Settings::recover`](einmal::Settings::recover).
    ///
    /// The function gets the same request as the handler, including its [`Operation`](crate::Operation) and caller.
    /// If the function fails, it is called again: setting it adds nine attempts, so by default it is called up to ten
    /// times. After that the operation ends as `interrupted`.
    pub fn recover<F, Fut>(mut self, recover: F) -> Self
    where
        F: Fn(Request<Bytes>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Recovered<Response<Bytes>>, Failure>> + Send + 'static,
    {
        self.recover = Some(Arc::new(move |request| Box::pin(recover(request))));
        self
    }

    /// Sets what happens when the result of an interrupted run is unknown.
    ///
    /// [`Park`](OnUnknown::Park) forbids a second run: the operation ends as `interrupted`, unless
    /// [`recover`](Self::recover) determines the result. That is the default if `recover` is set. Otherwise the
    /// default is to run the handler again.
    pub const fn on_unknown(mut self, on_unknown: OnUnknown) -> Self {
        self.on_unknown = Some(on_unknown);
        self
    }

    /// Runs the handler up to `attempts` times (1 to 1,000), until it returns a response that the [response
    /// policy](crate::ResponsePolicy) selects. The last attempt's response is final in any case, and is not
    /// dead-lettered. This replaces the [default retries](Accept). Operations have neither durable retries nor a
    /// circuit breaker.
    ///
    /// If the policy does not select a response and the handler's inbox had lost its connection to the store, the
    /// handler runs again even without this setting, unless the route has `recover` or `OnUnknown::Park`.
    pub const fn retries(mut self, attempts: u32, backoff: Backoff) -> Self {
        self.attempts = Some(attempts);
        self.backoff = backoff;
        self
    }

    /// Sets how long a handler may run before it is cancelled. Up to 12 h, default 1 h.
    pub const fn time_limit(mut self, time_limit: Duration) -> Self {
        self.time_limit = time_limit;
        self
    }

    /// Returns the name of the queue.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Sets the capacity of the queue, by default a million requests and 1 GiB. When it is full, new requests get
    /// 503.
    #[doc(alias = "capacity")]
    pub const fn bound(mut self, bound: Bound) -> Self {
        self.bound = bound;
        self
    }

    /// Sets the worker's concurrency limits. By default it runs 64 handlers concurrently.
    pub const fn limits(mut self, limits: Limits) -> Self {
        self.worker.limits = limits;
        self
    }

    /// Sets how long handlers may keep running during a graceful shutdown of the worker. Up to 1 h, default 20 s.
    pub const fn drain(mut self, drain: Duration) -> Self {
        self.worker.drain = drain;
        self
    }

    /// For `einmal-app`: returns the path or URL at which clients poll.
    #[doc(hidden)]
    #[must_use]
    pub fn operations(&self) -> &str {
        self.base.trim()
    }

    /// For `einmal-app`: responds immediately, unless [`respond`](Self::respond) is set.
    #[doc(hidden)]
    pub fn in_service(mut self) -> Self {
        self.respond.get_or_insert(Respond::AtOnce);
        self
    }

    /// Returns whether an interrupted run needs special handling, rather than simply running again.
    pub(super) fn needs_recovery(&self) -> bool {
        self.recover.is_some() || self.on_unknown == Some(OnUnknown::Park)
    }

    /// Returns whether only server errors are retried, and none of them becomes the operation's result.
    pub(super) fn has_default_retries(&self) -> bool {
        self.attempts.is_none() && !self.needs_recovery()
    }

    /// Returns how often the handler may run.
    pub(super) fn max_attempts(&self) -> u32 {
        match self.has_default_retries() {
            true => einmal::__private::defaults::OPERATION_ATTEMPTS,
            false => self.attempts.unwrap_or(1),
        }
    }

    fn check(&self) -> Result<(), InvalidSetting> {
        InvalidSetting::unless_within("retry_after", &self.retry_after, Duration::from_secs(1)..=HOUR)?;
        InvalidSetting::unless_within("retries", &self.max_attempts(), 1..=1000)?;
        match self.headers.iter().find(|name| CREDENTIALS.contains(name)) {
            Some(name) => Err(InvalidSetting::new(
                "header",
                format!("cannot be `{name}`: credentials are never stored; use `caller` instead"),
            )),
            None => Ok(()),
        }
    }
}

impl IdempotencyLayerBuilder {
    /// Builds routes that store each request first and can then respond with 202. A worker in this or another process
    /// runs the handlers, even after a restart.
    ///
    /// `routes` must apply the given layer to the handlers. With axum: `|layer| router.route_layer(layer)`. The
    /// worker calls the returned service with the stored request, which has no credentials, so add authentication
    /// afterwards. Apply the layer outside any `nest`: the worker first tries the path that the layer saw, so an
    /// unnested route with that path would get the request.
    ///
    /// A [final response](Accept) is stored as the operation's result, even if the [response policy](Self::responses)
    /// does not select it. The policy still decides whether the handler's inbox writes and outbox messages are
    /// committed with it.
    ///
    /// `max_request_body` can be at most 31 MiB. In `Observe` and `Off` mode, and for a request that passes without a
    /// key, the request is not stored and the client waits for the handler.
    ///
    /// # Errors
    /// Fails in the same cases as [`build`](Self::build), if the store has no queue, or if the retention is shorter
    /// than a day.
    pub fn build_accepting<S, R>(
        self,
        accept: Accept,
        routes: impl FnOnce(IdempotencyLayer) -> S,
    ) -> Result<Accepting<S>, InvalidSetting>
    where
        S: Service<Request<Full<Bytes>>, Response = Response<R>> + Clone + Send + 'static,
        S::Future: Send,
        S::Error: Into<Box<dyn std::error::Error + Send + Sync>> + Send,
        R: http_body::Body<Data = Bytes> + Send + 'static,
    {
        self.build_accepting_with(accept, routes, |worker| worker)
    }

    /// For `einmal-app`: like [`build_accepting`](Self::build_accepting). `configure` changes the worker's builder.
    #[doc(hidden)]
    pub fn build_accepting_with<S, R>(
        self,
        mut accept: Accept,
        routes: impl FnOnce(IdempotencyLayer) -> S,
        configure: impl FnOnce(JobWorkerBuilder) -> JobWorkerBuilder,
    ) -> Result<Accepting<S>, InvalidSetting>
    where
        S: Service<Request<Full<Bytes>>, Response = Response<R>> + Clone + Send + 'static,
        S::Future: Send,
        S::Error: Into<Box<dyn std::error::Error + Send + Sync>> + Send,
        R: http_body::Body<Data = Bytes> + Send + 'static,
    {
        accept.check()?;
        let mut route = Route::new(self.0)?;
        let config = &route.config;
        if config.retention < 24 * HOUR {
            return Err(InvalidSetting::new(
                "retention",
                "must be at least 24 h, because clients fetch the result later",
            ));
        }
        if config.on_store_error == crate::OnStoreError::Run {
            return Err(InvalidSetting::new(
                "on_store_error",
                "cannot be `Run` with `build_accepting`, which must store each request",
            ));
        }
        InvalidSetting::unless_within("max_request_body", &config.max_request, 0..=super::MAX_BODY)?;
        accept.headers.push(config.header.clone());

        let store = Arc::clone(&config.store);
        let clock = Arc::clone(&config.clock);
        let jobs = Jobs::builder(Arc::clone(&store), &accept.name).prefix(&config.prefix);
        let jobs = jobs.bound(accept.bound).clock(clock).without_origin_tracking().build()?;
        let attempts =
            (accept.max_attempts() + if accept.recover.is_some() { RECOVER_ATTEMPTS } else { 0 }).min(1000);
        let policy = config.policy(route.max_response).max_attempts(attempts).backoff(accept.backoff);
        let policy = accept.on_unknown.into_iter().fold(policy, PolicyBuilder::on_unknown);
        let policy = policy.time_limit(accept.time_limit).build()?;
        let worker = jobs.worker().policy(policy);
        // A request that is queued behind long-running handlers is not a stall.
        let worker = worker.worker(WorkerConfig { stalled_after: Duration::MAX, ..accept.worker });
        // Only `Accept` decides the retries. With a breaker, the failing requests of one caller would delay
        // those of all others.
        let worker = worker.durable_retries(None).circuit_breaker(None);
        let mut worker = config.outbox.clone().into_iter().fold(configure(worker), JobWorkerBuilder::outbox);

        let addresses = Addresses::new(&accept.base, config, jobs.name())?;
        let recovers = accept.recover.is_some();
        route.endpoint = einmal::__private::monitor_routes(&route.idempotent, Some(jobs.name()));
        let acceptor = Arc::new(Acceptor {
            settings: accept,
            jobs,
            addresses,
            worker_ended: OnceLock::new(),
            duplicates: OnceLock::new(),
        });
        route.acceptor = Some(Arc::clone(&acceptor));
        let route = Arc::new(route);
        if recovers {
            let route = Arc::clone(&route);
            let acceptor = Arc::clone(&acceptor);
            worker =
                worker.recover(move |context| recover(Arc::clone(&route), Arc::clone(&acceptor), context));
        }
        let layer = IdempotencyLayer(Arc::clone(&route));
        let routes = routes(layer.clone());
        let worker = worker
            .build_run(store, Runner::new(Arc::clone(&route), Arc::clone(&acceptor), routes.clone()))?;
        acceptor.worker_ended.get_or_init(|| worker.ended());
        acceptor.duplicates.get_or_init(|| einmal::__private::duplicate_counter(&worker));
        Ok(Accepting { routes, layer, operations: Operations::new(route, acceptor), worker })
    }
}
