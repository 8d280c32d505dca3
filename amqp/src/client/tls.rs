//! Adds TLS to a socket. lapin can do that itself, but it always trusts the system's root certificates, and installs a
//! default crypto provider for the whole process.

use std::io;

use einmal::__private::CertificateAdvice;
use einmal::{InvalidSetting, Tls};
use futures_util::{AsyncRead, AsyncWrite};
use lapin::tcp::AsyncTcpStream;

/// The last good certificates. Each connection builds its configuration from them, because it uses the system's roots
/// and the program's crypto provider as they are at that time.
#[derive(Clone)]
pub(crate) struct Certificates {
    pub(crate) advice: CertificateAdvice,
    #[cfg(feature = "tls")]
    tls: einmal::__private::RenewingTls<Tls>,
}

impl Certificates {
    /// Validates the TLS settings before any connection is opened.
    pub(crate) fn new(tls: &Tls, encrypted: bool) -> Result<Self, InvalidSetting> {
        if encrypted && !cfg!(feature = "tls") {
            return Err(InvalidSetting::new(
                "address",
                "is amqps, which needs the feature `amqp-tls` of einmal-app, or `tls` of einmal-amqp",
            ));
        }
        tls.check((!encrypted).then_some("the address is not amqps"))?;
        Ok(Self {
            advice: CertificateAdvice::new(tls),
            #[cfg(feature = "tls")]
            tls: einmal::__private::RenewingTls::new(tls.clone(), tls.clone(), |tls| {
                match client_config(tls) {
                    Ok(_) => Ok(tls.clone()),
                    Err(error) => Err(InvalidSetting::new("tls", format!("can't be used: {error}"))),
                }
            }),
        })
    }
}

#[cfg(feature = "tls")]
pub(crate) async fn encrypt<S>(
    plain: AsyncTcpStream<S>,
    host: &str,
    certificates: &Certificates,
) -> io::Result<AsyncTcpStream<S>>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let connector = lapin::tcp::RustlsConnector::from(client_config(&certificates.tls.current())?);
    // The TLS handshake future is large, so box it.
    Box::pin(plain.into_rustls(&connector, host)).await.map_err(|error| {
        match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(rustls::Error::InvalidMessage(_)) => {
                io::Error::other("this port does not speak TLS: the amqps port is usually 5671")
            }
            _ => error,
        }
    })
}

#[cfg(feature = "tls")]
fn client_config(tls: &Tls) -> io::Result<rustls::ClientConfig> {
    use einmal::__private::rustls_config::{UnusableRoot, client_config_with_roots, root_store};
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};

    // Unlike in the other adapters, `Tls::trust` adds to the system's roots.
    let trusted = tls.roots(true);
    let tls = trusted.own.filter(|_| trusted.system).into_iter().fold(tls.clone(), Tls::trust_also);
    let roots = root_store(&tls, UnusableRoot::Skip).map_err(io::Error::other)?;
    // The program's own provider takes precedence, as it does in lapin.
    let Some(provider) = rustls::crypto::CryptoProvider::get_default() else {
        return client_config_with_roots(&tls, roots).map_err(io::Error::other);
    };
    let client = rustls::ClientConfig::builder_with_provider(std::sync::Arc::clone(provider))
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_root_certificates(roots);
    let Some((certificate, key)) = tls.certificate_and_key() else { return Ok(client.with_no_client_auth()) };
    // Drop the parser's error text, because it can quote a line of the private key.
    let corrupt = |_| io::Error::other("a certificate or the key of the setting `tls` is damaged");
    let chain =
        CertificateDer::pem_slice_iter(certificate.as_bytes()).collect::<Result<_, _>>().map_err(corrupt)?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(corrupt)?;
    client.with_client_auth_cert(chain, key).map_err(io::Error::other)
}

/// Never called, because [`Certificates::new`] rejects an `amqps` address in a build without TLS.
#[cfg(not(feature = "tls"))]
pub(crate) async fn encrypt<S>(
    _: AsyncTcpStream<S>,
    _: &str,
    _: &Certificates,
) -> io::Result<AsyncTcpStream<S>>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    Err(io::ErrorKind::Unsupported.into())
}
