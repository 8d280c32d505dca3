//! The relay destination that sends webhooks: selects the endpoint, posts the message, and classifies the response.

mod builder;
mod endpoint;
#[cfg(feature = "webhook-fetch")]
mod fetcher;
mod limiter;
mod signature;

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use einmal::__private::format_utc;
use einmal::ErrorChain;
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Undelivered};
use einmal::{Backoff, Clock};

pub use self::builder::WebhookDestinationBuilder;
pub use self::endpoint::{Endpoint, Endpoints, EndpointsError};
#[cfg(feature = "webhook-fetch")]
pub use self::fetcher::HttpsFetcher;
use self::limiter::{EndpointPermit, Gone, Limiters};
pub use crate::outbound::guard::{AddressGuard, RefusedUrl};
use crate::outbound::{Client, PostError, Refusal, with_deadline};

/// The maximum length of an endpoint name in bytes. Names are limited because they are kept in memory.
const MAX_NAME: usize = 255;
/// How often a single URL that responds with 410 is tried. The response may come from a bad deployment.
const GONE_PROBE_INTERVAL: Duration = Duration::from_secs(15 * 60);

/// A [relay](einmal::relay) destination that sends each message as a POST, signed according to [Standard
/// Webhooks](https://www.standardwebhooks.com). The `webhook-id` header is the message ID.
///
/// A single URL is not paused while other messages are still getting through. After three errors in a row that don't
/// pause it, such as 500, the relay's health is degraded until a delivery succeeds.
///
/// The message's headers and content type are forwarded, and CloudEvents attributes become `ce-…` headers. A message is
/// dead-lettered immediately if one of its headers is invalid in HTTP or is reserved, such as `host`, `content-length`
/// or `webhook-id`.
///
/// ```
/// use einmal::{MemoryStore, relay::Relay};
/// use einmal_http::webhook::{Endpoint, WebhookDestination};
///
/// let billing = Endpoint::new("http://billing.internal/hooks", ["whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"])?;
/// let billing = WebhookDestination::to(billing).build()?;
/// let relay = Relay::builder(MemoryStore::default()).destination("billing", billing).build()?;
/// # Ok::<(), einmal::InvalidSetting>(())
/// ```
///
/// | response | [single URL](Self::to) | [customer endpoints](Self::to_endpoints) |
/// |---|---|---|
/// | 2xx | delivered | delivered |
/// | no response, 429, 502, 503, 504 | the destination is paused | the message is postponed; the endpoint's concurrency is halved |
/// | a redirect, 401, 403, 404, 405 | the destination is paused | the attempt fails, and the message is retried |
/// | 410 | dead letter; other messages wait, and one is tried every 15 minutes | dead letter; [`Endpoints::gone`] is called |
/// | any other | the attempt fails, and the message is retried | the attempt fails, and the message is retried |
///
/// `Retry-After` is honored for up to a day, and makes a 403 or 413 count as 429. Response bodies are ignored.
///
/// `Retry-After` may be a number of seconds or a date. At most 16 KiB of a response body is read. Logs and dead
/// letters show only the URL's scheme, host and port, and the response's status. Credentials in the URL replace the
/// message's own `authorization` header.
pub struct WebhookDestination {
    to: Target,
    client: Client,
    policy: DeliveryPolicy,
    clock: Arc<dyn Clock>,
}

/// Where messages go: to one fixed endpoint, or to endpoints that are looked up by name.
enum Target {
    One {
        endpoint: Endpoint,
        /// The time of the last 410, unless the endpoint has accepted a later request.
        gone_at: Mutex<Option<Duration>>,
    },
    Many {
        endpoints: Arc<dyn Endpoints>,
        limiters: Limiters,
        per_endpoint: usize,
    },
}

/// The reason why an endpoint did not confirm a message.
struct DeliveryFailure {
    kind: FailureKind,
    reason: String,
    retry_after: Option<Duration>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FailureKind {
    /// The endpoint is temporarily unavailable.
    Unavailable,
    /// The endpoint refused this message, or the address guard refused the endpoint.
    Refused,
    /// The response suggests a wrong URL or secret.
    Misconfigured,
    /// The endpoint responded with 410 and accepts no more messages.
    Gone,
    /// The message cannot be converted to an HTTP request.
    InvalidMessage,
}

impl DeliveryFailure {
    /// Converts the failure for the relay. `unavailable` builds the error for an unavailable endpoint.
    fn undelivered(self, unavailable: fn(String) -> Undelivered) -> Undelivered {
        let undelivered = match self.kind {
            FailureKind::Unavailable => unavailable(self.reason),
            FailureKind::Refused | FailureKind::Misconfigured => Undelivered::failed(self.reason),
            FailureKind::Gone | FailureKind::InvalidMessage => Undelivered::rejected(self.reason),
        };
        self.retry_after.into_iter().fold(undelivered, Undelivered::retry_after)
    }
}

impl WebhookDestination {
    /// The default delivery policy: a 15 s timeout, 64 concurrent deliveries, and retries for 3 days with a backoff
    /// from 5 s to 6 h. Messages that wait for a retry never fail the relay's readiness check.
    pub const POLICY: DeliveryPolicy = DeliveryPolicy {
        time_limit: Duration::from_secs(15),
        at_once: 64,
        max_attempts: u32::MAX,
        max_age: None,
        __private_default_max_age: einmal::__private::defaults::WEBHOOK_MAX_AGE,
        backoff: Backoff { initial: Duration::from_secs(5), factor: 3.0, max: Duration::from_secs(6 * 3600) },
        stalled_after: None,
        dead_letter_holds_key: true,
    };

    /// The default delivery policy for [customer endpoints](Self::to_endpoints): [`POLICY`](Self::POLICY) with 256
    /// concurrent deliveries, because each slow endpoint occupies a slot before it is known to be slow. Their dead
    /// letters never hold an ordering key.
    pub const ENDPOINTS_POLICY: DeliveryPolicy =
        DeliveryPolicy { at_once: 256, dead_letter_holds_key: false, ..Self::POLICY };

    async fn deliver_to_single(
        &self,
        (endpoint, gone_at): (&Endpoint, &Mutex<Option<Duration>>),
        message: &Outgoing,
        deadline: Duration,
    ) -> Result<(), Undelivered> {
        let gone_at = || gone_at.lock().unwrap_or_else(PoisonError::into_inner);
        let next_probe = |gone_at: Duration| {
            let remaining = (gone_at + GONE_PROBE_INTERVAL).saturating_sub(self.clock.monotonic());
            format_utc(self.clock.wall().after(remaining))
        };
        let still_gone = |gone_at| {
            Undelivered::down(format!(
                "{} responded with 410, and is tried only every 15 minutes, next at {}; repair it, or set another URL",
                endpoint.url,
                next_probe(gone_at)
            ))
        };
        let was_gone_at = *gone_at();
        if let Some(at) = was_gone_at.filter(|at| self.clock.monotonic() < *at + GONE_PROBE_INTERVAL) {
            return Err(still_gone(at));
        }
        let Err(mut failure) = self.post(endpoint, message, deadline).await else {
            gone_at().take_if(|at| Some(*at) == was_gone_at);
            return Ok(());
        };
        // The operator has to fix this, so pause the destination, which raises a health issue.
        if failure.kind == FailureKind::Misconfigured {
            failure.kind = FailureKind::Unavailable;
        }
        if failure.kind == FailureKind::Gone {
            let now = self.clock.monotonic();
            if gone_at().replace(now).is_none() {
                tracing::error!(endpoint = %endpoint.url, until = next_probe(now), "the endpoint responded with 410; it will be tried again in 15 minutes");
            }
            // Probes must not dead-letter the backlog.
            if was_gone_at.is_some() {
                return Err(still_gone(now));
            }
        }
        Err(failure.undelivered(Undelivered::down))
    }

    /// Delivers to the endpoint that the message names. It never returns `Undelivered::down`, which would pause all
    /// customers' webhooks.
    async fn deliver_to_named(
        &self,
        (endpoints, limiters): (&dyn Endpoints, &Limiters),
        message: &Outgoing,
        deadline: Duration,
    ) -> Result<(), Undelivered> {
        let name =
            message.address().filter(|name| (1..=MAX_NAME).contains(&name.len())).ok_or_else(|| {
                Undelivered::rejected(
                    "the message names no endpoint; set `Message::address` to a name of 1 to 255 bytes",
                )
            })?;
        let queued_at = message.age().and_then(|age| self.clock.monotonic().checked_sub(age));
        let permit = if message.is_limited_per_address() {
            limiters.admit(name)
        } else {
            limiters.acquire(name).await?
        };
        let found = self.with_deadline(deadline, endpoints.find(name)).await;
        let endpoint = found
            .unwrap_or_else(|| Err("timed out".into()))
            .map_err(|error| {
                let chain = ErrorChain::from_display("the endpoint lookup failed").caused_by(&*error);
                Undelivered::postponed(chain.shortened())
            })?
            .ok_or_else(|| Undelivered::rejected("the endpoint does not exist or is disabled"))?;
        // A message that was sent or redriven after a 410 gets a request, because the endpoint may have been repaired.
        queued_at.into_iter().for_each(|at| permit.forget_gone_before(at));
        if let Some(gone) = permit.gone(&endpoint.url) {
            if gone == Gone::NotNotified {
                self.notify_gone(endpoints, name, &permit, deadline).await;
            }
            return Err(Undelivered::rejected(format!(
                "{} responded with 410 to an earlier message",
                endpoint.url
            )));
        }
        let Err(failure) = self.post(&endpoint, message, deadline).await else {
            permit.record_response();
            return Ok(());
        };
        match failure.kind {
            FailureKind::Unavailable => permit.mark_unavailable(),
            FailureKind::Refused | FailureKind::Misconfigured => permit.record_response(),
            FailureKind::InvalidMessage => {}
            FailureKind::Gone => {
                if permit.mark_gone(&endpoint.url) {
                    self.notify_gone(endpoints, name, &permit, deadline).await;
                }
            }
        }
        failure.retry_after.into_iter().for_each(|wait| permit.pause(wait));
        Err(failure.undelivered(Undelivered::postponed))
    }

    async fn notify_gone(
        &self,
        endpoints: &dyn Endpoints,
        name: &str,
        permit: &EndpointPermit<'_>,
        deadline: Duration,
    ) {
        match self
            .with_deadline(deadline, endpoints.gone(name))
            .await
            .unwrap_or_else(|| Err("timed out".into()))
        {
            Ok(()) => permit.mark_notified(),
            Err(error) => {
                let error = ErrorChain::new(&*error).to_string();
                tracing::warn!(
                    error,
                    "`Endpoints::gone` failed; it will be called again for the endpoint's next message"
                );
            }
        }
    }

    async fn post(
        &self,
        endpoint: &Endpoint,
        message: &Outgoing,
        deadline: Duration,
    ) -> Result<(), DeliveryFailure> {
        let failure = |kind, reason| DeliveryFailure { kind, reason, retry_after: None };
        let request = signature::signed_request(endpoint, message, self.clock.wall())
            .map_err(|reason| failure(FailureKind::InvalidMessage, reason))?;
        let Refusal { status, is_throttled, retry_after, reason } =
            match self.client.post(&endpoint.url, request, deadline, "secret").await {
                Ok(()) => return Ok(()),
                Err(PostError::Guarded(reason)) => return Err(failure(FailureKind::Refused, reason)),
                Err(PostError::NoResponse(reason)) => return Err(failure(FailureKind::Unavailable, reason)),
                Err(PostError::Refused(refusal)) => refusal,
            };
        let kind = match status.as_u16() {
            _ if is_throttled => FailureKind::Unavailable,
            410 => FailureKind::Gone,
            429 | 502..=504 => FailureKind::Unavailable,
            300..=399 | 401 | 403..=405 => FailureKind::Misconfigured,
            _ => FailureKind::Refused,
        };
        Err(DeliveryFailure { kind, reason, retry_after: retry_after.filter(|_| kind != FailureKind::Gone) })
    }

    async fn with_deadline<T>(&self, deadline: Duration, future: impl Future<Output = T>) -> Option<T> {
        with_deadline(&*self.clock, deadline, future).await
    }
}

#[async_trait]
impl Destination for WebhookDestination {
    fn messaging_system(&self) -> &'static str {
        "webhook"
    }

    fn __private_target(&self) -> Option<String> {
        let Target::One { endpoint, .. } = &self.to else { return Some("webhooks".to_owned()) };
        Some(format!("webhook {}{}", endpoint.url.origin, endpoint.url.path.path()))
    }

    fn policy(&self) -> DeliveryPolicy {
        self.policy
    }

    fn max_per_address(&self) -> Option<usize> {
        match self.to {
            Target::One { .. } => None,
            Target::Many { per_endpoint, .. } => Some(per_endpoint),
        }
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        let deadline = self.client.deadline();
        match &self.to {
            Target::One { endpoint, gone_at } => {
                self.deliver_to_single((endpoint, gone_at), message, deadline).await
            }
            Target::Many { endpoints, limiters, .. } => {
                self.deliver_to_named((&**endpoints, limiters), message, deadline).await
            }
        }
    }
}

impl fmt::Debug for WebhookDestination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("WebhookDestination");
        if let Target::One { endpoint, .. } = &self.to {
            debug.field("endpoint", endpoint);
        }
        debug.field("policy", &self.policy).finish_non_exhaustive()
    }
}
