//! What the layer is told.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use einmal::outbox::Outbox;
use einmal::{Clock, DedupStore, InvalidSetting, MAX_LEN, ModeSwitch, SystemClock};
use futures_util::future::BoxFuture;
use http::{HeaderName, Method, request};

use crate::fingerprint::Fingerprints;
use crate::inbox::InboxFactory;
use crate::layer::IdempotencyLayer;
use crate::options::{Execution, InFlight, MissingKey, NoScope, OnStoreError};
use crate::replay::DEFAULT_REPLAY_HEADERS;
use crate::response_policy::ResponsePolicy;
use crate::route::Route;
use crate::tasks::Tasks;

type ScopeResolver = dyn Fn(&request::Parts) -> BoxFuture<'static, Result<String, NoScope>> + Send + Sync;

/// Who a request's key belongs to.
#[derive(Clone)]
pub(crate) enum ScopeRule {
    Unset,
    Unscoped,
    Resolver(Arc<ScopeResolver>),
}

#[derive(Clone)]
pub(crate) struct Config {
    pub(crate) store: Arc<dyn DedupStore>,
    pub(crate) inboxes: Option<Arc<dyn InboxFactory>>,
    pub(crate) outbox: Option<Outbox>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) tasks: Tasks,
    pub(crate) retention: Duration,
    pub(crate) lease: Duration,
    pub(crate) only_process: bool,
    pub(crate) header: HeaderName,
    pub(crate) strict: bool,
    pub(crate) prefix: String,
    pub(crate) max_key: usize,
    pub(crate) max_scope: usize,
    pub(crate) missing: MissingKey,
    pub(crate) mode: ModeSwitch,
    pub(crate) scope: ScopeRule,
    pub(crate) methods: Vec<Method>,
    pub(crate) fingerprint: Fingerprints,
    pub(crate) in_flight: InFlight,
    pub(crate) responses: ResponsePolicy,
    pub(crate) replay_headers: Vec<HeaderName>,
    pub(crate) max_request: usize,
    pub(crate) max_response: Option<usize>,
    pub(crate) response_time: Duration,
    pub(crate) execution: Execution,
    pub(crate) max_running: usize,
    pub(crate) max_waiting: usize,
    pub(crate) on_store_error: OnStoreError,
    pub(crate) type_base: Option<String>,
}

/// Settings of an [`IdempotencyLayer`]. Every bound is checked by [`build`](IdempotencyLayerBuilder::build).
#[derive(Clone)]
#[must_use]
pub struct IdempotencyLayerBuilder(pub(crate) Config);

impl fmt::Debug for IdempotencyLayerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("IdempotencyLayerBuilder");
        debug.field("store", &self.0.store).field("prefix", &self.0.prefix).finish_non_exhaustive()
    }
}

impl From<Config> for IdempotencyLayerBuilder {
    fn from(config: Config) -> Self {
        Self(config)
    }
}

impl IdempotencyLayerBuilder {
    pub(crate) fn new(store: Arc<dyn DedupStore>, inboxes: Option<Arc<dyn InboxFactory>>) -> Self {
        Self(Config {
            store,
            inboxes,
            outbox: None,
            clock: Arc::new(SystemClock),
            tasks: Tasks::default(),
            retention: Duration::from_secs(24 * 3600),
            lease: Duration::from_secs(30),
            only_process: false,
            header: HeaderName::from_static("idempotency-key"),
            strict: false,
            prefix: "http:".to_owned(),
            max_key: MAX_LEN,
            max_scope: MAX_LEN,
            missing: MissingKey::default(),
            mode: ModeSwitch::default(),
            scope: ScopeRule::Unset,
            methods: vec![Method::POST, Method::PATCH],
            fingerprint: Fingerprints::default(),
            in_flight: InFlight::default(),
            responses: ResponsePolicy::default(),
            replay_headers: DEFAULT_REPLAY_HEADERS.to_vec(),
            max_request: 1024 * 1024,
            max_response: None,
            response_time: Duration::from_secs(30),
            execution: Execution::default(),
            max_running: 1024,
            max_waiting: 1024,
            on_store_error: OnStoreError::default(),
            type_base: None,
        })
    }

    /// Who a request's key belongs to: a tenant, an account, a user. The same key of two scopes is two operations, and
    /// no scope ever gets the response of another. Required, unless [`unscoped`](IdempotencyLayerBuilder::unscoped).
    ///
    /// The function gets the request without its body, takes what it needs, and may then wait for an answer of others.
    /// The scope shows in logs: no secret belongs there, nor a token that changes between two attempts. 1 to 255 bytes of
    /// UTF-8 without control characters; anything else is a 400.
    pub fn scope<F, Fut>(mut self, scope: F) -> Self
    where
        F: Fn(&request::Parts) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<String, NoScope>> + Send + 'static,
    {
        self.0.scope = ScopeRule::Resolver(Arc::new(move |request| Box::pin(scope(request))));
        self
    }

    /// All callers share one scope. For an API with one caller only: with more, **whoever guesses a key and its request
    /// gets another's response**.
    pub fn unscoped(mut self) -> Self {
        self.0.scope = ScopeRule::Unscoped;
        self
    }

    /// How long a response answers repeats. From the lease to 10 years, default 24 h. After it a repeat runs again.
    pub const fn retention(mut self, retention: Duration) -> Self {
        self.0.retention = retention;
        self
    }

    /// How long a key stays claimed when its process dies; renewed while the handler runs. 1 s to 12 h, default 30 s.
    pub const fn lease(mut self, lease: Duration) -> Self {
        self.0.lease = lease;
        self
    }

    /// Says that no other process uses the store, though many could: a handler whose lease ends while the store is away is
    /// then not cancelled. Default `false`. With a store that only one process can open it is always so.
    pub const fn only_process(mut self, only_process: bool) -> Self {
        self.0.only_process = only_process;
        self
    }

    /// The header that holds the key. Default `idempotency-key`.
    pub fn header_name(mut self, name: HeaderName) -> Self {
        self.0.header = name;
        self
    }

    /// Takes only Structured Field strings, `"8e03978e"`. By default the bare `8e03978e` is the same key.
    pub const fn strict_header(mut self, strict: bool) -> Self {
        self.0.strict = strict;
        self
    }

    /// What every scope in the store begins with, so that several layers can share a store. 1 to 32 bytes with
    /// a colon at the end, default `http:`.
    pub fn key_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.0.prefix = prefix.into();
        self
    }

    /// The longest key, in bytes. 1 to 255, default 255. A longer one is a 400.
    pub const fn max_key_length(mut self, bytes: usize) -> Self {
        self.0.max_key = bytes;
        self
    }

    /// The longest scope, in bytes. 1 to 255, default 255. A longer one is a 400.
    pub const fn max_scope_length(mut self, bytes: usize) -> Self {
        self.0.max_scope = bytes;
        self
    }

    /// What becomes of a request without a key.
    pub const fn missing_header(mut self, missing: MissingKey) -> Self {
        self.0.missing = missing;
        self
    }

    /// How far the layer obeys its store: a [`Mode`](einmal::Mode), or a [`ModeSwitch`] that can be set while requests
    /// come in. In `Observe` every request reaches its handler, and counted is what `Enforce` would have done.
    pub fn mode(mut self, mode: impl Into<ModeSwitch>) -> Self {
        self.0.mode = mode.into();
        self
    }

    /// The methods that need a key. Default POST and PATCH; PUT and DELETE can be added. Others pass untouched.
    pub fn methods(mut self, methods: impl IntoIterator<Item = Method>) -> Self {
        self.0.methods = methods.into_iter().collect();
        self
    }

    /// What must be equal in a true repeat; else it is a 422.
    pub const fn fingerprint(mut self, fingerprint: Fingerprints) -> Self {
        self.0.fingerprint = fingerprint;
        self
    }

    /// What becomes of a request whose first copy is still being worked on.
    pub const fn in_flight(mut self, in_flight: InFlight) -> Self {
        self.0.in_flight = in_flight;
        self
    }

    /// The most requests that wait for their first copy, default 1,024. Beyond it they get 409 at once.
    pub const fn max_waiting(mut self, requests: usize) -> Self {
        self.0.max_waiting = requests;
        self
    }

    /// Which responses are kept.
    pub fn responses(mut self, policy: ResponsePolicy) -> Self {
        self.0.responses = policy;
        self
    }

    /// Keeps this header of a response too. By default those that belong to the content: `cache-control`,
    /// `content-disposition`, `content-encoding`, `content-language`, `content-location`, `content-type`, `etag`,
    /// `expires`, `last-modified`, `link`, `location` and `vary`. Credentials, `date` and the headers of a connection
    /// are refused at build.
    pub fn replay_header(mut self, name: HeaderName) -> Self {
        self.0.replay_headers.push(name);
        self
    }

    /// The longest request body, in bytes, default 1 MiB. A longer one is a 413, before anything runs. Each request is
    /// held in memory whole.
    pub const fn max_request_body(mut self, bytes: usize) -> Self {
        self.0.max_request = bytes;
        self
    }

    /// The longest response that is kept, in bytes: its body, and the headers that are kept with it. Default 256 KiB, or
    /// what the store takes if that is less; above that it is refused at build.
    ///
    /// A longer response reaches its client whole; a repeat is not run again, and gets 410 with the code
    /// `response-not-kept`. So it is for a stream of events, which has no end, and for one with trailers.
    pub const fn max_response_body(mut self, bytes: usize) -> Self {
        self.0.max_response = Some(bytes);
        self
    }

    /// How long a response may take from its headers to its end, default 30 s. One that takes longer reaches its client
    /// as it comes, and is not kept, as if it were too long: a body that never ends would hold its request's key.
    pub const fn max_response_time(mut self, time: Duration) -> Self {
        self.0.response_time = time;
        self
    }

    /// Where handlers run, which decides what happens to them when their client leaves.
    pub const fn execution(mut self, execution: Execution) -> Self {
        self.0.execution = execution;
        self
    }

    /// The most handlers that run at once, default 1,024. Beyond it new requests get 503; what is stored is answered.
    pub const fn max_running(mut self, handlers: usize) -> Self {
        self.0.max_running = handlers;
        self
    }

    /// What becomes of a request while the store fails.
    pub const fn on_store_error(mut self, on_store_error: OnStoreError) -> Self {
        self.0.on_store_error = on_store_error;
        self
    }

    /// What the `type` of the layer's own answers begins with, such as `https://example.com/problems/`; their code
    /// follows. By default they have no `type`.
    pub fn problem_type_base(mut self, base: impl Into<String>) -> Self {
        self.0.type_base = Some(base.into());
        self
    }

    /// Where time comes from.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.0.clock = clock;
        self
    }

    /// The layer.
    ///
    /// # Errors
    /// Names the first setting that is out of its bounds, that is missing, or that does not fit the store.
    pub fn build(self) -> Result<IdempotencyLayer, InvalidSetting> {
        Ok(IdempotencyLayer(Arc::new(Route::new(self.0)?)))
    }
}
