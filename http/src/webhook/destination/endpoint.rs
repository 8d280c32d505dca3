//! Where a webhook goes, and what it is signed with.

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

/// A URL, and the secrets that sign what is sent there. `Debug` shows its scheme, host and port.
#[derive(Clone)]
pub struct Endpoint {
    pub(super) url: Url,
    pub(super) keys: Vec<Vec<u8>>,
}

impl Endpoint {
    /// Each of 1 to 8 `secrets` signs, so that one can take the place of another. A secret is base64, with `whsec_` before it or
    /// not; other text signs as it stands. White space and quotes around a URL or a secret do no harm.
    ///
    /// A user and a password in the URL are sent as `authorization: Basic`.
    ///
    /// # Errors
    /// When the URL or a secret can't be used. It repeats neither.
    pub fn new<T: AsRef<str>>(
        url: impl AsRef<str>,
        secrets: impl IntoIterator<Item = T>,
    ) -> Result<Self, InvalidSetting> {
        let (url, mut keys) = (Url::parse(url.as_ref())?, Vec::new());
        for secret in secrets {
            let read = signing_keys(clean_pasted(secret.as_ref()));
            keys.extend(read.map_err(|problem| InvalidSetting::new("secrets", problem))?);
        }
        if !(1..=MAX_SIGNATURES).contains(&keys.len()) {
            let problem = format!("must be 1 to {MAX_SIGNATURES}, not {}", keys.len());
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

/// Why [`Endpoints`] has no answer. Its words go into logs and dead letters: keep URLs and secrets out.
pub type EndpointsError = Box<dyn std::error::Error + Send + Sync>;

/// Your customers' endpoints, by the names that messages have as their [address](einmal::outbox::Message::address).
#[async_trait]
pub trait Endpoints: Send + Sync + 'static {
    /// Asked for each delivery, so that no URL and no secret is in the queue, and a change holds for what waits there.
    /// `None` says that there is no such endpoint, or that it is turned off: the message becomes a dead letter.
    ///
    /// # Errors
    /// When that is not known now. The message waits, uncharged.
    async fn find(&self, name: &str) -> Result<Option<Endpoint>, EndpointsError>;

    /// The endpoint has answered 410. Turn it off, so that [`find`](Self::find) says `None`: the destination itself remembers
    /// it for a minute more, and in this process only. It can be told more than once.
    ///
    /// # Errors
    /// When that could not be noted. The endpoint is not called, and this is told again with its next message.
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

fn clean_pasted(text: &str) -> &str {
    trimmed(unquoted(text))
}

/// Read once: what is checked is what is connected to. `Display` leaves out all that can be a secret.
#[derive(Clone)]
pub(super) struct Url {
    pub(super) is_https: bool,
    pub(super) host: Host,
    pub(super) port: u16,
    /// Scheme, host and port.
    pub(super) origin: Arc<str>,
    pub(super) host_header: HeaderValue,
    pub(super) path: Uri,
    pub(super) authorization: Option<HeaderValue>,
    /// Of all of it.
    pub(super) digest: [u8; 32],
}

impl Url {
    pub(super) fn parse(text: &str) -> Result<Self, RefusedUrl> {
        use RefusedUrl::Malformed;
        const SCHEME: RefusedUrl = Malformed("it must begin with `https://` or `http://`");
        const HOST: RefusedUrl = Malformed("its host is no name and no address");

        let text = clean_pasted(text);
        if text.len() > MAX_URL {
            return Err(Malformed("it is longer than 8 KiB"));
        }
        // The parser would join two lines, and escape the words behind a URL.
        if text.contains(|it: char| it.is_whitespace() || it.is_control()) {
            return Err(Malformed("it has a space or a line break in it; write a space as `%20`"));
        }
        let url = url::Url::parse(text).map_err(|error| match error {
            url::ParseError::RelativeUrlWithoutBase => SCHEME,
            url::ParseError::InvalidPort => {
                Malformed("its port is no number up to 65535, or its password has a `/`, `?` or `#` that is not escaped")
            }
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
            authorization: basic(&url),
            digest: Sha256::digest(url.as_str()).into(),
        })
    }
}

fn basic(url: &url::Url) -> Option<HeaderValue> {
    if url.username().is_empty() && url.password().is_none() {
        return None;
    }
    let both = format!("{}:{}", url.username(), url.password().unwrap_or_default());
    let both: Vec<u8> = percent_decode_str(&both).collect();
    let mut value = HeaderValue::try_from(format!("Basic {}", STANDARD.encode(both))).ok()?;
    value.set_sensitive(true);
    Some(value)
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.origin)
    }
}
