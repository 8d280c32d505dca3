//! Webhook endpoints: a parsed URL with its signing secrets, and the trait that looks up customer endpoints.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use einmal::InvalidSetting;
use einmal::connect::{trimmed, unquoted};
use http::{HeaderValue, Uri};
use percent_encoding::percent_decode_str;
use sha2::{Digest, Sha256};
use url::Host;

use super::RefusedUrl;
use crate::webhook::providers::{MAX_SIGNATURES, signing_keys};

const MAX_URL: usize = 8 * 1024;

/// A webhook URL and the secrets that sign requests to it. `Debug` shows only the scheme, host and port.
///
/// ```no_run
/// use einmal_http::webhook::{Endpoint, WebhookDestination};
///
/// // Sign with both secrets until the receiver has switched to the new one.
/// let secrets = [std::env::var("NEW_SECRET")?, std::env::var("OLD_SECRET")?];
/// let endpoint = Endpoint::new("https://billing.example/hooks", secrets)?;
/// let destination = WebhookDestination::to(endpoint).build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Endpoint {
    pub(super) url: Url,
    pub(super) keys: Vec<Vec<u8>>,
}

impl Endpoint {
    /// Creates an endpoint with 1 to 8 `secrets`. Each secret adds a signature, which allows rotation.
    ///
    /// A secret is base64, optionally prefixed with `whsec_`. Any other text is used as it is. Whitespace and quotes
    /// around the URL or a secret are ignored. A user name and password in the URL are sent as `authorization:
    /// Basic`.
    ///
    /// # Errors
    /// Fails if the URL or a secret is invalid. The error contains neither of them.
    pub fn new<T: AsRef<str>>(
        url: impl AsRef<str>,
        secrets: impl IntoIterator<Item = T>,
    ) -> Result<Self, InvalidSetting> {
        let url = Url::parse(url.as_ref())?;
        let mut keys = Vec::new();
        for secret in secrets {
            let read = signing_keys(clean_pasted(secret.as_ref()));
            keys.extend(read.map_err(|problem| InvalidSetting::new("secrets", problem))?);
        }
        if !(1..=MAX_SIGNATURES).contains(&keys.len()) {
            let problem = format!("must contain 1 to {MAX_SIGNATURES} secrets, not {}", keys.len());
            return Err(InvalidSetting::new("secrets", problem));
        }
        Ok(Self { url, keys })
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Endpoint({})", self.url)
    }
}

/// An error from [`Endpoints`]. Its message appears in logs and dead letters, so keep URLs and secrets out of it.
pub type EndpointsError = Box<dyn std::error::Error + Send + Sync>;

/// Looks up your customers' endpoints by the name that a message has as its
/// [address](einmal::outbox::Message::address).
#[async_trait]
pub trait Endpoints: Send + Sync + 'static {
    /// Returns the endpoint with this name, or `None` if it does not exist or is disabled, which dead-letters the
    /// message.
    ///
    /// This is called for every delivery. URLs and secrets therefore stay out of the queue, and changes apply to
    /// messages that are already queued.
    ///
    /// # Errors
    /// Return an error if the lookup fails. The message is postponed, which does not count as an attempt.
    async fn find(&self, name: &str) -> Result<Option<Endpoint>, EndpointsError>;

    /// Called when the endpoint has responded with 410, possibly more than once.
    ///
    /// Disable the endpoint, so that [`find`](Self::find) returns `None`. The destination itself remembers the 410
    /// only for another minute, only in this process, and only for messages that were already queued.
    ///
    /// # Errors
    /// Return an error if the change could not be saved. This method is then called again for the endpoint's next
    /// message.
    async fn gone(&self, name: &str) -> Result<(), EndpointsError>;
}

#[async_trait]
impl<E: Endpoints + ?Sized> Endpoints for Arc<E> {
    async fn find(&self, name: &str) -> Result<Option<Endpoint>, EndpointsError> {
        (**self).find(name).await
    }

    async fn gone(&self, name: &str) -> Result<(), EndpointsError> {
        (**self).gone(name).await
    }
}

/// Removes the quotes and whitespace that often surround a pasted value.
fn clean_pasted(text: &str) -> &str {
    trimmed(unquoted(text))
}

/// An endpoint URL. It is parsed only once, so the host that is checked is the host that is connected to. `Display`
/// omits every part that can be secret.
#[derive(Clone)]
pub(super) struct Url {
    pub(super) is_https: bool,
    pub(super) host: Host,
    pub(super) port: u16,
    /// The scheme, host and port.
    pub(super) origin: Arc<str>,
    pub(super) host_header: HeaderValue,
    pub(super) path: Uri,
    pub(super) authorization: Option<HeaderValue>,
    /// The SHA-256 of the whole URL.
    pub(super) digest: [u8; 32],
}

impl Url {
    pub(super) fn parse(text: &str) -> Result<Self, RefusedUrl> {
        use RefusedUrl::Malformed;
        const SCHEME: RefusedUrl = Malformed("it must begin with `https://` or `http://`");
        const HOST: RefusedUrl = Malformed("its host is not a valid name or IP address");

        let text = clean_pasted(text);
        if text.len() > MAX_URL {
            return Err(Malformed("it is longer than 8 KiB"));
        }
        // The URL parser would silently join lines, and percent-encode any text that follows the URL.
        if text.contains(|it: char| it.is_whitespace() || it.is_control()) {
            return Err(Malformed("it contains a space or a line break; write a space as `%20`"));
        }
        let url = url::Url::parse(text).map_err(|error| match error {
            url::ParseError::RelativeUrlWithoutBase => SCHEME,
            url::ParseError::InvalidPort => Malformed(
                "its port is not a number up to 65535, or its password has an unescaped `/`, `?` or `#`",
            ),
            _ => HOST,
        })?;
        let is_https = match url.scheme() {
            "https" => true,
            "http" => false,
            _ => return Err(SCHEME),
        };
        let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
        let authority = format!("{}{port}", url.host_str().ok_or(HOST)?);
        let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
        let path = format!("{}{query}", url.path()).parse::<http::uri::PathAndQuery>();
        Ok(Self {
            is_https,
            host: url.host().ok_or(HOST)?.to_owned(),
            port: url.port_or_known_default().filter(|port| *port != 0).ok_or(Malformed("its port is 0"))?,
            origin: format!("{}://{authority}", url.scheme()).into(),
            host_header: HeaderValue::from_str(&authority).map_err(|_| HOST)?,
            path: path
                .map_err(|_| Malformed("its path has a character that must be escaped with `%`"))?
                .into(),
            authorization: basic_authorization(&url),
            digest: Sha256::digest(url.as_str()).into(),
        })
    }
}

/// Returns the `Basic` authorization header for the credentials in `url`, if it has any.
fn basic_authorization(url: &url::Url) -> Option<HeaderValue> {
    if url.username().is_empty() && url.password().is_none() {
        return None;
    }
    let credentials = format!("{}:{}", url.username(), url.password().unwrap_or_default());
    let credentials: Vec<u8> = percent_decode_str(&credentials).collect();
    let mut value = HeaderValue::try_from(format!("Basic {}", STANDARD.encode(credentials))).ok()?;
    value.set_sensitive(true);
    Some(value)
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.origin)
    }
}
