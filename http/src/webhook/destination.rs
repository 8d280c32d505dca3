//! Sends webhooks: what is asked before a request, and what each answer means to the relay.

mod builder;
mod endpoint;
#[cfg(feature = "webhook-fetch")]
mod fetcher;
mod guard;
mod limiter;
mod request;
mod transport;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use einmal::ErrorChain;
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Undelivered};
use einmal::{Backoff, Clock};
use http::StatusCode;

pub use self::builder::WebhookDestinationBuilder;
pub use self::endpoint::{Endpoint, Endpoints, EndpointsError};
#[cfg(feature = "webhook-fetch")]
pub use self::fetcher::HttpsFetcher;
pub use self::guard::{AddressGuard, RefusedUrl};
use self::limiter::{Gone, Limiters, EndpointPermit};
use self::transport::{SendError, Transport};
use super::providers::DAY;

/// The longest name of an endpoint, in bytes: names are remembered.
const MAX_NAME: usize = 255;

/// A [relay](einmal::relay)'s destination that sends each message as a POST, signed as
/// [Standard Webhooks](https://www.standardwebhooks.com) say. `webhook-id` is the message's id.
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
/// | answer | [one URL](Self::to) | [customers' endpoints](Self::to_endpoints) |
/// |---|---|---|
/// | 2xx | delivered | delivered |
/// | none, 429, 502, 503, 504 | the destination is paused | the message waits; the endpoint gets one at a time |
/// | 410 | a dead letter; the others wait until a restart | a dead letter; [`Endpoints::gone`] is told |
/// | any other, also a redirect | the message has failed, and waits | the same |
///
/// `Retry-After` is obeyed for up to a day. No proxy is used, and a response's body is never looked at.
pub struct WebhookDestination {
    to: Target,
    transport: Transport,
    policy: DeliveryPolicy,
    clock: Arc<dyn Clock>,
}

enum Target {
    One { endpoint: Endpoint, is_gone: AtomicBool },
    Many { endpoints: Arc<dyn Endpoints>, limiters: Limiters },
}

/// Why an endpoint has not confirmed a message.
struct DeliveryFailure {
    kind: FailureKind,
    reason: String,
    retry_after: Option<Duration>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FailureKind {
    /// The endpoint takes nothing now.
    Unavailable,
    /// It does not take this message, or may not be called.
    Refused,
    /// It answers as for a wrong URL or a wrong secret.
    Misdirected,
    /// It takes nothing any more.
    Gone,
    /// The message is no HTTP request.
    InvalidMessage,
}

impl DeliveryFailure {
    /// `unavailable` says what it means that the endpoint is.
    fn undelivered(self, unavailable: fn(String) -> Undelivered) -> Undelivered {
        let undelivered = match self.kind {
            FailureKind::Unavailable => unavailable(self.reason),
            FailureKind::Refused | FailureKind::Misdirected => Undelivered::failed(self.reason),
            FailureKind::Gone | FailureKind::InvalidMessage => Undelivered::rejected(self.reason),
        };
        self.retry_after.into_iter().fold(undelivered, Undelivered::retry_after)
    }
}

impl WebhookDestination {
    /// The policy unless another is set: 15 s for a delivery, 64 at once, and attempts for 3 days, from 5 s to 6 h apart. A
    /// message that waits that long is no reason for the relay not to be ready.
    pub const POLICY: DeliveryPolicy = DeliveryPolicy {
        time_limit: Duration::from_secs(15),
        at_once: 64,
        max_attempts: u32::MAX,
        max_age: Duration::from_secs(3 * 24 * 3600),
        backoff: Backoff { initial: Duration::from_secs(5), factor: 3.0, max: Duration::from_secs(6 * 3600) },
        stalled_after: None,
    };

    async fn deliver_to_single(
        &self,
        (endpoint, is_gone): (&Endpoint, &AtomicBool),
        message: &Outgoing,
        deadline: Duration,
    ) -> Result<(), Undelivered> {
        if is_gone.load(Ordering::Relaxed) {
            // Not dead letters: they are for the URL that its operator sets next, and the relay's health tells of it.
            return Err(Undelivered::down(format!(
                "{} has answered 410 and is not called any more: set another URL, and restart",
                endpoint.url
            )));
        }
        let Err(mut failure) = self.post(endpoint, message, deadline).await else { return Ok(()) };
        // That is the operator's to mend, and so belongs into the health.
        if failure.kind == FailureKind::Misdirected {
            failure.kind = FailureKind::Unavailable;
        }
        if failure.kind == FailureKind::Gone && !is_gone.swap(true, Ordering::Relaxed) {
            tracing::error!(endpoint = %endpoint.url, "the endpoint has answered 410; it is not called again until a restart");
        }
        Err(failure.undelivered(Undelivered::down))
    }

    /// Nothing here is `down`: that would pause every customer's webhooks.
    async fn deliver_to_named(
        &self,
        (endpoints, limiters): (&dyn Endpoints, &Limiters),
        message: &Outgoing,
        deadline: Duration,
    ) -> Result<(), Undelivered> {
        let name =
            message.address().filter(|name| (1..=MAX_NAME).contains(&name.len())).ok_or_else(|| {
                Undelivered::rejected(
                    "it names no endpoint: send it with `Message::address`, of 1 to 255 bytes",
                )
            })?;
        let permit = limiters.acquire(name).await?;
        let found = self.until(deadline, endpoints.find(name)).await;
        let endpoint = found
            .unwrap_or_else(|| Err("no answer in time".into()))
            .map_err(|error| {
                let chain = ErrorChain::from_display("its endpoint can't be looked up").caused_by(&*error);
                Undelivered::postponed(chain.shortened())
            })?
            .ok_or_else(|| Undelivered::rejected("its endpoint does not exist, or not any more"))?;
        if let Some(gone) = permit.gone(&endpoint.url) {
            if gone == Gone::NotNotified {
                self.notify_gone(endpoints, name, &permit, deadline).await;
            }
            return Err(Undelivered::rejected(format!("{} has answered 410 before", endpoint.url)));
        }
        let Err(failure) = self.post(&endpoint, message, deadline).await else {
            permit.record_response();
            return Ok(());
        };
        match failure.kind {
            FailureKind::Unavailable => permit.unavailable(),
            FailureKind::Refused | FailureKind::Misdirected => permit.record_response(),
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

    async fn notify_gone(&self, endpoints: &dyn Endpoints, name: &str, permit: &EndpointPermit<'_>, deadline: Duration) {
        match self
            .until(deadline, endpoints.gone(name))
            .await
            .unwrap_or_else(|| Err("no answer in time".into()))
        {
            Ok(()) => permit.mark_notified(),
            Err(error) => {
                let error = ErrorChain::new(&*error);
                tracing::warn!(%error, "`Endpoints::gone` has failed; it is told again with the endpoint's next message");
            }
        }
    }

    async fn post(&self, endpoint: &Endpoint, message: &Outgoing, deadline: Duration) -> Result<(), DeliveryFailure> {
        let (url, failure) = (&endpoint.url, |kind, reason| DeliveryFailure { kind, reason, retry_after: None });
        let request =
            request::signed(endpoint, message, self.clock.wall()).map_err(|reason| failure(FailureKind::InvalidMessage, reason))?;
        let response = match self.until(deadline, self.transport.send(url, request)).await {
            Some(Ok(response)) => response,
            Some(Err(SendError::Refused(reason))) => {
                return Err(failure(FailureKind::Refused, format!("{url} is not called: {reason}")));
            }
            Some(Err(SendError::Unreachable(reason))) => {
                return Err(failure(FailureKind::Unavailable, format!("{url} can't be reached: {reason}")));
            }
            None => return Err(failure(FailureKind::Unavailable, format!("{url} has not answered in time"))),
        };
        let status = response.status;
        let (kind, advice) = match status {
            _ if status.is_success() => return Ok(()),
            StatusCode::GONE => (FailureKind::Gone, ", which ends it"),
            StatusCode::TOO_MANY_REQUESTS
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT => (FailureKind::Unavailable, ""),
            _ if status.is_redirection() => {
                (FailureKind::Misdirected, "; no redirect is followed: set the URL that it leads to")
            }
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => (FailureKind::Misdirected, "; is the secret right?"),
            StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => {
                (FailureKind::Misdirected, "; is the URL right?")
            }
            _ => (FailureKind::Refused, ""),
        };
        let requested = crate::retry_after::read(&response.headers, &*self.clock);
        let retry_after =
            requested.filter(|wait| kind != FailureKind::Gone && !wait.is_zero()).map(|wait| wait.min(DAY));
        Err(DeliveryFailure { kind, reason: format!("{url} has answered {}{advice}", status.as_u16()), retry_after })
    }

    async fn until<T>(&self, deadline: Duration, future: impl Future<Output = T>) -> Option<T> {
        until(&*self.clock, deadline, future).await
    }
}

/// `None` when `future` has not ended at `deadline`.
async fn until<T>(clock: &dyn Clock, deadline: Duration, future: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        output = future => Some(output),
        () = async { clock.sleep(deadline.saturating_sub(clock.monotonic())).await } => None,
    }
}

#[async_trait]
impl Destination for WebhookDestination {
    fn policy(&self) -> DeliveryPolicy {
        self.policy
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        // Before the relay's limit, at which the whole destination would count as down.
        let limit = self.policy.time_limit;
        let deadline = self.clock.monotonic() + limit - (limit / 5).min(Duration::from_secs(1));
        match &self.to {
            Target::One { endpoint, is_gone } => self.deliver_to_single((endpoint, is_gone), message, deadline).await,
            Target::Many { endpoints, limiters } => self.deliver_to_named((&**endpoints, limiters), message, deadline).await,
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
