//! The builder of `WebhookDestination`, and the validation of its settings.

use std::fmt;
use std::sync::{Arc, Mutex};

use einmal::relay::DeliveryPolicy;
use einmal::{Clock, InvalidSetting, SystemClock, Tls};

use super::limiter::Limiters;
use super::{AddressGuard, Endpoint, Endpoints, Target, WebhookDestination};
use crate::outbound::proxy::Proxy;
use crate::outbound::{Client, Route};

/// The default maximum of concurrent requests to one customer endpoint. It equals that for a single URL.
const PER_ENDPOINT: usize = WebhookDestination::POLICY.at_once;

impl WebhookDestination {
    /// Returns a builder for a destination that sends every message to one endpoint that you configure. The endpoint
    /// may have a private address.
    pub fn to(endpoint: Endpoint) -> WebhookDestinationBuilder {
        WebhookDestinationBuilder::new(TargetConfig::One(Box::new(endpoint)))
    }

    /// Returns a builder for a destination that sends each message to the endpoint named by its
    /// [address](einmal::outbox::Message::address).
    ///
    /// Use this for URLs that customers enter. It connects only to addresses that the [`AddressGuard`] allows, and a
    /// dead or slow endpoint does not delay the others.
    ///
    /// A customer's endpoint never pauses the destination, and a message that waits for its endpoint occupies no slot.
    ///
    /// - Each endpoint gets the concurrency that it can take. It starts with one request and doubles with each round
    ///   trip, up to 64 (`per_endpoint`). The limit falls when its responses slow down, and halves after a timeout,
    ///   429, 502, 503 or 504.
    /// - An unavailable endpoint is probed with one due message at a time, at most two seconds apart unless it sends
    ///   `Retry-After`. A message that has failed is due only after its backoff, and holds its ordering key until
    ///   then. After the first success, the backlog follows.
    /// - An eighth of the slots is reserved for endpoints that have no request in flight and are not known to be slow.
    ///   Slow means more than a second.
    ///
    /// Customer endpoints share 256 slots (`WebhookDestination::ENDPOINTS_POLICY`) and 32 MiB of message bodies. If
    /// large messages fill those, the relay uses up to 16 MiB more, so that messages of up to 32 KiB still start. An
    /// endpoint is known to be slow only after its first request, so set `at_once` above the number of endpoints that
    /// may hang simultaneously. Allow two file descriptors per slot, because idle connections are reused.
    ///
    /// A large backlog waits in the store. If the relay restarts, that backlog returns at about 200 messages a second.
    /// If you wrap the destination in your own, forward `policy` and `max_per_address`.
    pub fn to_endpoints(endpoints: impl Endpoints) -> WebhookDestinationBuilder {
        WebhookDestinationBuilder::new(TargetConfig::Many(Arc::new(endpoints))).policy(Self::ENDPOINTS_POLICY)
    }
}

enum TargetConfig {
    One(Box<Endpoint>),
    Many(Arc<dyn Endpoints>),
}

/// Builds a [`WebhookDestination`].
#[must_use]
pub struct WebhookDestinationBuilder {
    target: TargetConfig,
    policy: DeliveryPolicy,
    guard: Option<AddressGuard>,
    per_endpoint: Option<usize>,
    proxy: Option<String>,
    tls: Tls,
    clock: Arc<dyn Clock>,
}

impl WebhookDestinationBuilder {
    fn new(target: TargetConfig) -> Self {
        let policy = WebhookDestination::POLICY;
        let clock = Arc::new(SystemClock);
        Self { target, policy, guard: None, per_endpoint: None, proxy: None, tls: Tls::default(), clock }
    }

    /// Sets the delivery policy. The default is [`WebhookDestination::POLICY`], or
    /// [`WebhookDestination::ENDPOINTS_POLICY`] for customer endpoints. A request times out slightly before
    /// the policy's time limit. The margin is a fifth of that limit, but at most 1 s.
    pub const fn policy(mut self, policy: DeliveryPolicy) -> Self {
        self.policy = policy;
        self
    }

    /// Sets which addresses may be connected to. The default is public addresses over HTTPS for customer
    /// endpoints, and any address for a single URL.
    pub fn guard(mut self, guard: AddressGuard) -> Self {
        self.guard = Some(guard);
        self
    }

    /// Sets the maximum number of concurrent requests to one customer endpoint. It must be less than the delivery
    /// policy's concurrency (`at_once`), and defaults to 64 if that allows it.
    ///
    /// An endpoint starts with one request, and ramps up to this maximum while it keeps up. Each relay tracks
    /// concurrency, `Retry-After` and 410 responses separately, for at most 20,000 idle endpoints.
    pub const fn per_endpoint(mut self, requests: usize) -> Self {
        self.per_endpoint = Some(requests);
        self
    }

    /// Sets the trusted roots and the client certificate for `https` endpoints. By default the system's roots are
    /// trusted.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = tls;
        self
    }

    /// Sends all requests through the HTTP proxy at `url`, such as `http://user:password@proxy:3128`. By default no
    /// proxy is used, even if `HTTPS_PROXY` is set.
    ///
    /// The proxy must allow `CONNECT` to the endpoint's port, also for an `http://` endpoint. For customer endpoints,
    /// or with a [guard](Self::guard), this process resolves the host and gives the proxy the checked IP address.
    pub fn proxy(mut self, url: impl Into<String>) -> Self {
        self.proxy = Some(url.into());
        self
    }

    /// Sets the clock, for tests.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// Builds the destination without connecting.
    ///
    /// # Errors
    /// Returns the first setting that is out of range or has no effect.
    pub fn build(self) -> Result<WebhookDestination, InvalidSetting> {
        let Self { target, policy, guard, per_endpoint, proxy, tls, clock } = self;
        policy.check()?;
        let is_unguarded = guard.is_none() && matches!(target, TargetConfig::One(_));
        let proxy = proxy.map(|url| Proxy::new(&url, is_unguarded)).transpose()?;
        let (to, guard, is_plain_http) = match target {
            TargetConfig::One(_) if per_endpoint.is_some() => {
                let problem = "has no effect with a single URL; set the policy's `at_once`";
                return Err(InvalidSetting::new("per_endpoint", problem));
            }
            TargetConfig::One(endpoint) => {
                let guard = guard.unwrap_or_else(AddressGuard::allow_all);
                let is_plain_http = !endpoint.url.is_https;
                guard.check_without_dns(&endpoint.url)?;
                (Target::One { endpoint: *endpoint, gone_at: Mutex::default() }, guard, is_plain_http)
            }
            TargetConfig::Many(endpoints) => {
                let permits = per_endpoint.unwrap_or(policy.at_once.div_ceil(8));
                InvalidSetting::unless_within("at_once", &policy.at_once, 2..=10_000)?;
                InvalidSetting::unless_within("per_endpoint", &permits, 1..=policy.at_once - 1)?;
                let limiters = Limiters::new(permits, &policy, Arc::clone(&clock));
                let per_endpoint = per_endpoint.unwrap_or(PER_ENDPOINT.min(policy.at_once - 1));
                (Target::Many { endpoints, limiters, per_endpoint }, guard.unwrap_or_default(), false)
            }
        };
        let client =
            Client::new(Route { guard, proxy, tls: &tls, is_plain_http }, &policy, Arc::clone(&clock))?;
        Ok(WebhookDestination { to, client, policy, clock })
    }
}

impl fmt::Debug for WebhookDestinationBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("WebhookDestinationBuilder");
        debug.field("policy", &self.policy).field("guard", &self.guard).finish_non_exhaustive()
    }
}
