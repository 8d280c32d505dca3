//! Reads and writes the cookies of the admin page. They have no `Path`, so the browser limits them to the router's
//! mount path.

use axum::http::header::{COOKIE, ORIGIN};
use axum::http::request::Parts;
use sha2::{Digest, Sha256};

use crate::admin::Site;
use crate::origin;

/// One cookie, as it is named and protected for one request.
pub(crate) struct Cookie {
    name: String,
    is_https: bool,
}

impl Cookie {
    pub(crate) fn session(site: &Site, request: &Parts) -> Self {
        Self::new("einmal-admin-", site, request)
    }

    pub(crate) fn notice(site: &Site, request: &Parts) -> Self {
        Self::new("einmal-notice-", site, request)
    }

    /// The name depends on store and host, so that two admin UIs on one machine do not overwrite each other's cookies.
    fn new(prefix: &str, site: &Site, request: &Parts) -> Self {
        let hash = Sha256::digest([&site.name, origin::host(request).unwrap_or_default()].join("\0"));
        let name = hash.iter().take(4).fold(prefix.to_owned(), |name, byte| format!("{name}{byte:02x}"));
        let is_https =
            request.headers.get(ORIGIN).is_some_and(|origin| origin.as_bytes().starts_with(b"https:"));
        Self { name, is_https }
    }

    /// Returns the values that the request has for this cookie.
    pub(crate) fn values(&self, request: &Parts) -> Vec<String> {
        let prefix = format!("{}=", self.name);
        let mut values = Vec::new();
        for header in request.headers.get_all(COOKIE) {
            let cookies = String::from_utf8_lossy(header.as_bytes());
            values.extend(
                cookies
                    .split(';')
                    .filter_map(|cookie| cookie.trim().strip_prefix(&prefix))
                    .map(str::to_owned),
            );
        }
        values
    }

    /// Returns the `Set-Cookie` value that sets this cookie.
    pub(crate) fn set(&self, value: &str, seconds: u64) -> String {
        let secure = if self.is_https { "; Secure" } else { "" };
        format!("{}={value}; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}", self.name)
    }

    /// Returns the `Set-Cookie` value that deletes this cookie.
    pub(crate) fn delete(&self) -> String {
        self.set("", 0)
    }
}
