//! The middleware of reqwest that sends a request again.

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
use super::retryable::{is_permanent, is_transient, is_replayed};
use super::follow::Follower;
use super::poll::PollTemplate;

/// Gives each operation its key, and sends it again under that key until there is an answer.
///
/// | answer | what follows |
/// |---|---|
/// | none: no connection, a timeout, a response that breaks off in its head | sent again after a back-off |
/// | 409, 429, 503, and the 502 and 504 of proxies | the same, and not before its `retry-after` |
/// | 202 with `operation-location` and `location` | followed: see [long operations](#long-operations) |
/// | any that says `idempotent-replayed: true` | returned: it is stored, and would come again |
/// | every other, 422 (the key was used for something else) among them | returned |
///
/// It covers POST and PATCH, and any request that has an [`OperationKey`] or the header already. The last answer, or
/// the last error, is returned when no attempt is left, and at once when the body is a stream, which can't be sent
/// twice, or when `retry-after` is longer than [`max_wait`](Self::max_wait).
///
/// **Only for servers that know the header**, as all behind Einmal's own layer do: any other has a second effect when the
/// answer to the first request is lost. Some have another [`header_name`](Self::header_name); some want their key in the
/// body, and are not for this.
///
/// When all attempts have failed it is not known whether there was an effect. Only an [`OperationKey`] of yours can be sent
/// again later; a random one is gone with the call.
///
/// Put it outside of whatever else sends requests again: each layer would multiply the attempts of the other.
///
/// # Long operations
/// A 202 with both `operation-location` and `location` says that the work goes on. `location` is then asked with GET until
/// it has the final response, and `send` returns that. Any other 202 is returned as it is.
///
/// | answer to a poll | what follows |
/// |---|---|
/// | such a 202 | asked again after its `retry-after`, and a second at least |
/// | any other that says `idempotent-replayed: true` | returned, whatever its status, with the `url()` of the first 202 |
/// | none within a minute, an error, 408, 409, 429, 5xx | asked again, after a back-off too; no attempt is used up |
/// | every other, as 401 or 404 | not the operation's: the last 202 is returned |
///
/// The last 202 is also returned when [`follow_for`](Self::follow_for) has passed. **It means accepted, outcome not
/// known**, though `error_for_status` lets it pass. Ask its addresses later, or send the request again under the same key.
///
/// - **Credentials.** A poll has the request's headers, without the key, `content-*`, `if-*`, `prefer` and the like. It
///   has neither its body nor its query. A 202 that names another origin (scheme, host, port) than the request's is not
///   followed.
/// - **Timeouts.** That of the request or the client counts for each poll anew, not for all together.
/// - **Redirects.** reqwest follows a stored redirect before any middleware sees it. What it leads to is returned if
///   `operation-location` says that the operation has ended, so a proxy's login page is not taken for the result. reqwest
///   follows it from the result's address and always with GET. On the way to another origin it drops `authorization` and
///   `cookie`, but no custom header, and names that address as `referer`. With `redirect::Policy::none()` none of this
///   happens, and you get the stored redirect itself.
/// - **Order.** Middleware added after this one sees each poll: put there what signs requests or renews tokens. What is
///   added before it sees one request and its final response.
///
/// # Cancel safety
/// Dropped while it waits for an answer, a request may have had its effect, and an accepted operation goes on. Send it
/// again under the same key.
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
    /// 5 attempts, with up to 500 ms before the second, twice as much before each further one, and up to 30 s. A 202 is
    /// followed for an hour.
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
    /// The name of the header, `idempotency-key` unless set.
    #[must_use]
    pub fn header_name(mut self, name: HeaderName) -> Self {
        self.header = name;
        self
    }

    /// How often a request is sent at most.
    ///
    /// # Errors
    /// When it is 0.
    pub fn attempts(mut self, attempts: u32) -> std::result::Result<Self, InvalidSetting> {
        if attempts == 0 {
            return Err(InvalidSetting::new("attempts", "must be at least 1, not 0"));
        }
        self.attempts = attempts;
        Ok(self)
    }

    /// The waits between attempts, and between polls that fail.
    #[must_use]
    pub const fn backoff(mut self, backoff: Backoff) -> Self {
        self.backoff = backoff;
        self
    }

    /// The longest `retry-after` that is waited for between attempts, 30 s unless set.
    #[must_use]
    pub const fn max_wait(mut self, wait: Duration) -> Self {
        self.max_wait = wait;
        self
    }

    /// How long a 202 is [followed](#long-operations), from its arrival: an hour unless set. Then the last 202 is
    /// returned; sooner, when the next poll would be too late.
    ///
    /// [`Duration::ZERO`] switches following off: every 202 is returned as it is.
    #[must_use]
    pub const fn follow_for(mut self, limit: Duration) -> Self {
        self.follow_for = limit;
        self
    }

    /// Where time comes from, for tests.
    #[must_use]
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// Sends it until there is an answer, or no attempt is left.
    async fn send(&self, request: Request, extensions: &mut Extensions, next: Next<'_>) -> Result<Response> {
        for attempt in 1.. {
            let Some(copy) = request.try_clone() else { break };
            let result = next.clone().run(copy, extensions).await;
            let Some(wait) = self.wait(&result, attempt) else { return result };
            match result {
                Ok(response) => {
                    tracing::debug!(status = %response.status(), attempt, ?wait, "sending it again")
                }
                // Its text can hold the address, and that a secret.
                Err(_) => tracing::debug!(attempt, ?wait, "no answer; sending it again"),
            }
            self.clock.sleep(wait).await;
        }
        next.run(request, extensions).await
    }

    /// How long to wait before the next attempt; `None` when this answer is the last.
    fn wait(&self, result: &Result<Response>, attempt: u32) -> Option<Duration> {
        let retry_after = match result {
            Ok(response) if is_replayed(response) => return None,
            Ok(response) if is_transient(response.status()) => {
                crate::retry_after::read(response.headers(), &*self.clock).unwrap_or_default()
            }
            // It may have been sent, or its answer be lost. What could not be built will not be built next time either.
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
        let chosen = extensions.get::<OperationKey>();
        let has_key = request.headers().contains_key(&self.header);
        if chosen.is_none() && !has_key && ![Method::POST, Method::PATCH].contains(request.method()) {
            return next.run(request, extensions).await;
        }
        if !has_key && let Some(key) = chosen.cloned().unwrap_or_else(OperationKey::random).header() {
            // Fixed here, before the first attempt.
            request.headers_mut().insert(self.header.clone(), key);
        }
        if self.follow_for.is_zero() {
            return self.send(request, extensions, next).await;
        }
        let poll = PollTemplate::from_request(&request, &self.header);
        let response = self.send(request, extensions, next.clone()).await?;
        let follow =
            Follower { poll, limit: self.follow_for, backoff: self.backoff, clock: &*self.clock, next };
        Ok(follow.run(response, extensions).await)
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
