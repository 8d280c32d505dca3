//! Follows a 202 until its operation has a response.

use std::time::Duration;

use einmal::{Backoff, Clock};
use http::{Extensions, StatusCode};
use reqwest::{Body, Response, Url};
use reqwest_middleware::{Error, Next};
use serde::Deserialize;

use super::accepted::{Accepted, Addresses, coming_from, small};
use super::answer::{is_lasting, is_passing, is_replayed};
use super::poll::Poll;
use crate::time_limit::within;

/// The shortest wait before a poll, whatever the server and the back-off say.
const MIN_WAIT: Duration = Duration::from_secs(1);

/// How long a poll may go without an answer. reqwest has no timeout unless it is given one.
const MAX_SILENCE: Duration = Duration::from_secs(60);

/// What a poll found out.
enum Found {
    Running(Response, Addresses),
    /// The operation's response.
    Final(Response),
    /// What a redirect led to, which was the operation's response.
    Redirected(Response),
    /// Nothing now. With the wait that was asked for.
    Away(Duration),
    /// Nothing, and asking again won't change that.
    Refused,
}

/// The following of one request.
pub(super) struct Follow<'a> {
    pub(super) poll: Poll,
    pub(super) limit: Duration,
    pub(super) backoff: Backoff,
    pub(super) clock: &'a dyn Clock,
    pub(super) next: Next<'a>,
}

impl Follow<'_> {
    /// The final response, or the last 202. Never a poll's failure: the caller would take it for the operation's.
    pub(super) async fn run(&self, response: Response, extensions: &mut Extensions) -> Response {
        let Some(addresses) = Addresses::of(&response, &self.poll.first) else { return response };
        let (url, wait) = (response.url().clone(), self.asked(&response));
        let (mut last, body) = Accepted::split(response);
        let polls = async {
            self.read(&mut last, body).await;
            self.until_final(addresses, wait, &mut last, &url, extensions).await
        };
        within(self.clock, self.limit, polls).await.flatten().unwrap_or_else(|| {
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
            let found = within(self.clock, MAX_SILENCE, self.ask(&addresses, extensions)).await;
            match found.unwrap_or(Found::Away(Duration::ZERO)) {
                Found::Running(response, named) => {
                    (addresses, wait, failures) = (named, self.asked(&response), 0);
                    let body;
                    (*last, body) = Accepted::split(response);
                    self.read(last, body).await;
                }
                Found::Final(response) => return Some(coming_from(url.clone(), response.into())),
                Found::Redirected(response) => return Some(response),
                Found::Away(asked) => {
                    failures = failures.saturating_add(1);
                    wait = asked.max(self.backoff.delay(failures));
                    tracing::debug!(failures, ?wait, "no word of the operation; asking again");
                }
                Found::Refused => return None,
            }
        }
    }

    async fn ask(&self, addresses: &Addresses, extensions: &mut Extensions) -> Found {
        let response = match self.next.clone().run(self.poll.to(&addresses.result), extensions).await {
            Ok(response) => response,
            Err(Error::Reqwest(error)) if is_lasting(&error) => return Found::Refused,
            // Other middleware wraps reqwest's errors in its own. None is logged: its text can hold the address.
            Err(_) => return Found::Away(Duration::ZERO),
        };
        if let Some(named) = Addresses::of(&response, &self.poll.first) {
            return Found::Running(response, named);
        }
        if is_replayed(&response) {
            return Found::Final(response);
        }
        let status = response.status();
        if *response.url() != addresses.result {
            // reqwest has followed a redirect, and its headers are gone. It may have been the stored one, or a proxy's.
            if self.has_ended(&addresses.status, extensions).await {
                return Found::Redirected(response);
            }
        } else if !is_passing(status) && !status.is_server_error() && status != StatusCode::REQUEST_TIMEOUT {
            tracing::warn!(%status, "the address of the operation's result is refused");
            return Found::Refused;
        }
        Found::Away(self.asked(&response))
    }

    /// Whether the status address says that the operation has a response.
    async fn has_ended(&self, address: &Url, extensions: &mut Extensions) -> bool {
        #[derive(Deserialize)]
        struct Status {
            status: String,
        }
        let Ok(response) = self.next.clone().run(self.poll.to(address), extensions).await else {
            return false;
        };
        let body = small(response.into()).await.unwrap_or_default();
        einmal::json::read(&body).is_ok_and(|Status { status }| status == "succeeded" || status == "failed")
    }

    async fn read(&self, accepted: &mut Accepted, body: Body) {
        within(self.clock, MAX_SILENCE, accepted.read(body)).await;
    }

    fn asked(&self, response: &Response) -> Duration {
        crate::retry_after::read(response.headers(), self.clock).unwrap_or_default()
    }
}
