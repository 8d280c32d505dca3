//! Builds the rustls client configuration from the store's TLS settings.

use std::sync::Arc;

use einmal::{InvalidSetting, Tls};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio_postgres_rustls::MakeRustlsConnect;

fn invalid_tls(problem: &str) -> InvalidSetting {
    InvalidSetting::new("tls", problem)
}

fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, InvalidSetting> {
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    read.ok()
        .filter(|read| !read.is_empty())
        .ok_or_else(|| invalid_tls("has no PEM certificate where one is expected"))
}

pub(super) fn connector(tls: &Tls, skip_hostname_check: bool) -> Result<MakeRustlsConnect, InvalidSetting> {
    let (trusted, mut roots) = (tls.roots(false), RootCertStore::empty());
    roots.add_parsable_certificates(trusted.own.map(certificates).transpose()?.unwrap_or_default());
    if trusted.system {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    if roots.is_empty() {
        return Err(invalid_tls("has no trusted root certificate: set one that can be read"));
    }
    // The provider is explicit, because a process that links two providers has no default.
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let algorithms = provider.signature_verification_algorithms;
    let client = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|_| invalid_tls("has no supported TLS version"))?;
    let client = match skip_hostname_check {
        true => client
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(CaOnlyVerifier { roots, algorithms })),
        false => client.with_root_certificates(roots),
    };
    let mut client = match tls.certificate_and_key() {
        Some((certificate, key)) => {
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
                .map_err(|_| invalid_tls("has an invalid private key"))?;
            let client = client.with_client_auth_cert(certificates(certificate)?, key);
            client.map_err(|_| invalid_tls("has a key and a certificate that don't belong together"))?
        }
        None => client.with_no_client_auth(),
    };
    // libpq sets this protocol too, and `sslnegotiation=direct` requires it.
    client.alpn_protocols = vec![b"postgresql".to_vec()];
    Ok(MakeRustlsConnect::new(client))
}

/// The verifier for `sslmode=verify-ca`, which checks the certificate chain but not the host name.
#[derive(Debug)]
struct CaOnlyVerifier {
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for CaOnlyVerifier {
    fn verify_server_cert(
        &self,
        server: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        verify_server_cert_signed_by_trust_anchor(
            &server.try_into()?,
            &self.roots,
            intermediates,
            now,
            self.algorithms.all,
        )?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
