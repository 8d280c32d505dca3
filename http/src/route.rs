//! `Route`, the state that all requests of one layer share, and the validation of the layer's settings.

use std::sync::Arc;

use einmal::__private::log_early;
use einmal::__private::{Endpoint, monitor_routes};
use einmal::{DedupStore, Idempotent, InvalidSetting, MAX_LEN, Policy, PolicyBuilder, Scope, Settings};
use http::{HeaderName, Method};
use tokio::sync::Semaphore;

use crate::accept::Acceptor;
use crate::config::{Config, ScopeRule};
use crate::options::OnStoreError;
use crate::replay::FORBIDDEN_REPLAY_HEADERS;

/// The default maximum size of a stored response, unless the store's value limit is lower.
const MAX_RESPONSE: usize = 256 * 1024;

/// The maximum number of claims in flight to the store. Further requests wait. A healthy store has only a few in
/// flight.
const MAX_CLAIMS_IN_FLIGHT: usize = 1024;

/// A layer's validated settings, and the state shared by its requests.
pub(crate) struct Route {
    pub(crate) config: Config,
    pub(crate) acceptor: Option<Arc<Acceptor>>,
    pub(crate) idempotent: Idempotent<Arc<dyn DedupStore>>,
    /// Tracks failing handlers, and reports them to operators.
    pub(crate) endpoint: Arc<Endpoint>,
    /// The scope of all callers of an unscoped layer. It is the bare prefix, so it cannot collide with a caller's
    /// scope.
    pub(crate) shared_scope: Scope,
    /// The key prefix, which metrics use as their `scope` label.
    pub(crate) label: Arc<str>,
    pub(crate) replay_headers: Arc<[HeaderName]>,
    pub(crate) max_response: usize,
    /// Permits for claims in flight to the store.
    pub(crate) claim_permits: Semaphore,
    /// Permits for running handlers (`max_running`).
    pub(crate) handler_permits: Semaphore,
    /// Permits for requests that wait for a result (`max_waiting`).
    pub(crate) waiter_permits: Semaphore,
}

impl Route {
    pub(crate) fn new(config: Config) -> Result<Self, InvalidSetting> {
        let prefix =
            Scope::new(&config.prefix).ok().filter(|_| Scope::with_prefix(&config.prefix, "x").is_ok());
        // Without a terminator, prefix `v1` with scope `12` would collide with prefix `v11` with scope `2`.
        let ends_with_colon = config.prefix.find(':') == config.prefix.len().checked_sub(1);
        let Some(prefix) = prefix.filter(|_| ends_with_colon) else {
            return Err(InvalidSetting::new(
                "key_prefix",
                "must have 1 to 32 bytes, end with `:`, and contain no other colon or control character",
            ));
        };
        InvalidSetting::unless_within("max_key_length", &config.max_key, 1..=MAX_LEN)?;
        InvalidSetting::unless_within("max_scope_length", &config.max_scope, 1..=MAX_LEN)?;
        InvalidSetting::unless_within("max_running", &config.max_running, 1..=Semaphore::MAX_PERMITS)?;
        InvalidSetting::unless_within("max_waiting", &config.max_waiting, 0..=Semaphore::MAX_PERMITS)?;
        if matches!(config.scope, ScopeRule::Unset) {
            let problem = "must be set, so that callers cannot read each other's responses; use `unscoped()` for an API with one caller";
            return Err(InvalidSetting::new("scope", problem));
        }
        if config.scope_calls > 1 {
            let problem = "would be discarded by a later call of `scope` or `unscoped`: remove one call. Removing the \
                earlier one keeps the stored keys";
            return Err(InvalidSetting::new("scope", problem));
        }
        if config.inboxes.is_some() && config.on_store_error == OnStoreError::Run {
            let problem = "cannot be `Run` with `builder_in_tx`, because handlers write to the same store";
            return Err(InvalidSetting::new("on_store_error", problem));
        }
        if config.on_error_response.is_some() && config.inboxes.is_none() && config.outbox.is_none() {
            log_early!(WARN; "`on_error_response` has no effect without `builder_in_tx` or `outbox`");
        }
        if let Some(safe) =
            config.methods.iter().find(|method| method.is_safe() || *method == Method::CONNECT)
        {
            return Err(InvalidSetting::new(
                "methods",
                format!("cannot include {safe}, which has no side effects"),
            ));
        }
        if let Some(forbidden) =
            config.replay_headers.iter().find(|name| FORBIDDEN_REPLAY_HEADERS.contains(name))
        {
            return Err(InvalidSetting::new(
                "replay_header",
                format!("cannot be `{forbidden}`, which is valid for one response only"),
            ));
        }
        let store_max = config.store.capabilities().max_value;
        let max_response = config.max_response.unwrap_or_else(|| {
            if store_max < MAX_RESPONSE {
                log_early!(
                    WARN;
                    "responses longer than {store_max} bytes are not stored, so their duplicates get 410. Raise the store's \
                     max_value to {MAX_RESPONSE}, or set max_response_body if that is enough"
                );
            }
            store_max.min(MAX_RESPONSE)
        });
        if max_response > store_max {
            let problem = format!("is {max_response} bytes, but the store accepts at most {store_max}");
            return Err(InvalidSetting::new("max_response_body", problem));
        }
        let settings = Settings::new(prefix.clone())
            .policy(config.policy(max_response).build()?)
            .clock(Arc::clone(&config.clock))
            .mode(config.mode.clone());
        let settings = config.outbox.clone().into_iter().fold(settings, Settings::outbox);
        let idempotent = Idempotent::without_handler(Arc::clone(&config.store), settings)?;
        Ok(Self {
            acceptor: None,
            endpoint: monitor_routes(&idempotent, None),
            idempotent,
            replay_headers: config.replay_headers.clone().into(),
            max_response,
            label: prefix.to_string().into(),
            claim_permits: Semaphore::new(MAX_CLAIMS_IN_FLIGHT),
            handler_permits: Semaphore::new(config.max_running),
            waiter_permits: Semaphore::new(config.max_waiting),
            shared_scope: prefix,
            config,
        })
    }
}

impl Config {
    /// Returns the core crate's `Policy` settings for this layer: lease, retention and maximum result size.
    pub(crate) fn policy(&self, max_response: usize) -> PolicyBuilder {
        let policy =
            Policy::builder().lease(self.lease).retention(self.retention).key_lifetime(self.key_lifetime);
        policy.max_result(max_response).only_process(self.only_process)
    }
}
