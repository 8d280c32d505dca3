//! Polls the result address of a 202 response until the operation has a final response.

use std::time::Duration;

use einmal::{Backoff, Clock};
use http::{Extensions, HeaderMap, HeaderName, Method, StatusCode, Version};
use reqwest::{Request, Response, Url};
use reqwest_middleware::{Error, Next};
use serde::Deserialize;

use super::accepted::{Addresses, read_limited, with_url};
use super::retryable::{is_permanent, is_replayed, is_transient};
use super::unknown::{OutcomeUnknown, Stopped};
use crate::timeout::with_timeout;

/// The minimum wait before a poll, regardless of `Retry-After` and the backoff.
const MIN_WAIT: Duration = Duration::from_secs(1);

/// How long to wait for the response to a poll. reqwest has no timeout by default.
const POLL_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of one poll.
enum PollResult {
    /// The operation is still running. Holds the wait that the server requested.
    Running(Duration, Addresses),
    /// The operation's final response.
    Final(Response),
    /// The operation's response was a redirect, and this is the response from its target.
    Redirected(Response),
    /// The poll failed temporarily. Holds the wait that the server requested.
    Unavailable(Duration),
    /// The poll failed permanently.
    Refused,
}

/// The polling loop for one request.
pub(super) struct Follower<'a> {
    pub(super) poll: PollTemplate,
    pub(super) limit: Duration,
    pub(super) backoff: Backoff,
    pub(super) clock: &'a dyn Clock,
    pub(super) next: Next<'a>,
}

impl Follower<'_> {
    /// Returns the final response. It never returns the response to a failed poll, which the caller would mistake for a
    /// failure of the operation.
    pub(super) async fn run(
        &self,
        response: Response,
        extensions: &mut Extensions,
    ) -> Result<Response, Error> {
        let Some(mut addresses) = Addresses::from_response(&response, &self.poll.original_url) else {
            return Ok(response);
        };
        let url = response.url().clone();
        let wait = self.retry_after(&response);
        // An unread response would hold its connection for as long as the polling lasts.
        drop(response);
        let polls = self.until_final(&mut addresses, wait, &url, extensions);
        let result = with_timeout(self.clock, self.limit, polls).await.unwrap_or(Err(Stopped::TimedOut));
        result.map_err(|reason| {
            let key = self.poll.key.clone();
            Error::middleware(OutcomeUnknown { key, status_url: addresses.status, reason })
        })
    }

    /// Polls until there is a final response. Fails if a poll is refused, or the next poll would be too late.
    async fn until_final(
        &self,
        addresses: &mut Addresses,
        mut wait: Duration,
        url: &Url,
        extensions: &mut Extensions,
    ) -> Result<Response, Stopped> {
        let began = self.clock.monotonic();
        let mut failures = 0_u32;
        loop {
            wait = wait.max(MIN_WAIT);
            if wait >= self.limit.saturating_sub(self.clock.monotonic().saturating_sub(began)) {
                return Err(Stopped::TimedOut);
            }
            self.clock.sleep(wait).await;
            let result = with_timeout(self.clock, POLL_TIMEOUT, self.poll_once(addresses, extensions)).await;
            match result.unwrap_or(PollResult::Unavailable(Duration::ZERO)) {
                PollResult::Running(retry_after, new_addresses) => {
                    *addresses = new_addresses;
                    wait = retry_after;
                    failures = 0;
                }
                PollResult::Final(response) => return Ok(with_url(url.clone(), response.into())),
                PollResult::Redirected(response) => return Ok(response),
                PollResult::Unavailable(retry_after) => {
                    failures = failures.saturating_add(1);
                    wait = retry_after.max(self.backoff.delay(failures));
                    tracing::debug!(failures, ?wait, "poll failed; retrying");
                }
                PollResult::Refused => return Err(Stopped::Refused),
            }
        }
    }

    async fn poll_once(&self, addresses: &Addresses, extensions: &mut Extensions) -> PollResult {
        let response = match self.next.clone().run(self.poll.request(&addresses.result), extensions).await {
            Ok(response) => response,
            Err(Error::Reqwest(error)) if is_permanent(&error) => return PollResult::Refused,
            // Other middleware can wrap reqwest's errors in its own. The error is not logged, because it can contain
            // the address.
            Err(_) => return PollResult::Unavailable(Duration::ZERO),
        };
        if let Some(new_addresses) = Addresses::from_response(&response, &self.poll.original_url) {
            return PollResult::Running(self.retry_after(&response), new_addresses);
        }
        if is_replayed(&response) {
            return PollResult::Final(response);
        }
        let status = response.status();
        if *response.url() != addresses.result {
            // reqwest followed a redirect, so the redirect's own headers are lost. The redirect was either the stored
            // response or came from a proxy. The status document tells which.
            if self.has_ended(&addresses.status, extensions).await {
                return PollResult::Redirected(response);
            }
        } else if !is_transient(&response)
            && !status.is_server_error()
            && status != StatusCode::REQUEST_TIMEOUT
        {
            tracing::warn!(%status, "the server refused the poll for the operation's result");
            return PollResult::Refused;
        }
        PollResult::Unavailable(self.retry_after(&response))
    }

    /// Returns whether the status document says that the operation has a response.
    async fn has_ended(&self, address: &Url, extensions: &mut Extensions) -> bool {
        #[derive(Deserialize)]
        struct Status {
            status: String,
        }
        let Ok(response) = self.next.clone().run(self.poll.request(address), extensions).await else {
            return false;
        };
        let body = read_limited(response.into()).await.unwrap_or_default();
        einmal::__private::json::read(&body)
            .is_ok_and(|Status { status }| status == "succeeded" || status == "failed")
    }

    fn retry_after(&self, response: &Response) -> Duration {
        crate::retry_after::read(response.headers(), self.clock).unwrap_or_default()
    }
}

/// The parts of the original request that each poll reuses. They include credentials, so this type has no `Debug`.
pub(super) struct PollTemplate {
    /// The URL of the original request.
    original_url: Url,
    /// The key of the original request, which no poll sends.
    key: String,
    headers: HeaderMap,
    timeout: Option<Duration>,
    version: Version,
}

impl PollTemplate {
    /// Copies every header that might identify the caller. That includes all custom headers, whose purpose is
    /// unknown.
    pub(super) fn from_request(request: &Request, key: &HeaderName) -> Self {
        let headers = request.headers().iter().filter(|(name, _)| *name != key && !is_operation_header(name));
        let value = request.headers().get(key).map(|value| String::from_utf8_lossy(value.as_bytes()));
        Self {
            original_url: request.url().clone(),
            key: value.unwrap_or_default().into_owned(),
            headers: headers.map(|(name, value)| (name.clone(), value.clone())).collect(),
            timeout: request.timeout().copied(),
            version: request.version(),
        }
    }

    /// Builds a GET request for `address`.
    fn request(&self, address: &Url) -> Request {
        let mut request = Request::new(Method::GET, address.clone());
        request.headers_mut().clone_from(&self.headers);
        *request.timeout_mut() = self.timeout;
        *request.version_mut() = self.version;
        request
    }
}

/// Returns whether a header describes the original request's body, preferences or preconditions.
fn is_operation_header(name: &HeaderName) -> bool {
    let name = name.as_str();
    name.starts_with("content-")
        || name.starts_with("if-")
        || matches!(
            name,
            "digest" | "expect" | "prefer" | "range" | "repr-digest" | "trailer" | "transfer-encoding"
        )
}
