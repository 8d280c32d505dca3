//! The builder of `HttpDestination`, and the validation of its settings.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use einmal::connect::trimmed;
use einmal::relay::DeliveryPolicy;
use einmal::{InvalidSetting, Password, SystemClock, Tls};
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName, HeaderValue};

use super::{HttpDestination, IDEMPOTENCY_KEY};
use crate::outbound::guard::AddressGuard;
use crate::outbound::proxy::Proxy;
use crate::outbound::request::RESERVED_HEADERS;
use crate::outbound::url::Url;
use crate::outbound::{Client, Route};

/// More concurrent requests could flood a receiver that has just recovered.
const AT_ONCE: usize = 16;

impl HttpDestination {
    /// Returns a builder for a destination that posts to `url`. A user name and password in the URL are sent as
    /// `authorization: Basic`.
    pub fn post(url: impl Into<String>) -> HttpDestinationBuilder {
        HttpDestinationBuilder {
            url: url.into(),
            headers: Vec::new(),
            token: None,
            tls: Tls::default(),
            proxy: None,
            policy: DeliveryPolicy { at_once: AT_ONCE, ..DeliveryPolicy::default() },
        }
    }
}

/// Builds an [`HttpDestination`].
#[must_use]
pub struct HttpDestinationBuilder {
    url: String,
    headers: Vec<(String, String)>,
    token: Option<Password>,
    tls: Tls,
    proxy: Option<String>,
    policy: DeliveryPolicy,
}

impl HttpDestinationBuilder {
    /// Sends this header with every request, such as a fixed token. Its value is never shown.
    ///
    /// It replaces a message's own header of that name, except that a `content-type` applies only to messages that have
    /// none.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Sends the token in this file as `authorization: Bearer`. The file is read for each request, so another program can
    /// renew it. While it is unreadable or empty, the messages wait as in an outage.
    pub fn bearer_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.token = Some(Password::file(path));
        self
    }

    /// Sets the trusted roots and the client certificate for an `https` URL. By default the system's roots are trusted.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = tls;
        self
    }

    /// Sends all requests through the HTTP proxy at `url`, such as `http://user:password@proxy:3128`, which must allow
    /// `CONNECT` to the receiver's port. By default no proxy is used, even if `HTTPS_PROXY` is set.
    pub fn proxy(mut self, url: impl Into<String>) -> Self {
        self.proxy = Some(url.into());
        self
    }

    /// Replaces the delivery policy, which is `DeliveryPolicy::default()` with `at_once: 16` unless you set it.
    pub const fn policy(mut self, policy: DeliveryPolicy) -> Self {
        self.policy = policy;
        self
    }

    /// Builds the destination without connecting.
    ///
    /// # Errors
    /// Returns the first setting that is invalid, or that contradicts another. The error contains no secret.
    pub fn build(self) -> Result<HttpDestination, InvalidSetting> {
        let Self { url, headers, token, tls, proxy, policy } = self;
        policy.check()?;
        let url = Url::parse(&url)?;
        let headers = header_map(&headers)?;
        let logins = [url.authorization.is_some(), headers.contains_key(AUTHORIZATION), token.is_some()];
        if logins.into_iter().filter(|is_set| *is_set).count() > 1 {
            let problem = "has several sources: keep only one of the URL's user, `header` and `bearer_file`";
            return Err(InvalidSetting::new("authorization", problem));
        }
        let proxy = proxy.map(|url| Proxy::new(&url, /* resolves_hosts */ true)).transpose()?;
        let route =
            Route { guard: AddressGuard::allow_all(), proxy, tls: &tls, is_plain_http: !url.is_https };
        let client = Client::new(route, &policy, Arc::new(SystemClock))?;
        Ok(HttpDestination { url, headers, token, client, policy })
    }
}

fn header_map(headers: &[(String, String)]) -> Result<HeaderMap, InvalidSetting> {
    let invalid = |problem: String| InvalidSetting::new("header", problem);
    let mut map = HeaderMap::new();
    for (name, value) in headers {
        // An invalid name may be a whole header line, with its secret.
        let name = HeaderName::try_from(trimmed(name)).map_err(|_| {
            invalid("has an invalid name: pass it without a colon, spaces or its value".to_owned())
        })?;
        if name == IDEMPOTENCY_KEY || RESERVED_HEADERS.contains(&name.as_str()) {
            return Err(invalid(format!("`{name}` is set by the destination: remove that call")));
        }
        let mut value = HeaderValue::try_from(trimmed(value)).map_err(|_| {
            invalid(format!("`{name}` has a line break or another control character in its value"))
        })?;
        value.set_sensitive(true);
        if !matches!(map.try_insert(&name, value), Ok(None)) {
            return Err(invalid(format!("`{name}` is set twice: join the values, or remove one call")));
        }
    }
    Ok(map)
}

/// Omits the URLs and the headers.
impl fmt::Debug for HttpDestinationBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpDestinationBuilder").field("policy", &self.policy).finish_non_exhaustive()
    }
}
