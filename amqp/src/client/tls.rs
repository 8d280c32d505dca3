//! Adds TLS to a socket. lapin can do that itself, but it always trusts the system's root certificates.

use std::io;

use einmal::{InvalidSetting, Tls};
use futures_util::{AsyncRead, AsyncWrite};
use lapin::tcp::AsyncTcpStream;

/// Validates the TLS settings before any connection is opened.
pub(crate) fn check(tls: &Tls, encrypted: bool) -> Result<(), InvalidSetting> {
    if encrypted && !cfg!(feature = "tls") {
        return Err(InvalidSetting::new("address", "is amqps, which needs the feature `tls` of einmal-amqp"));
    }
    tls.check((!encrypted).then_some("the address is not amqps"))
}

#[cfg(feature = "tls")]
pub(crate) async fn encrypt<S>(
    plain: AsyncTcpStream<S>,
    host: &str,
    tls: &Tls,
) -> io::Result<AsyncTcpStream<S>>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    use lapin::tcp::RustlsConnectorConfig as Config;
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};

    // Drop the parser's error text, because it can quote a line of the private key.
    let corrupt = |_| io::Error::other("a certificate or the key of the setting `tls` is damaged");
    let certificates = |pem: &str| {
        CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>().map_err(corrupt)
    };
    let roots = tls.roots(true);
    let config = if roots.system { Config::new_with_native_certs()? } else { Config::default() };
    let config = config.with_parsable_certificates(certificates(roots.own.unwrap_or_default())?);
    let connector = match tls.certificate_and_key() {
        Some((certificate, key)) => {
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(corrupt)?;
            config.connector_with_single_cert(certificates(certificate)?, key)?
        }
        None => config.connector_with_no_client_auth()?,
    };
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

/// Never called, because [`check`] rejects an `amqps` address in a build without TLS.
#[cfg(not(feature = "tls"))]
pub(crate) async fn encrypt<S>(_: AsyncTcpStream<S>, _: &str, _: &Tls) -> io::Result<AsyncTcpStream<S>>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    Err(io::ErrorKind::Unsupported.into())
}
