//! Connection settings that all adapters and stores share: passwords, TLS certificates and address validation.

pub(crate) mod address;
mod any_address;
pub(crate) mod certificate_advice;
pub(crate) mod environment;
pub(crate) mod handshake;
mod password;
pub(crate) mod pem;
#[cfg(feature = "rustls")]
pub(crate) mod renewal;
#[cfg(feature = "rustls")]
pub(crate) mod rustls_config;
pub(crate) mod tls;

pub use password::{NoPassword, Password};
pub use tls::Tls;

/// Trims the whitespace and byte order mark that often surround a value read from a file.
#[must_use]
pub fn trimmed(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')
}

/// Like [`trimmed`], but also removes the quotes that an env file can leave around a value.
#[doc(hidden)]
#[must_use]
pub fn unquoted(text: &str) -> &str {
    let text = trimmed(text);
    ['"', '\''].iter().find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote)).unwrap_or(text)
}
