//! The reqwest middleware that adds an idempotency key to a request and retries it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use einmal::{Backoff, Clock, InvalidSetting, SystemClock};
use http::header::HeaderName;
use http::{Extensions, Method};
use reqwest::{Request, Response};
use reqwest_middleware::{Error, Middleware, Next, Result};

use super::OperationKey;
use super::follow::{Follower, PollTemplate};
use super::retryable::{is_permanent, is_replayed, is_transient};

/// A reqwest middleware that adds an idempotency key to each request, and retries with that key until it gets a final
/// response.
///
/// ```no_run
/// use einmal_http::client::SameKey;
/// use reqwest_middleware::ClientBuilder;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let client = ClientBuilder::new(reqwest::Client::new()).with(SameKey::default().attempts(3)?).build();
/// let response = client.post("https://bank.example/payments").body("100 EUR").send().await?;
/// # Ok(())
/// # }
/// ```
///
/// | result of an attempt | action |
/// |---|---|
/// | no response: connection error, timeout or truncated response head | retried after a backoff |
/// | 409, 429, 503, or a proxy's 502 or 504 | retried after a backoff, and not before its `retry-after` |
/// | 403 or 413 with `retry-after` | treated as 429, also in a poll |
/// | 202 with `operation-location` and `location` | polled: see [long operations](#long-operations) |
/// | any response with `idempotent-replayed: true` | returned, because a retry would get the same stored response |
/// | any other response, including 422 (key reused for a different request) | returned |
///
/// The middleware applies to POST and PATCH, and to any request that already has an [`OperationKey`] or the key
/// header. It returns the last response or error when the attempts are exhausted. It does not retry if the body is a
/// stream, which cannot be sent twice, or if `retry-after` exceeds [`max_wait`](Self::max_wait).
///
/// **Use it only with servers that support the header**, such as those behind Einmal's layer. Any other server
/// repeats the effect when the first response is lost. Some servers use a different
/// [`header_name`](Self::header_name). Servers that expect the key in the body are not supported.
///
/// If all attempts fail, it is unknown whether the effect happened. You can retry later only if you supplied an
/// [`OperationKey`], because a random key is lost when the call returns.
///
/// Do not wrap it in other retry middleware: each layer would multiply the attempts of the other. Put it outermost.
///
/// # Long operations
/// A 202 with both `operation-location` and `location` means that the operation is still running. The middleware
/// polls `location` with GET, and `send` returns the final response. Any other 202 is returned unchanged.
///
/// | result of a poll | action |
/// |---|---|
/// | another such 202 | polled again after its `retry-after`, and after at least one second |
/// | any other response with `idempotent-replayed: true` | returned regardless of status, with the `url()` of the first 202 |
/// | no response within a minute, an error, 408, 409, 429 or 5xx | polled again with a backoff; does not count as an attempt |
/// | any other response, such as 401 or 404 | not the operation's response, so `send` fails |
///
/// `send` also fails when [`follow_for`](Self::follow_for) expires. In both cases the error is an
/// [`OutcomeUnknown`](super::OutcomeUnknown), which has the key and the operation's status address.
///
/// - **Credentials.** A poll has the headers of the original request, except the key, `content-*`, `if-*`, `prefer`
///   and similar headers. It has neither the body nor the query. A 202 that points to a different origin (scheme,
///   host, port) is not followed.
/// - **Timeouts.** The timeout of the request or client applies to each poll separately.
/// - **Redirects.** If the stored response is a redirect, reqwest follows it before any middleware sees it. The
///   target's response is returned only if `operation-location` reports that the operation has ended, so that a
///   proxy's login page is not mistaken for the result. reqwest requests the target with GET, because the poll was a
///   GET. For a different origin it drops `authorization` and `cookie`, but keeps custom headers and sends the result
///   address as `referer`. With `redirect::Policy::none()`, none of this happens and you get the stored redirect
///   itself.
/// - **Order.** Middleware added after this one sees each poll, so add request signing and token renewal there.
///   Middleware added before it sees one request and its final response.
///
/// # Cancel safety
/// If the future is dropped while it waits for a response, the effect may have happened, and an accepted operation
/// keeps running. Send the request again with the same key.
#[derive(Clone)]
pub struct SameKey {
    header: HeaderName,
    attempts: u32,
    backoff: Backoff,
    max_wait: Duration,
    follow_for: Duration,
    clock: Arc<dyn Clock>,
}

impl Default for SameKey {
    /// Makes up to 5 attempts. The backoff starts at up to 500 ms and doubles to at most 30 s. A 202 is polled for an
    /// hour.
    fn default() -> Self {
        const MAX_WAIT: Duration = Duration::from_secs(30);
        Self {
            header: HeaderName::from_static("idempotency-key"),
            attempts: 5,
            backoff: Backoff { initial: Duration::from_millis(500), factor: 2.0, max: MAX_WAIT },
            max_wait: MAX_WAIT,
            follow_for: Duration::from_secs(3_600),
            clock: Arc::new(SystemClock),
        }
    }
}

impl SameKey {
    /// Sets the name of the key header. The default is `idempotency-key`.
    #[must_use]
    pub fn header_name(mut self, name: HeaderName) -> Self {
        self.header = name;
        self
    }

    /// Sets the maximum number of times that a request is sent.
    ///
    /// # Errors
    /// Fails if `attempts` is 0.
    pub fn attempts(mut self, attempts: u32) -> std::result::Result<Self, InvalidSetting> {
        if attempts == 0 {
            return Err(InvalidSetting::new("attempts", "must be at least 1, not 0"));
        }
        self.attempts = attempts;
        Ok(self)
    }

    /// Sets the backoff between attempts, and between failed polls.
    #[must_use]
    pub const fn backoff(mut self, backoff: Backoff) -> Self {
        self.backoff = backoff;
        self
    }

    /// Sets the longest `retry-after` to wait for between attempts. The default is 30 s.
    #[must_use]
    pub const fn max_wait(mut self, wait: Duration) -> Self {
        self.max_wait = wait;
        self
    }

    /// Sets how long to [poll](#long-operations) after a 202 arrives. The default is an hour.
    ///
    /// The request fails when this time has passed, or earlier if the next poll would be too late.
    /// [`Duration::ZERO`] disables polling, so that every 202 is returned unchanged.
    #[must_use]
    pub const fn follow_for(mut self, limit: Duration) -> Self {
        self.follow_for = limit;
        self
    }

    /// Sets the clock, for tests.
    #[must_use]
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// Sends the request until it gets a final response or the attempts are exhausted.
    async fn send(&self, request: Request, extensions: &mut Extensions, next: Next<'_>) -> Result<Response> {
        for attempt in 1.. {
            let Some(copy) = request.try_clone() else { break };
            let result = next.clone().run(copy, extensions).await;
            let Some(wait) = self.retry_delay(&result, attempt) else { return result };
            match result {
                Ok(response) => {
                    tracing::debug!(status = %response.status(), attempt, ?wait, "retrying the request")
                }
                // The error is not logged: it can contain the URL, which can contain a secret.
                Err(_) => tracing::debug!(attempt, ?wait, "no response; retrying the request"),
            }
            self.clock.sleep(wait).await;
        }
        next.run(request, extensions).await
    }

    /// Returns how long to wait before the next attempt, or `None` if `result` is final.
    fn retry_delay(&self, result: &Result<Response>, attempt: u32) -> Option<Duration> {
        let retry_after = match result {
            Ok(response) if is_replayed(response) => return None,
            Ok(response) if is_transient(response) => {
                crate::retry_after::read(response.headers(), &*self.clock).unwrap_or_default()
            }
            // The request or its response may have been lost. A request that could not be built is not retried.
            Err(Error::Reqwest(error)) if !is_permanent(error) => Duration::ZERO,
            _ => return None,
        };
        let wait = retry_after.max(self.backoff.delay(attempt));
        (attempt < self.attempts && retry_after <= self.max_wait).then_some(wait)
    }
}

#[async_trait]
impl Middleware for SameKey {
    async fn handle(
        &self,
        mut request: Request,
        extensions: &mut Extensions,
        next: Next<'_>,
    ) -> Result<Response> {
        let supplied_key = extensions.get::<OperationKey>();
        let has_key = request.headers().contains_key(&self.header);
        if supplied_key.is_none() && !has_key && ![Method::POST, Method::PATCH].contains(request.method()) {
            return next.run(request, extensions).await;
        }
        if !has_key && let Some(key) = supplied_key.cloned().unwrap_or_else(OperationKey::random).header() {
            // Set the key once, so that all attempts use the same one.
            request.headers_mut().insert(self.header.clone(), key);
        }
        if self.follow_for.is_zero() {
            return self.send(request, extensions, next).await;
        }
        let poll = PollTemplate::from_request(&request, &self.header);
        let response = self.send(request, extensions, next.clone()).await?;
        let follow =
            Follower { poll, limit: self.follow_for, backoff: self.backoff, clock: &*self.clock, next };
        follow.run(response, extensions).await
    }
}

impl fmt::Debug for SameKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { header, attempts, backoff, max_wait, follow_for, clock: _ } = self;
        f.debug_struct("SameKey")
            .field("header", header)
            .field("attempts", attempts)
            .field("backoff", backoff)
            .field("max_wait", max_wait)
            .field("follow_for", follow_for)
            .finish_non_exhaustive()
    }
}
