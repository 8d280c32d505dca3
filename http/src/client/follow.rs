//! Follows a 202 until its operation has a response.

use std::time::Duration;

use einmal::{Backoff, Clock};
use http::{Extensions, StatusCode};
use reqwest::{Body, Response, Url};
use reqwest_middleware::{Error, Next};
use serde::Deserialize;

use super::accepted::{Accepted, Addresses, with_url, read_limited};
use super::retryable::{is_permanent, is_transient, is_replayed};
use super::poll::PollTemplate;
use crate::timeout::with_timeout;

/// The shortest wait before a poll, whatever the server and the back-off say.
const MIN_WAIT: Duration = Duration::from_secs(1);

/// How long a poll may go without an answer. reqwest has no timeout unless it is given one.
const POLL_TIMEOUT: Duration = Duration::from_secs(60);

/// What a poll found out.
enum PollResult {
    Running(Response, Addresses),
    /// The operation's response.
    Final(Response),
    /// What a redirect led to, which was the operation's response.
    Redirected(Response),
    /// Nothing now. With the wait that was asked for.
    Unavailable(Duration),
    /// Nothing, and asking again won't change that.
    Refused,
}

/// The following of one request.
pub(super) struct Follower<'a> {
    pub(super) poll: PollTemplate,
    pub(super) limit: Duration,
    pub(super) backoff: Backoff,
    pub(super) clock: &'a dyn Clock,
    pub(super) next: Next<'a>,
}

impl Follower<'_> {
    /// The final response, or the last 202. Never a poll's failure: the caller would take it for the operation's.
    pub(super) async fn run(&self, response: Response, extensions: &mut Extensions) -> Response {
        let Some(addresses) = Addresses::from_response(&response, &self.poll.original_url) else { return response };
        let (url, wait) = (response.url().clone(), self.retry_after(&response));
        let (mut last, body) = Accepted::split(response);
        let polls = async {
            self.read(&mut last, body).await;
            self.until_final(addresses, wait, &mut last, &url, extensions).await
        };
        with_timeout(self.clock, self.limit, polls).await.flatten().unwrap_or_else(|| {
            tracing::warn!("the operation has no final response; returning the last 202");
            last.into_response(url)
        })
    }

    async fn until_final(
        &self,
        mut addresses: Addresses,
        mut wait: Duration,
        last: &mut Accepted,
        url: &Url,
        extensions: &mut Extensions,
    ) -> Option<Response> {
        let (began, mut failures) = (self.clock.monotonic(), 0_u32);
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
                    (*last, body) = Accepted::split(response);
                    self.read(last, body).await;
                }
                PollResult::Final(response) => return Some(with_url(url.clone(), response.into())),
                PollResult::Redirected(response) => return Some(response),
                PollResult::Unavailable(retry_after) => {
                    failures = failures.saturating_add(1);
                    wait = retry_after.max(self.backoff.delay(failures));
                    tracing::debug!(failures, ?wait, "no word of the operation; asking again");
                }
                PollResult::Refused => return None,
            }
        }
    }

    async fn poll_once(&self, addresses: &Addresses, extensions: &mut Extensions) -> PollResult {
        let response = match self.next.clone().run(self.poll.request(&addresses.result), extensions).await {
            Ok(response) => response,
            Err(Error::Reqwest(error)) if is_permanent(&error) => return PollResult::Refused,
            // Other middleware wraps reqwest's errors in its own. None is logged: its text can hold the address.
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
            // reqwest has followed a redirect, and its headers are gone. It may have been the stored one, or a proxy's.
            if self.has_ended(&addresses.status, extensions).await {
                return PollResult::Redirected(response);
            }
        } else if !is_transient(status) && !status.is_server_error() && status != StatusCode::REQUEST_TIMEOUT {
            tracing::warn!(%status, "the address of the operation's result is refused");
            return PollResult::Refused;
        }
        PollResult::Unavailable(self.retry_after(&response))
    }

    /// Whether the status address says that the operation has a response.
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

    async fn read(&self, accepted: &mut Accepted, body: Body) {
        with_timeout(self.clock, POLL_TIMEOUT, accepted.read(body)).await;
    }

    fn retry_after(&self, response: &Response) -> Duration {
        crate::retry_after::read(response.headers(), self.clock).unwrap_or_default()
    }
}
