//! What a destination is told, checked when it is built.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use einmal::relay::DeliveryPolicy;
use einmal::{Clock, InvalidSetting, SystemClock, Tls};

use super::limiter::Limiters;
use super::transport::{self, Transport};
use super::{AddressGuard, Endpoint, Endpoints, Target, WebhookDestination};

impl WebhookDestination {
    /// Every message goes to one endpoint of your own choice. Its address may be private.
    pub fn to(endpoint: Endpoint) -> WebhookDestinationBuilder {
        WebhookDestinationBuilder::new(TargetConfig::One(Box::new(endpoint)))
    }

    /// Each message goes to the endpoint that its [address](einmal::outbox::Message::address) names. For URLs that others
    /// type: only what the [`AddressGuard`] allows is connected to, and one endpoint that is dead or slow holds up no other.
    pub fn to_endpoints(endpoints: impl Endpoints) -> WebhookDestinationBuilder {
        WebhookDestinationBuilder::new(TargetConfig::Many(Arc::new(endpoints)))
    }
}

enum TargetConfig {
    One(Box<Endpoint>),
    Many(Arc<dyn Endpoints>),
}

/// Settings of a [`WebhookDestination`].
#[must_use]
pub struct WebhookDestinationBuilder {
    target: TargetConfig,
    policy: DeliveryPolicy,
    guard: Option<AddressGuard>,
    per_endpoint: Option<usize>,
    tls: Tls,
    clock: Arc<dyn Clock>,
}

impl WebhookDestinationBuilder {
    fn new(target: TargetConfig) -> Self {
        let (policy, clock) = (WebhookDestination::POLICY, Arc::new(SystemClock));
        Self { target, policy, guard: None, per_endpoint: None, tls: Tls::default(), clock }
    }

    /// Times and limits, by default [`WebhookDestination::POLICY`]. An endpoint has a little less than the time limit: by
    /// a fifth, and by 1 s at most.
    pub const fn policy(mut self, policy: DeliveryPolicy) -> Self {
        self.policy = policy;
        self
    }

    /// What may be connected to. By default public addresses for customers' endpoints, and any for a URL of your own.
    pub fn guard(mut self, guard: AddressGuard) -> Self {
        self.guard = Some(guard);
        self
    }

    /// The most requests that one customer's endpoint gets at once, below the policy's `at_once`. By default an eighth of that.
    pub const fn per_endpoint(mut self, requests: usize) -> Self {
        self.per_endpoint = Some(requests);
        self
    }

    /// Who vouches for an endpoint under `https`, by default the system's roots; and the certificate that it is shown.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = tls;
        self
    }

    /// Where time comes from.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// The destination. Nothing is connected to yet.
    ///
    /// # Errors
    /// Names the first setting that is out of its bounds, or of no use.
    pub fn build(self) -> Result<WebhookDestination, InvalidSetting> {
        let Self { target, policy, guard, per_endpoint, tls, clock } = self;
        policy.check()?;
        let (to, guard, is_plain) = match target {
            TargetConfig::One(_) if per_endpoint.is_some() => {
                let problem = "is of no use with one URL: set the policy's `at_once`";
                return Err(InvalidSetting::new("per_endpoint", problem));
            }
            TargetConfig::One(endpoint) => {
                let (guard, is_plain) = (guard.unwrap_or_else(AddressGuard::open), !endpoint.url.is_https);
                guard.check_without_dns(&endpoint.url)?;
                (Target::One { endpoint: *endpoint, is_gone: AtomicBool::new(false) }, guard, is_plain)
            }
            TargetConfig::Many(endpoints) => {
                let permits = per_endpoint.unwrap_or(policy.at_once.div_ceil(8));
                InvalidSetting::unless_within("at_once", &policy.at_once, 2..=10_000)?;
                InvalidSetting::unless_within("per_endpoint", &permits, 1..=policy.at_once - 1)?;
                let limiters = Limiters::new(permits, &policy, Arc::clone(&clock));
                (Target::Many { endpoints, limiters }, guard.unwrap_or_default(), false)
            }
        };
        tls.check(is_plain.then_some("the URL begins with `http://`"))?;
        let tls = (!is_plain).then(|| transport::connector(&tls)).transpose()?;
        let transport = Transport::new(guard, tls, policy.at_once, Arc::clone(&clock));
        Ok(WebhookDestination { to, transport, policy, clock })
    }
}

impl fmt::Debug for WebhookDestinationBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("WebhookDestinationBuilder");
        debug.field("policy", &self.policy).field("guard", &self.guard).finish_non_exhaustive()
    }
}
