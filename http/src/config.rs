//! The settings of the idempotency layer, and their builder. `Route::new` validates them.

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
use crate::writes::Writes;

/// Clients retry these methods, and a late retry would undo a newer change.
static OPTIONAL_METHODS: [Method; 2] = [Method::PUT, Method::DELETE];

type ScopeResolver = dyn Fn(&request::Parts) -> BoxFuture<'static, Result<String, NoScope>> + Send + Sync;

/// How the scope of a request is determined.
#[derive(Clone)]
pub(crate) enum ScopeRule {
    Unset,
    Unscoped,
    Resolver(Arc<ScopeResolver>),
}

/// The layer's settings. The builder's methods document the fields.
#[derive(Clone)]
pub(crate) struct Config {
    pub(crate) store: Arc<dyn DedupStore>,
    pub(crate) inboxes: Option<Arc<dyn InboxFactory>>,
    pub(crate) outbox: Option<Outbox>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) tasks: Tasks,
    pub(crate) retention: Duration,
    pub(crate) lease: Duration,
    pub(crate) key_lifetime: Duration,
    pub(crate) only_process: bool,
    pub(crate) header: HeaderName,
    pub(crate) strict: bool,
    pub(crate) prefix: String,
    pub(crate) max_key: usize,
    pub(crate) max_scope: usize,
    pub(crate) missing: MissingKey,
    pub(crate) mode: ModeSwitch,
    pub(crate) scope: ScopeRule,
    /// The calls on this builder that chose the scope, from the first call of `scope` on. Only the last has an effect.
    pub(crate) scope_calls: usize,
    /// Whether the scope function also guards the requests that are not deduplicated.
    pub(crate) authenticates: bool,
    pub(crate) methods: Vec<Method>,
    /// The methods that need no key, but are deduplicated if they have one.
    pub(crate) optional_methods: &'static [Method],
    pub(crate) fingerprint: Fingerprints,
    pub(crate) in_flight: InFlight,
    pub(crate) responses: ResponsePolicy,
    pub(crate) on_error_response: Option<Writes>,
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

/// Builds an [`IdempotencyLayer`]. The settings are validated by [`build`](IdempotencyLayerBuilder::build).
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
        // The scope of a built layer has had its effect, so the new builder may replace it.
        Self(Config { scope_calls: 0, ..config })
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
            retention: einmal::Policy::default().rules().retention,
            lease: einmal::Policy::default().rules().lease,
            key_lifetime: einmal::Policy::default().key_lifetime(),
            only_process: false,
            header: HeaderName::from_static("idempotency-key"),
            strict: false,
            prefix: "http:".to_owned(),
            max_key: MAX_LEN,
            max_scope: MAX_LEN,
            missing: MissingKey::default(),
            mode: ModeSwitch::default(),
            scope: ScopeRule::Unset,
            scope_calls: 0,
            authenticates: false,
            methods: vec![Method::POST, Method::PATCH],
            optional_methods: &OPTIONAL_METHODS,
            fingerprint: Fingerprints::default(),
            in_flight: InFlight::default(),
            responses: ResponsePolicy::default(),
            on_error_response: None,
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

    /// Sets the function that returns the owner of a request's key, such as a tenant, account or user. Required,
    /// unless you call [`unscoped`](IdempotencyLayerBuilder::unscoped).
    ///
    /// The same key in two scopes identifies two operations, and a scope never gets the response of another scope.
    ///
    /// The function gets the request without its body. It copies what it needs and returns a future, which may call
    /// other services. The scope appears in logs and must be the same on every attempt, so do not use a secret or a
    /// rotating token. It must be 1 to 255 bytes of UTF-8 without control characters; otherwise the request gets 400.
    ///
    /// In an `Api` of `einmal-app`, the function guards every request except OPTIONS. A layer that you apply yourself
    /// may cover public routes, so it calls the function only for the requests that it deduplicates.
    ///
    /// [`build`](Self::build) fails if a later call of `scope` or `unscoped` would discard the function. To give other
    /// routes another scope, start from [`IdempotencyLayer::to_builder`].
    pub fn scope<F, Fut>(mut self, scope: F) -> Self
    where
        F: Fn(&request::Parts) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<String, NoScope>> + Send + 'static,
    {
        self.0.scope = ScopeRule::Resolver(Arc::new(move |request| Box::pin(scope(request))));
        self.0.scope_calls += 1;
        self
    }

    /// Puts all callers into one scope. Use this only for an API with a single caller. Otherwise **anyone who guesses
    /// a key and its request gets another caller's response**.
    pub fn unscoped(mut self) -> Self {
        self.0.scope = ScopeRule::Unscoped;
        self.0.scope_calls += usize::from(self.0.scope_calls > 0);
        self
    }

    /// Sets how long a response is replayed to duplicates. After that, a duplicate runs the handler again. At least
    /// the lease and at most 10 years, default 8 days.
    ///
    /// The layer purges expired keys itself.
    pub const fn retention(mut self, retention: Duration) -> Self {
        self.0.retention = retention;
        self
    }

    /// Sets how long a key stays claimed after its process dies. The lease is renewed while the handler runs. 1 s to
    /// 12 h, default 30 s.
    pub const fn lease(mut self, lease: Duration) -> Self {
        self.0.lease = lease;
        self
    }

    /// Sets how long the providers that steps call remember an idempotency key. The default is 23 hours. If a
    /// [step](einmal::Steps::run) has been in doubt for longer, its request gets 500 until an operator resolves it.
    pub const fn key_lifetime(mut self, key_lifetime: Duration) -> Self {
        self.0.key_lifetime = key_lifetime;
        self
    }

    /// Declares that no other process uses this shared store. A handler is then not cancelled if its lease expires
    /// during a store outage. The default is `false`. Stores that only one process can open always behave this way.
    pub const fn only_process(mut self, only_process: bool) -> Self {
        self.0.only_process = only_process;
        self
    }

    /// Sets the name of the key header. The default is `idempotency-key`.
    pub fn header_name(mut self, name: HeaderName) -> Self {
        self.0.header = name;
        self
    }

    /// Accepts only keys that are Structured Field strings, such as `"8e03978e"`. By default the unquoted `8e03978e`
    /// is accepted as the same key.
    ///
    /// A key that contains a comma or a double quote must always be quoted.
    pub const fn strict_header(mut self, strict: bool) -> Self {
        self.0.strict = strict;
        self
    }

    /// Sets the prefix of every scope in the store, so that several layers can share a store. 1 to 32 bytes ending in
    /// a colon, default `http:`.
    pub fn key_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.0.prefix = prefix.into();
        self
    }

    /// Sets the maximum key length in bytes. A longer key gets 400. 1 to 255, default 255.
    pub const fn max_key_length(mut self, bytes: usize) -> Self {
        self.0.max_key = bytes;
        self
    }

    /// Sets the maximum scope length in bytes. A longer scope gets 400. 1 to 255, default 255.
    pub const fn max_scope_length(mut self, bytes: usize) -> Self {
        self.0.max_scope = bytes;
        self
    }

    /// Sets how to handle a request without a key.
    pub const fn missing_header(mut self, missing: MissingKey) -> Self {
        self.0.missing = missing;
        self
    }

    /// Sets the enforcement mode: a fixed [`Mode`](einmal::Mode), or a [`ModeSwitch`] that can be changed at run
    /// time. In `Observe`, every request reaches its handler, and the layer counts what `Enforce` would have done.
    pub fn mode(mut self, mode: impl Into<ModeSwitch>) -> Self {
        self.0.mode = mode.into();
        self
    }

    /// Sets the methods that require a key. Requests with other methods pass through unchanged.
    ///
    /// By default, POST and PATCH require a key. PUT and DELETE are then deduplicated if they have one, unless the
    /// route is long-running or the body exceeds [`max_request_body`](Self::max_request_body).
    pub fn methods(mut self, methods: impl IntoIterator<Item = Method>) -> Self {
        self.0.methods = methods.into_iter().collect();
        self.0.optional_methods = &[];
        self
    }

    /// Sets which parts of a request must match for it to be a duplicate. A known key with a mismatch gets 422.
    pub const fn fingerprint(mut self, fingerprint: Fingerprints) -> Self {
        self.0.fingerprint = fingerprint;
        self
    }

    /// Sets how to handle a duplicate that arrives while the first request is still running.
    pub const fn in_flight(mut self, in_flight: InFlight) -> Self {
        self.0.in_flight = in_flight;
        self
    }

    /// Sets how many duplicates may wait for their first request, default 1,024. Further duplicates get 409
    /// immediately.
    pub const fn max_waiting(mut self, requests: usize) -> Self {
        self.0.max_waiting = requests;
        self
    }

    /// Sets which responses are stored.
    pub fn responses(mut self, policy: ResponsePolicy) -> Self {
        self.0.responses = policy;
        self
    }

    /// Adds a response header to those that are stored and replayed.
    ///
    /// By default these are the headers that describe the content: `cache-control`, `content-disposition`,
    /// `content-encoding`, `content-language`, `content-location`, `content-type`, `etag`, `expires`,
    /// `last-modified`, `link`, `location` and `vary`. `build` rejects credentials, `date` and hop-by-hop headers.
    pub fn replay_header(mut self, name: HeaderName) -> Self {
        self.0.replay_headers.push(name);
        self
    }

    /// Sets the maximum size of a request body in bytes, default 1 MiB. A larger request gets 413 before anything
    /// runs, if its [method](Self::methods) requires a key. Each request body is fully buffered in memory.
    pub const fn max_request_body(mut self, bytes: usize) -> Self {
        self.0.max_request = bytes;
        self
    }

    /// Sets the maximum size of a stored response in bytes, including its stored headers. The default is 256 KiB or
    /// the store's value limit, whichever is smaller. `build` rejects a size above the store's limit.
    ///
    /// A larger response still reaches the client in full. A duplicate does not run again, and gets 410 with the code
    /// `response-not-kept`. The same applies to event streams, which have no end, and to responses with trailers.
    ///
    /// The store's `max_value` is 256 KiB by default, and can be raised to 1 MiB.
    pub const fn max_response_body(mut self, bytes: usize) -> Self {
        self.0.max_response = Some(bytes);
        self
    }

    /// Sets how long the layer waits for the end of a response body after its headers, default 30 s.
    ///
    /// A slower body is streamed to the client and not stored, like one that is too large. Without this limit, an
    /// endless body would keep its key claimed forever.
    pub const fn max_response_time(mut self, time: Duration) -> Self {
        self.0.response_time = time;
        self
    }

    /// Sets where handlers run, which determines what happens to them when the client disconnects.
    pub const fn execution(mut self, execution: Execution) -> Self {
        self.0.execution = execution;
        self
    }

    /// Sets the maximum number of concurrent handlers, default 1,024. At the limit, new requests get 503, but stored
    /// responses are still replayed.
    pub const fn max_running(mut self, handlers: usize) -> Self {
        self.0.max_running = handlers;
        self
    }

    /// Sets how to handle a request when the store fails.
    pub const fn on_store_error(mut self, on_store_error: OnStoreError) -> Self {
        self.0.on_store_error = on_store_error;
        self
    }

    /// Sets the base URI for the `type` of the layer's problem responses, such as `https://example.com/problems/`.
    /// The problem's code is appended. By default problems have no `type`.
    pub fn problem_type_base(mut self, base: impl Into<String>) -> Self {
        self.0.type_base = Some(base.into());
        self
    }

    /// Sets the clock, for tests.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.0.clock = clock;
        self
    }

    /// For `einmal-app`: adds the outbox of a service to the layer's own.
    #[doc(hidden)]
    pub fn add_outbox(mut self, outbox: Option<&Outbox>) -> Self {
        self.0.outbox = Outbox::merged(self.0.outbox.take(), outbox);
        self
    }

    /// For `einmal-app`: lets the scope function guard every request except OPTIONS.
    #[doc(hidden)]
    pub const fn authenticating(mut self) -> Self {
        self.0.authenticates = true;
        self
    }

    /// For `einmal-app`: raises the retention to `min`.
    #[doc(hidden)]
    pub fn min_retention(mut self, min: Duration) -> Self {
        self.0.retention = self.0.retention.max(min);
        self
    }

    /// Builds the layer.
    ///
    /// # Errors
    /// Returns the first setting that is missing, out of range, or not supported by the store.
    pub fn build(self) -> Result<IdempotencyLayer, InvalidSetting> {
        Ok(IdempotencyLayer(Arc::new(Route::new(self.0)?)))
    }
}
