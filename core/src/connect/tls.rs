//! [`Tls`]: the trusted certificate authorities and the client certificate of an encrypted connection.

use std::fmt;

use super::pem::Pem;
use crate::error::InvalidSetting;

/// TLS certificates for a connection. They require the adapter's `tls` feature. By default, the system's root
/// certificates are trusted and the client presents no certificate.
///
/// The methods take PEM text, so a renewed certificate needs a restart. PostgreSQL, RabbitMQ, NATS and MQTT follow a
/// renewal if the address or an environment variable names the files instead.
///
/// `Debug` does not show the private key.
///
/// # Examples
///
/// ```no_run
/// use std::fs::read_to_string;
///
/// use einmal::Tls;
///
/// // Mutual TLS with a private certificate authority. The arguments are PEM text, not paths.
/// let tls = Tls::default()
///     .trust_only(read_to_string("ca.pem")?)
///     .identity(read_to_string("client.pem")?, read_to_string("client.key")?);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Default)]
#[must_use]
pub struct Tls {
    /// The certificate authorities that the user has set.
    pub(super) authorities: Option<Pem>,
    /// Whether the system's roots are trusted too. `None` uses the adapter's default.
    pub(super) with_system: Option<bool>,
    /// The client certificate and its private key.
    pub(super) identity: Option<(Pem, Pem)>,
}

/// The root certificates that an adapter must trust.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Roots<'a> {
    /// The user's certificates, in PEM format.
    pub own: Option<&'a str>,
    /// Whether the system's root certificates are trusted.
    pub system: bool,
}

impl Tls {
    /// Trusts these PEM certificates instead of the system's roots.
    pub fn trust_only(self, authorities: impl Into<String>) -> Self {
        trust_only_pem(self, Pem::from_text(&authorities.into()))
    }

    /// Trusts these PEM certificates in addition to the system's roots.
    pub fn trust_also(self, authorities: impl Into<String>) -> Self {
        trust_also_pem(self, Pem::from_text(&authorities.into()))
    }

    /// Behaves like [`trust_also`](Self::trust_also) for RabbitMQ, and like [`trust_only`](Self::trust_only) for
    /// other adapters. Prefer those two methods.
    pub fn trust(self, authorities: impl Into<String>) -> Self {
        Self { authorities: Some(Pem::from_text(&authorities.into())), with_system: None, ..self }
    }

    /// Sets the client certificate (or chain) and its unencrypted private key, both in PEM format.
    pub fn identity(self, certificate: impl Into<String>, key: impl Into<String>) -> Self {
        with_identity_pem(self, Pem::from_text(&certificate.into()), Pem::from_text(&key.into()))
    }

    /// Returns the roots to trust. `system_by_default` is whether [`trust`](Self::trust) includes the system's roots
    /// for the calling adapter.
    #[doc(hidden)]
    #[must_use]
    pub fn roots(&self, system_by_default: bool) -> Roots<'_> {
        let own = self.authorities.as_ref().map(Pem::text);
        Roots { own, system: own.is_none() || self.with_system.unwrap_or(system_by_default) }
    }

    /// Returns the client certificate and its private key.
    #[doc(hidden)]
    #[must_use]
    pub fn certificate_and_key(&self) -> Option<(&str, &str)> {
        self.identity.as_ref().map(|(certificate, key)| (certificate.text(), key.text()))
    }

    /// Validates the settings. Adapters call this when they are built. `unencrypted_reason` explains why the
    /// connection is not encrypted, and is `None` if it is encrypted.
    ///
    /// # Errors
    /// Fails if certificates are set for an unencrypted connection, or if a certificate or key is not in PEM format.
    #[doc(hidden)]
    pub fn check(&self, unencrypted_reason: Option<&str>) -> Result<(), InvalidSetting> {
        let key = self.certificate_and_key().map(|(_, key)| key);
        let certificate = self.identity.as_ref().map(|(certificate, _)| certificate);
        let mut certificates = self.authorities.iter().chain(certificate).peekable();
        let has_certificate = certificates.peek().is_some();
        let malformed = certificates.find(|pem| !pem.text().contains("CERTIFICATE-----"));
        let problem = match (unencrypted_reason, malformed.map(Pem::setting)) {
            (Some(reason), _) if has_certificate => &format!("has no effect: {reason}"),
            (_, Some(Some(setting))) => &format!(
                "has a certificate that is not in PEM format: the file of `{setting}` is empty or has another format"
            ),
            (_, Some(None)) => {
                "has a certificate that is not in PEM format: pass the text that begins with `-----BEGIN CERTIFICATE`, \
                 not a file name"
            }
            _ if key.is_some_and(|key| !key.contains("PRIVATE KEY-----") || key.contains("ENCRYPTED")) => {
                "has a key that is encrypted or not in PEM format: convert it with `openssl pkey`"
            }
            _ => return Ok(()),
        };
        Err(InvalidSetting::new("tls", problem))
    }
}

/// Like [`Tls::trust_only`], for certificates that may come from a file.
pub fn trust_only_pem(tls: Tls, authorities: Pem) -> Tls {
    Tls { authorities: Some(authorities), with_system: Some(false), ..tls }
}

/// Like [`Tls::trust_also`], for certificates that may come from a file.
pub fn trust_also_pem(tls: Tls, authorities: Pem) -> Tls {
    Tls { authorities: Some(authorities), with_system: Some(true), ..tls }
}

/// Like [`Tls::identity`], for a certificate and a key that may come from files.
pub fn with_identity_pem(tls: Tls, certificate: Pem, key: Pem) -> Tls {
    Tls { identity: Some((certificate, key)), ..tls }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let authorities = self.authorities.is_some();
        let identity = self.identity.is_some();
        f.debug_struct("Tls").field("authorities", &authorities).field("identity", &identity).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEM: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";

    #[test]
    fn only_trust_depends_on_the_adapter_default() {
        let system = |tls: Tls| [true, false].map(|system_by_default| tls.roots(system_by_default).system);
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
        let error_text =
            |tls: Tls, unencrypted_reason| tls.check(unencrypted_reason).unwrap_err().to_string();
        assert!(error_text(Tls::default().trust_only("/etc/ca.pem"), None).contains("not a file name"));
        assert!(
            error_text(Tls::default().identity(PEM, "-----BEGIN ENCRYPTED PRIVATE KEY-----"), None)
                .contains("encrypted")
        );
        let empty_file = tempfile::NamedTempFile::new().unwrap();
        let roots = Pem::from_file("sslrootcert", empty_file.path(), "");
        assert!(error_text(trust_only_pem(Tls::default(), roots), None).contains("`sslrootcert` is empty"));
        assert_eq!(error_text(Tls::default().trust_only(PEM), Some("why")), "tls has no effect: why");
    }
}
