//! What routes that accept are told, checked when they are built.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use einmal::jobs::Jobs;
use einmal::outbox::Bound;
use einmal::worker::{Limits, WorkerConfig};
use einmal::{Backoff, Failure, InvalidSetting, OnUnknown, Recovered};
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
/// Beyond those of the handler: what `recover` asks can be away, and what it finds not done must run.
const RECOVER_ATTEMPTS: u32 = 9;

/// When a request is answered that has no `Prefer`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Respond {
    /// When its handler is done: it never gets a 202. The default.
    #[default]
    WhenDone,
    /// At once, by 202.
    AtOnce,
    /// When its handler is done, or by 202 after this time.
    Within(Duration),
}

type Recover =
    dyn Fn(Request<Bytes>) -> BoxFuture<'static, Result<Recovered<Response<Bytes>>, Failure>> + Send + Sync;

/// Settings of routes that accept first: see [`build_accepting`](IdempotencyLayerBuilder::build_accepting).
#[derive(Clone)]
#[must_use]
pub struct Accept {
    name: String,
    base: String,
    pub(super) respond: Respond,
    pub(super) retry_after: Duration,
    pub(super) headers: Vec<HeaderName>,
    pub(super) caller: Option<Caller>,
    pub(super) recover: Option<Arc<Recover>>,
    on_unknown: OnUnknown,
    pub(super) attempts: u32,
    backoff: Backoff,
    max_run: Duration,
    bound: Bound,
    worker: WorkerConfig,
}

impl fmt::Debug for Accept {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Accept")
            .field("name", &self.name)
            .field("respond", &self.respond)
            .finish_non_exhaustive()
    }
}

impl Accept {
    /// `name` is that of their queue: the same in all processes that have these routes, and another for other routes.
    ///
    /// `operations` is where clients reach [`Operations`]: a path as `/operations`, or a whole URL, which some clients need.
    pub fn new(name: impl Into<String>, operations: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            base: operations.into(),
            respond: Respond::default(),
            retry_after: Duration::from_secs(1),
            headers: stored_request::HEADERS.to_vec(),
            caller: None,
            recover: None,
            on_unknown: OnUnknown::default(),
            attempts: 1,
            backoff: Backoff::default(),
            max_run: HOUR,
            bound: Bound::default(),
            worker: WorkerConfig::default(),
        }
    }

    /// When a request is answered that has no `Prefer`.
    pub const fn respond(mut self, respond: Respond) -> Self {
        self.respond = respond;
        self
    }

    /// After what time a client is to ask again. 1 s to 1 h, default 1 s.
    pub const fn retry_after(mut self, time: Duration) -> Self {
        self.retry_after = time;
        self
    }

    /// Stores this header too. By default a handler gets `accept`, `accept-language`, `content-disposition`,
    /// `content-encoding`, `content-language`, `content-type`, `host`, `if-match`, `if-none-match`, `if-unmodified-since`,
    /// `traceparent`, `tracestate` and the key. `authorization` and `cookie` are refused at build.
    pub fn header(mut self, name: HeaderName) -> Self {
        self.headers.push(name);
        self
    }

    /// Stores what `extract` makes of the caller, as JSON, and puts it into the extensions of the request that the handler gets.
    /// No other extension reaches it. Keep secrets out of it, and keep its type able to read what was stored before.
    ///
    /// For what a middleware has put there: `.caller(|request| request.extensions.get::<User>().cloned())`.
    pub fn caller<T>(mut self, extract: impl Fn(&request::Parts) -> Option<T> + Send + Sync + 'static) -> Self
    where
        T: Serialize + DeserializeOwned + Clone + Send + Sync + 'static,
    {
        self.caller = Some(Caller::new(extract));
        self
    }

    /// Says what became of a run that was cut off, as [`Settings::recover`](einmal::Settings::recover) does. It gets the
    /// request as the handler did, with its [`Operation`](crate::Operation) and its caller. If it fails it is asked again,
    /// up to ten times; then the operation ends as `interrupted`.
    pub fn recover<F, Fut>(mut self, recover: F) -> Self
    where
        F: Fn(Request<Bytes>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Recovered<Response<Bytes>>, Failure>> + Send + 'static,
    {
        self.recover = Some(Arc::new(move |request| Box::pin(recover(request))));
        self
    }

    /// [`Park`](OnUnknown::Park) forbids a second run after one that was cut off: the operation ends as `interrupted`, unless
    /// [`recover`](Self::recover) can tell.
    pub const fn on_unknown(mut self, on_unknown: OnUnknown) -> Self {
        self.on_unknown = on_unknown;
        self
    }

    /// Runs a handler up to `attempts` times (1 to 1,000) while the [policy](crate::ResponsePolicy) would not keep its
    /// response. The last response is final. By default the first is.
    pub const fn retries(mut self, attempts: u32, backoff: Backoff) -> Self {
        (self.attempts, self.backoff) = (attempts, backoff);
        self
    }

    /// The longest that a handler may run before it is cut off. Up to 12 h, default 1 h.
    pub const fn max_run(mut self, max_run: Duration) -> Self {
        self.max_run = max_run;
        self
    }

    /// How much may wait; by default a million requests and 1 GiB. Beyond it new requests get 503.
    pub const fn bound(mut self, bound: Bound) -> Self {
        self.bound = bound;
        self
    }

    /// How much the worker does at once; by default 64 handlers.
    pub const fn limits(mut self, limits: Limits) -> Self {
        self.worker.limits = limits;
        self
    }

    /// How long handlers may go on when the worker is told to stop. Up to 1 h, default 20 s.
    pub const fn drain(mut self, drain: Duration) -> Self {
        self.worker.drain = drain;
        self
    }

    /// Whether anything depends on what became of a run that was cut off.
    pub(super) fn recovers(&self) -> bool {
        self.recover.is_some() || self.on_unknown == OnUnknown::Park
    }

    fn check(&self) -> Result<(), InvalidSetting> {
        InvalidSetting::unless_within("retry_after", &self.retry_after, Duration::from_secs(1)..=HOUR)?;
        InvalidSetting::unless_within("retries", &self.attempts, 1..=1000)?;
        match self.headers.iter().find(|name| CREDENTIALS.contains(name)) {
            Some(name) => Err(InvalidSetting::new(
                "header",
                format!("can't be `{name}`: credentials are not stored; use `caller`"),
            )),
            None => Ok(()),
        }
    }
}

impl IdempotencyLayerBuilder {
    /// Routes that store each request before anything else, and can then answer by 202. A worker runs their handlers, in this
    /// process or another, also after a restart.
    ///
    /// `routes` puts the layer that it is given around the handlers. With axum: `|layer| router.route_layer(layer)`. The worker
    /// calls what that returns with the stored request, which has no credentials: so add authentication afterwards.
    ///
    /// Every response is final and kept. What the handler wrote and sent is stored with it only if the
    /// [policy](Self::responses) would keep it.
    ///
    /// # Errors
    /// As for [`build`](Self::build). Also when the store has no queue, or the retention is below 24 h.
    pub fn build_accepting<S, R>(
        self,
        mut accept: Accept,
        routes: impl FnOnce(IdempotencyLayer) -> S,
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
                "must be at least 24 h where clients come back for a result",
            ));
        }
        if config.on_store_error == crate::OnStoreError::Run {
            return Err(InvalidSetting::new(
                "on_store_error",
                "can't be `Run` where requests are stored first",
            ));
        }
        InvalidSetting::unless_within("max_request_body", &config.max_request, 0..=super::MAX_BODY)?;
        accept.headers.push(config.header.clone());

        let (store, clock) = (Arc::clone(&config.store), Arc::clone(&config.clock));
        let jobs = Jobs::builder(Arc::clone(&store), &accept.name).prefix(&config.prefix);
        let jobs = jobs.bound(accept.bound).clock(clock).without_origin_tracking().build()?;
        let attempts =
            (accept.attempts + if accept.recover.is_some() { RECOVER_ATTEMPTS } else { 0 }).min(1000);
        let policy = config.policy(route.max_response).max_failures(attempts).backoff(accept.backoff);
        let policy = policy.max_run(accept.max_run).on_unknown(accept.on_unknown).build()?;
        // What waits for its turn behind long handlers does not stand still.
        let worker = jobs
            .worker()
            .policy(policy)
            .worker(WorkerConfig { stalled_after: Duration::MAX, ..accept.worker });
        let mut worker =
            config.outbox.clone().into_iter().fold(worker, |worker, outbox| worker.outbox(outbox));

        let (addresses, recovers) =
            (Addresses::new(&accept.base, config, jobs.name())?, accept.recover.is_some());
        let acceptor =
            Arc::new(Acceptor { settings: accept, jobs, addresses, worker_ended: OnceLock::new() });
        route.acceptor = Some(Arc::clone(&acceptor));
        let route = Arc::new(route);
        if recovers {
            let (route, acceptor) = (Arc::clone(&route), Arc::clone(&acceptor));
            worker =
                worker.recover(move |context| recover(Arc::clone(&route), Arc::clone(&acceptor), context));
        }
        let layer = IdempotencyLayer(Arc::clone(&route));
        let routes = routes(layer.clone());
        let worker = worker
            .build_run(store, Runner::new(Arc::clone(&route), Arc::clone(&acceptor), routes.clone()))?;
        acceptor.worker_ended.get_or_init(|| worker.ended());
        Ok(Accepting { routes, layer, operations: Operations::new(route, acceptor), worker })
    }
}
