//! Opens the TCP stream to a server, with TLS if the address asks for it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use einmal::{InvalidSetting, Tls};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use crate::address::Endpoint;

pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

#[derive(Clone, Default)]
pub(crate) struct Connector {
    pub(super) has_connected: Arc<AtomicBool>,
    #[cfg(feature = "tls")]
    tls: Option<tokio_rustls::TlsConnector>,
}

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Connector")
    }
}

impl Connector {
    pub(super) async fn connect(&self, endpoint: &Endpoint) -> io::Result<Box<dyn Stream>> {
        let stream = TcpStream::connect((&*endpoint.host, endpoint.port)).await?;
        stream.set_nodelay(true)?;
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            let name = endpoint.host.clone().try_into().map_err(io::Error::other)?;
            return Ok(Box::new(tls.connect(name, stream).await?));
        }
        Ok(Box::new(stream))
    }

    #[cfg(not(feature = "tls"))]
    pub(crate) fn encrypted(_: &Tls) -> Result<Self, InvalidSetting> {
        Err(InvalidSetting::new("address", "asks for TLS, which needs the feature `tls` of einmal-redis"))
    }

    #[cfg(feature = "tls")]
    pub(crate) fn encrypted(tls: &Tls) -> Result<Self, InvalidSetting> {
        use rustls::pki_types::pem::PemObject;
        use rustls::pki_types::{CertificateDer, PrivateKeyDer};

        let invalid = |problem| InvalidSetting::new("tls", problem);
        let certificates = |pem: &str| {
            CertificateDer::pem_slice_iter(pem.as_bytes())
                .collect::<Result<Vec<_>, _>>()
                .map_err(|_| invalid("has an invalid certificate"))
        };
        let (trusted, mut roots) = (tls.roots(false), rustls::RootCertStore::empty());
        roots.add_parsable_certificates(certificates(trusted.own.unwrap_or_default())?);
        if trusted.system {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        if roots.is_empty() {
            return Err(invalid("has no trusted root certificate: set one that can be read"));
        }
        // The provider is explicit, because a process that links two providers has no default.
        let client =
            rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let client = client
            .with_safe_default_protocol_versions()
            .map_err(|_| invalid("has no supported TLS version"))?
            .with_root_certificates(roots);
        let client = match tls.certificate_and_key() {
            Some((certificate, key)) => {
                let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
                    .map_err(|_| invalid("has an invalid private key"))?;
                let client = client.with_client_auth_cert(certificates(certificate)?, key);
                client.map_err(|_| invalid("has a key and a certificate that don't belong together"))?
            }
            None => client.with_no_client_auth(),
        };
        Ok(Self { has_connected: Arc::default(), tls: Some(Arc::new(client).into()) })
    }
}
