//! [`HttpDestination`], the relay destination that posts each message under an idempotency key.

mod builder;

use std::fmt;

use async_trait::async_trait;
use einmal::Password;
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Undelivered};
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderName, HeaderValue};

pub use self::builder::HttpDestinationBuilder;
use crate::outbound::request::{self, Post};
use crate::outbound::url::Url;
use crate::outbound::{Client, PostError, Refusal};

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// A [relay](einmal::relay) destination that sends each message as a POST, with its ID as the `Idempotency-Key`.
///
/// After a timeout or a crash, a message is sent again. Use this only for a receiver that remembers its keys for longer
/// than any outage, and call other APIs from a [job](einmal::jobs).
///
/// ```
/// use einmal::{MemoryStore, relay::Relay};
/// use einmal_http::HttpDestination;
///
/// let uplink = HttpDestination::post("http://collector.internal/readings")
///     .header("content-type", "application/json")
///     .bearer_file("/run/secrets/uplink-token")
///     .build()?;
/// let relay = Relay::builder(MemoryStore::default()).destination("uplink", uplink).build()?;
/// # Ok::<(), einmal::InvalidSetting>(())
/// ```
///
/// | response | result |
/// |---|---|
/// | 2xx | The message is delivered. |
/// | 400, 422, or 413 without `Retry-After` | The message is dead-lettered. |
/// | any other, or none | The destination is paused, and its messages wait without a time limit. |
///
/// `Retry-After` is honored for up to a day, and redirects are not followed. Logs and dead letters show only the URL's
/// scheme, host and port, and the response's status.
///
/// The message's headers and content type are forwarded, and CloudEvents attributes become `ce-…` headers. A message is
/// dead-lettered if one of its headers is invalid in HTTP or is reserved, such as `host`.
pub struct HttpDestination {
    url: Url,
    headers: HeaderMap,
    token: Option<Password>,
    client: Client,
    policy: DeliveryPolicy,
}

impl HttpDestination {
    /// Returns the request, or the reason why the message can never be sent.
    fn request(&self, message: &Outgoing, bearer: Option<HeaderValue>) -> Result<Post, String> {
        let mut post = request::post(&self.url, message, &[])?;
        let has_content_type = post.headers().contains_key(CONTENT_TYPE);
        let fixed = self.headers.iter().filter(|(name, _)| *name != CONTENT_TYPE || !has_content_type);
        let fixed = fixed.map(|(name, value)| (name.clone(), value.clone()));
        let key = request::header(IDEMPOTENCY_KEY.as_str(), message.id().to_string().as_bytes())?;
        for header in fixed.chain(bearer.map(|value| (AUTHORIZATION, value))).chain([key]) {
            request::set_header(&mut post, header)?;
        }
        Ok(post)
    }

    /// Reads the token's file, if there is one, and returns the value of the `authorization` header.
    async fn bearer(&self) -> Result<Option<HeaderValue>, String> {
        let Some(token) = &self.token else { return Ok(None) };
        let text = token.get().await.map_err(|error| format!("`bearer_file` has no token: {error}"))?;
        let token = text.strip_prefix("Bearer ").unwrap_or(&text);
        let mut value = HeaderValue::try_from(format!("Bearer {token}"))
            .map_err(|_| "`bearer_file` must contain only the token, on one line")?;
        value.set_sensitive(true);
        Ok(Some(value))
    }
}

#[async_trait]
impl Destination for HttpDestination {
    fn messaging_system(&self) -> &'static str {
        "http"
    }

    fn __private_target(&self) -> Option<String> {
        Some(format!("http {}", self.url))
    }

    fn policy(&self) -> DeliveryPolicy {
        self.policy
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        let deadline = self.client.deadline();
        let bearer = self.bearer().await.map_err(Undelivered::down)?;
        let request = self.request(message, bearer).map_err(Undelivered::rejected)?;
        self.client.post(&self.url, request, deadline, "credentials").await.map_err(|error| match error {
            PostError::Guarded(reason) | PostError::NoResponse(reason) => Undelivered::down(reason),
            PostError::Refused(Refusal { status, is_throttled: false, reason, .. })
                if matches!(status.as_u16(), 400 | 413 | 422) =>
            {
                Undelivered::rejected(reason)
            }
            PostError::Refused(Refusal { retry_after, reason, .. }) => {
                retry_after.into_iter().fold(Undelivered::down(reason), Undelivered::retry_after)
            }
        })
    }
}

/// Omits the headers, and all of the URL that can be secret.
impl fmt::Debug for HttpDestination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("HttpDestination");
        debug.field("origin", &self.url.origin).field("policy", &self.policy).finish_non_exhaustive()
    }
}
