//! Builds a rustls client configuration from [`Tls`].

use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

use super::Tls;
use crate::error::InvalidSetting;

/// What to do with one of the user's root certificates that rustls can't use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnusableRoot {
    /// Skip it, because a provider's certificate bundle can contain such certificates.
    Skip,
    /// Refuse the settings.
    Refuse,
}

/// Returns a configuration that verifies the server against [`root_store`], and presents the client certificate if one is set.
///
/// # Errors
/// When a certificate or the key is invalid, or no root certificate is trusted.
pub fn client_config(tls: &Tls, unusable: UnusableRoot) -> Result<ClientConfig, InvalidSetting> {
    client_config_with_roots(tls, root_store(tls, unusable)?)
}

/// Like [`client_config`], but trusts `roots`, which may be empty.
///
/// # Errors
/// When the client certificate or its key is invalid.
pub fn client_config_with_roots(tls: &Tls, roots: RootCertStore) -> Result<ClientConfig, InvalidSetting> {
    // The provider is explicit, because a process that links two providers has no default.
    #[allow(deprecated, reason = "ring has no post-quantum algorithms, but aws-lc takes minutes to build")]
    let client = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|_| invalid("has no supported TLS version"))?
        .with_root_certificates(roots);
    let Some((certificate, key)) = tls.certificate_and_key() else { return Ok(client.with_no_client_auth()) };
    let key =
        PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| invalid("has an invalid private key"))?;
    let client = client.with_client_auth_cert(parse_certificates(certificate)?, key);
    client.map_err(|_| invalid("has a key and a certificate that don't belong together"))
}

/// Returns the root certificates that `tls` trusts.
///
/// # Errors
/// When a certificate is invalid, or no root certificate is trusted.
pub fn root_store(tls: &Tls, unusable: UnusableRoot) -> Result<RootCertStore, InvalidSetting> {
    let trusted = tls.roots(false);
    let mut roots = RootCertStore::empty();
    let own = trusted.own.map(parse_certificates).transpose()?.unwrap_or_default();
    let (_, skipped) = roots.add_parsable_certificates(own);
    if skipped > 0 && unusable == UnusableRoot::Refuse {
        return Err(malformed_certificate());
    }
    if trusted.system {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    if roots.is_empty() {
        return Err(invalid(
            "has no trusted root certificate; install the system's roots (`ca-certificates`), or set one with `trust_only`",
        ));
    }
    Ok(roots)
}

/// Returns whether `pem` is well-formed, and has a certificate that can be a root.
pub(super) fn has_usable_root(pem: &str) -> bool {
    parse_certificates(pem).is_ok_and(|parsed| RootCertStore::empty().add_parsable_certificates(parsed).0 > 0)
}

fn parse_certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, InvalidSetting> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    parsed.ok().filter(|parsed| !parsed.is_empty()).ok_or_else(malformed_certificate)
}

fn malformed_certificate() -> InvalidSetting {
    invalid("has a malformed certificate")
}

fn invalid(problem: &str) -> InvalidSetting {
    InvalidSetting::new("tls", problem)
}
