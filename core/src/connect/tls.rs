//! What an encrypted connection is trusted by, and what the client shows.

use std::fmt;

use super::unquoted;
use crate::error::InvalidSetting;

/// Certificates of an encrypted connection; it needs the adapter's feature `tls`. By default the system's roots are
/// trusted, and the client shows no certificate.
///
/// `Debug` shows no key.
#[derive(Clone, Default)]
#[must_use]
pub struct Tls {
    authorities: Option<String>,
    /// `None` leaves it to the adapter.
    with_system: Option<bool>,
    identity: Option<(String, String)>,
}

/// For adapters: who vouches for a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Roots<'a> {
    /// The user's own, in PEM.
    pub own: Option<&'a str>,
    /// Whether the system's do.
    pub system: bool,
}

impl Tls {
    /// Trusts these certificates, in PEM, and not the system's.
    pub fn trust_only(self, authorities: impl Into<String>) -> Self {
        Self { with_system: Some(false), ..self.trust(authorities) }
    }

    /// Trusts these certificates, in PEM, beside the system's.
    pub fn trust_also(self, authorities: impl Into<String>) -> Self {
        Self { with_system: Some(true), ..self.trust(authorities) }
    }

    /// The older word: [`trust_also`](Self::trust_also) for RabbitMQ, [`trust_only`](Self::trust_only) elsewhere.
    pub fn trust(self, authorities: impl Into<String>) -> Self {
        Self { authorities: Some(pem(&authorities.into())), with_system: None, ..self }
    }

    /// Shows this certificate (or chain), with its unencrypted key, both in PEM.
    pub fn identity(self, certificate: impl Into<String>, key: impl Into<String>) -> Self {
        Self { identity: Some((pem(&certificate.into()), pem(&key.into()))), ..self }
    }

    /// For adapters: who is trusted. `also` is what [`trust`](Self::trust) means there.
    #[must_use]
    pub fn roots(&self, also: bool) -> Roots<'_> {
        let own = self.authorities.as_deref();
        Roots { own, system: own.is_none() || self.with_system.unwrap_or(also) }
    }

    /// For adapters: the client's certificate and key.
    #[must_use]
    pub fn certificate_and_key(&self) -> Option<(&str, &str)> {
        self.identity.as_ref().map(|(certificate, key)| (certificate.as_str(), key.as_str()))
    }

    /// For adapters, when they are built. `plain` says why the connection is not encrypted, if it is not.
    ///
    /// # Errors
    /// When something is set that is of no use, or is no PEM.
    pub fn check(&self, plain: Option<&str>) -> Result<(), InvalidSetting> {
        let (certificate, key) = self.certificate_and_key().unzip();
        let mut certificates = self.authorities.as_deref().into_iter().chain(certificate).peekable();
        let problem = match plain {
            Some(reason) if certificates.peek().is_some() => &format!("is of no use: {reason}"),
            _ if certificates.any(|text| !text.contains("CERTIFICATE-----")) => {
                "has no certificate in PEM where one is due: give the text that begins with `-----BEGIN CERTIFICATE`, \
                 not a file's name"
            }
            _ if key.is_some_and(|key| !key.contains("PRIVATE KEY-----") || key.contains("ENCRYPTED")) => {
                "has a key that is none in PEM, or is encrypted: `openssl pkey` writes one that is not"
            }
            _ => return Ok(()),
        };
        Err(InvalidSetting::new("tls", problem))
    }
}

/// In a variable of the environment its line breaks often stand as `\n`.
fn pem(text: &str) -> String {
    let text = unquoted(text).replace("\\r\\n", "\n").replace("\\n", "\n");
    text.lines().flat_map(|line| [line.trim(), "\n"]).collect()
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (authorities, identity) = (self.authorities.is_some(), self.identity.is_some());
        f.debug_struct("Tls").field("authorities", &authorities).field("identity", &identity).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEM: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";

    #[test]
    fn only_trust_depends_on_the_adapter_default() {
        let system = |tls: Tls| [true, false].map(|also| tls.roots(also).system);
        assert_eq!(system(Tls::default()), [true, true]);
        assert_eq!(system(Tls::default().trust_also(PEM)), [true, true]);
        assert_eq!(system(Tls::default().trust_only(PEM)), [false, false]);
        assert_eq!(system(Tls::default().trust(PEM)), [true, false]);
    }

    #[test]
    fn pem_text_is_normalized_and_invalid_pem_is_refused() {
        for text in [format!("{PEM:?}"), format!("\u{feff}{PEM}"), PEM.replace('\n', "\r\n  ")] {
            assert_eq!(Tls::default().trust_only(text).roots(false).own, Some(PEM));
        }
        let error_text = |tls: Tls, plain| tls.check(plain).unwrap_err().to_string();
        assert!(error_text(Tls::default().trust_only("/etc/ca.pem"), None).contains("not a file's name"));
        assert!(
            error_text(Tls::default().identity(PEM, "-----BEGIN ENCRYPTED PRIVATE KEY-----"), None)
                .contains("encrypted")
        );
        assert_eq!(error_text(Tls::default().trust_only(PEM), Some("why")), "tls is of no use: why");
    }
}
