//! The URL of a destination or a proxy.

use std::fmt;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use einmal::connect::{trimmed, unquoted};
use http::{HeaderValue, Uri};
use percent_encoding::percent_decode_str;
use sha2::{Digest, Sha256};
use url::Host;

use super::guard::RefusedUrl;

const MAX_URL: usize = 8 * 1024;

/// Removes the quotes and whitespace that often surround a pasted value.
pub(crate) fn clean_pasted(text: &str) -> &str {
    trimmed(unquoted(text))
}

/// An endpoint URL. It is parsed only once, so the host that is checked is the host that is connected to. `Display`
/// omits every part that can be secret.
#[derive(Clone)]
pub(crate) struct Url {
    pub(crate) is_https: bool,
    pub(crate) host: Host,
    pub(crate) port: u16,
    /// The scheme, host and port.
    pub(crate) origin: Arc<str>,
    pub(crate) host_header: HeaderValue,
    pub(crate) path: Uri,
    pub(crate) authorization: Option<HeaderValue>,
    /// The SHA-256 of the whole URL.
    pub(crate) digest: [u8; 32],
}

impl Url {
    pub(crate) fn parse(text: &str) -> Result<Self, RefusedUrl> {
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
