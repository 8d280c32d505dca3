//! Polls the result address of a 202 response until the operation has a final response.

use std::time::Duration;

use einmal::{Backoff, Clock};
use http::{Extensions, HeaderMap, HeaderName, Method, StatusCode, Version};
use reqwest::{Body, Request, Response, Url};
use reqwest_middleware::{Error, Next};
use serde::Deserialize;

use super::accepted::{Accepted, Addresses, read_limited, with_url};
use super::retryable::{is_permanent, is_replayed, is_transient};
use crate::timeout::with_timeout;

/// The minimum wait before a poll, regardless of `Retry-After` and the backoff.
const MIN_WAIT: Duration = Duration::from_secs(1);

/// How long to wait for the response to a poll. reqwest has no timeout by default.
const POLL_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of one poll.
enum PollResult {
    Running(Response, Addresses),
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
    /// Returns the final response, or else the last 202. It never returns the failure of a poll, which the caller
    /// would mistake for a failure of the operation.
    pub(super) async fn run(&self, response: Response, extensions: &mut Extensions) -> Response {
        let Some(addresses) = Addresses::from_response(&response, &self.poll.original_url) else {
            return response;
        };
        let url = response.url().clone();
        let wait = self.retry_after(&response);
        let (mut last_accepted, body) = Accepted::split(response);
        let polls = async {
            self.buffer_body(&mut last_accepted, body).await;
            self.until_final(addresses, wait, &mut last_accepted, &url, extensions).await
        };
        with_timeout(self.clock, self.limit, polls).await.flatten().unwrap_or_else(|| {
            tracing::warn!("stopped polling without a final response; returning the last 202");
            last_accepted.into_response(url)
        })
    }

    /// Polls until there is a final response. Returns `None` if a poll is refused, or the next poll would be too
    /// late.
    async fn until_final(
        &self,
        mut addresses: Addresses,
        mut wait: Duration,
        last_accepted: &mut Accepted,
        url: &Url,
        extensions: &mut Extensions,
    ) -> Option<Response> {
        let began = self.clock.monotonic();
        let mut failures = 0_u32;
        loop {
            wait = wait.max(MIN_WAIT);
            if wait >= self.limit.saturating_sub(self.clock.monotonic().saturating_sub(began)) {
                return None;
            }
            self.clock.sleep(wait).await;
            let result = with_timeout(self.clock, POLL_TIMEOUT, self.poll_once(&addresses, extensions)).await;
            match result.unwrap_or(PollResult::Unavailable(Duration::ZERO)) {
                PollResult::Running(response, new_addresses) => {
                    (addresses, wait, failures) = (new_addresses, self.retry_after(&response), 0);
                    let body;
                    (*last_accepted, body) = Accepted::split(response);
                    self.buffer_body(last_accepted, body).await;
                }
                PollResult::Final(response) => return Some(with_url(url.clone(), response.into())),
                PollResult::Redirected(response) => return Some(response),
                PollResult::Unavailable(retry_after) => {
                    failures = failures.saturating_add(1);
                    wait = retry_after.max(self.backoff.delay(failures));
                    tracing::debug!(failures, ?wait, "poll failed; retrying");
                }
                PollResult::Refused => return None,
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
            return PollResult::Running(response, new_addresses);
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
        } else if !is_transient(status) && !status.is_server_error() && status != StatusCode::REQUEST_TIMEOUT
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
        einmal::json::read(&body).is_ok_and(|Status { status }| status == "succeeded" || status == "failed")
    }

    async fn buffer_body(&self, accepted: &mut Accepted, body: Body) {
        with_timeout(self.clock, POLL_TIMEOUT, accepted.read(body)).await;
    }

    fn retry_after(&self, response: &Response) -> Duration {
        crate::retry_after::read(response.headers(), self.clock).unwrap_or_default()
    }
}

/// The parts of the original request that each poll reuses. They include credentials, so this type has no `Debug`.
pub(super) struct PollTemplate {
    /// The URL of the original request.
    original_url: Url,
    headers: HeaderMap,
    timeout: Option<Duration>,
    version: Version,
}

impl PollTemplate {
    /// Copies every header that might identify the caller. That includes all custom headers, whose purpose is
    /// unknown.
    pub(super) fn from_request(request: &Request, key: &HeaderName) -> Self {
        let headers = request.headers().iter().filter(|(name, _)| *name != key && !is_operation_header(name));
        Self {
            original_url: request.url().clone(),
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
