//! What an encrypted connection is trusted by, and what the client shows.

use std::fmt;

use einmal::InvalidSetting;

use crate::session::Manager;

/// For addresses with `sslmode=require`; needs the feature `tls`. By default the system's certificates are trusted, and
/// the client shows none. The server's name is always checked too.
///
/// `Debug` shows no key.
#[derive(Clone, Default)]
#[must_use]
pub struct Tls {
    authorities: Option<String>,
    identity: Option<(String, String)>,
}

impl Tls {
    /// Trusts these certificates, in PEM, and not the system's.
    pub fn trust(mut self, authorities: impl Into<String>) -> Self {
        self.authorities = Some(authorities.into());
        self
    }

    /// Shows this certificate (or chain), with its unencrypted key, both in PEM.
    pub fn identity(mut self, certificate: impl Into<String>, key: impl Into<String>) -> Self {
        self.identity = Some((certificate.into(), key.into()));
        self
    }

    /// Finds what can't be used before anything connects.
    pub(crate) fn check(&self, encrypted: bool) -> Result<(), InvalidSetting> {
        if !encrypted && (self.authorities.is_some() || self.identity.is_some()) {
            return Err(InvalidSetting::new("tls", "is of no use: the address has no `sslmode=require`"));
        }
        if encrypted { self.usable() } else { Ok(()) }
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (authorities, identity) = (self.authorities.is_some(), self.identity.is_some());
        f.debug_struct("Tls").field("authorities", &authorities).field("identity", &identity).finish()
    }
}

#[cfg(not(feature = "tls"))]
impl Tls {
    fn usable(&self) -> Result<(), InvalidSetting> {
        let problem = "asks for TLS, which needs the feature `tls` of einmal-postgres";
        Err(InvalidSetting::new("address", problem))
    }

    pub(crate) fn manager(&self, server: tokio_postgres::Config) -> Result<Manager, InvalidSetting> {
        Ok(Manager::new(server, tokio_postgres::NoTls))
    }
}

#[cfg(feature = "tls")]
mod encrypted {
    use std::sync::Arc;

    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};
    use rustls::{ClientConfig, RootCertStore};
    use tokio_postgres::config::SslMode;
    use tokio_postgres_rustls::MakeRustlsConnect;

    use super::*;

    fn wrong(problem: &str) -> InvalidSetting {
        InvalidSetting::new("tls", problem)
    }

    fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, InvalidSetting> {
        let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        read.ok()
            .filter(|read| !read.is_empty())
            .ok_or_else(|| wrong("has no certificate in PEM where one is due"))
    }

    impl Tls {
        pub(super) fn usable(&self) -> Result<(), InvalidSetting> {
            self.client().map(drop)
        }

        pub(crate) fn manager(&self, server: tokio_postgres::Config) -> Result<Manager, InvalidSetting> {
            if server.get_ssl_mode() != SslMode::Require {
                return Ok(Manager::new(server, tokio_postgres::NoTls));
            }
            Ok(Manager::new(server, MakeRustlsConnect::new(self.client()?)))
        }

        fn client(&self) -> Result<ClientConfig, InvalidSetting> {
            let mut roots = RootCertStore::empty();
            let trusted = match &self.authorities {
                Some(pem) => certificates(pem)?,
                None => rustls_native_certs::load_native_certs().certs,
            };
            if roots.add_parsable_certificates(trusted).0 == 0 {
                return Err(wrong("trusts nobody: this system has no certificates, so name yours"));
            }
            // Named, since a process can have two of them, and then none by default.
            let provider = Arc::new(rustls::crypto::ring::default_provider());
            let client = ClientConfig::builder_with_provider(provider)
                .with_safe_default_protocol_versions()
                .map_err(|_| wrong("finds no version of TLS"))?
                .with_root_certificates(roots);
            let Some((certificate, key)) = &self.identity else { return Ok(client.with_no_client_auth()) };
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
                .map_err(|_| wrong("has a key that is none in PEM, or is encrypted"))?;
            client
                .with_client_auth_cert(certificates(certificate)?, key)
                .map_err(|_| wrong("has a key and a certificate that don't belong together"))
        }
    }
}
