//! The HTTP client that the destinations share: it posts a message, and describes a failure without any secret.

pub(crate) mod guard;
pub(crate) mod proxy;
pub(crate) mod request;
pub(crate) mod transport;
pub(crate) mod url;

use std::sync::Arc;
use std::time::Duration;

use einmal::__private::CertificateAdvice;
use einmal::relay::DeliveryPolicy;
use einmal::{Clock, InvalidSetting, Tls};
use http::StatusCode;

use self::guard::AddressGuard;
use self::proxy::Proxy;
use self::request::Post;
use self::transport::{SendError, Transport};
use self::url::Url;

/// The longest `Retry-After` that is honored.
const MAX_RETRY_AFTER: Duration = Duration::from_hours(24);

pub(crate) struct Client {
    transport: Transport,
    certificate_advice: CertificateAdvice,
    time_limit: Duration,
    clock: Arc<dyn Clock>,
}

/// Where a [`Client`] may connect to, and how.
pub(crate) struct Route<'a> {
    pub(crate) guard: AddressGuard,
    pub(crate) proxy: Option<Proxy>,
    pub(crate) tls: &'a Tls,
    /// Whether its only URL begins with `http://`.
    pub(crate) is_plain_http: bool,
}

/// A response that is no success. Its body is never kept, because it can echo the payload.
pub(crate) struct Refusal {
    pub(crate) status: StatusCode,
    /// Whether only its `Retry-After` makes this status temporary.
    pub(crate) is_throttled: bool,
    pub(crate) retry_after: Option<Duration>,
    pub(crate) reason: String,
}

/// Why a request was not confirmed.
pub(crate) enum PostError {
    /// The address guard has refused the URL.
    Guarded(String),
    NoResponse(String),
    Refused(Refusal),
}

impl Client {
    pub(crate) fn new(
        Route { guard, proxy, tls, is_plain_http }: Route<'_>,
        policy: &DeliveryPolicy,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, InvalidSetting> {
        tls.check(is_plain_http.then_some("the URL begins with `http://`"))?;
        let connector = (!is_plain_http).then(|| transport::connector(tls)).transpose()?;
        let transport =
            Transport::new(guard, connector, policy.at_once, Arc::clone(&clock)).with_proxy(proxy);
        Ok(Self {
            transport,
            certificate_advice: CertificateAdvice::new(tls),
            time_limit: policy.time_limit,
            clock,
        })
    }

    /// Returns the deadline of a delivery that starts now. It is slightly before the relay's own timeout, which would
    /// pause the whole destination, and could not name the URL.
    pub(crate) fn deadline(&self) -> Duration {
        self.clock.monotonic() + self.time_limit - (self.time_limit / 5).min(Duration::from_secs(1))
    }

    /// Sends `request`. `credentials` names what to check after a 401 or 403.
    pub(crate) async fn post(
        &self,
        url: &Url,
        request: Post,
        deadline: Duration,
        credentials: &str,
    ) -> Result<(), PostError> {
        let response = match with_deadline(&*self.clock, deadline, self.transport.send(url, request)).await {
            Some(Ok(response)) => response,
            Some(Err(SendError::Refused(reason))) => {
                return Err(PostError::Guarded(format!("refusing to call {url}: {reason}")));
            }
            Some(Err(SendError::Unreachable(reason))) => {
                self.certificate_advice.log(url, &reason);
                return Err(PostError::NoResponse(format!("cannot reach {url}: {reason}")));
            }
            None => return Err(PostError::NoResponse(format!("{url} did not respond in time"))),
        };
        let status = response.status;
        if status.is_success() {
            return Ok(());
        }
        let requested = crate::retry_after::read(&response.headers, &*self.clock);
        let is_throttled = requested.is_some() && crate::retry_after::may_throttle(status);
        let advice = match status.as_u16() {
            _ if is_throttled => String::new(),
            300..=399 => "; redirects are not followed, so set the URL of the redirect target".to_owned(),
            401 | 403 => format!("; check the {credentials}"),
            404 | 405 => "; check the URL".to_owned(),
            _ => String::new(),
        };
        Err(PostError::Refused(Refusal {
            status,
            is_throttled,
            retry_after: requested.filter(|wait| !wait.is_zero()).map(|wait| wait.min(MAX_RETRY_AFTER)),
            reason: format!("{url} responded with {}{advice}", status.as_u16()),
        }))
    }
}

/// Returns the output of `future`, or `None` if it has not completed by the monotonic time `deadline`.
pub(crate) async fn with_deadline<T>(
    clock: &dyn Clock,
    deadline: Duration,
    future: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        output = future => Some(output),
        () = async { clock.sleep(deadline.saturating_sub(clock.monotonic())).await } => None,
    }
}
