//! Builds the rustls client configuration from the store's TLS settings.

use std::sync::Arc;

use einmal::__private::rustls_config::{UnusableRoot, client_config, client_config_with_roots, root_store};
use einmal::{InvalidSetting, Tls};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio_postgres_rustls::MakeRustlsConnect;

pub(super) fn connector(tls: &Tls, skip_hostname_check: bool) -> Result<MakeRustlsConnect, InvalidSetting> {
    let mut client = client_config(tls, UnusableRoot::Skip)?;
    if skip_hostname_check {
        verify_only_chain(&mut client, Some(root_store(tls, UnusableRoot::Skip)?));
    }
    Ok(from_config(client))
}

/// Returns the connector for `sslmode=prefer`, whose alternative is no encryption at all.
pub(super) fn unverified_connector() -> Result<MakeRustlsConnect, InvalidSetting> {
    let mut client = client_config_with_roots(&Tls::default(), RootCertStore::empty())?;
    verify_only_chain(&mut client, None);
    Ok(from_config(client))
}

fn verify_only_chain(client: &mut ClientConfig, roots: Option<RootCertStore>) {
    let algorithms = client.crypto_provider().signature_verification_algorithms;
    client.dangerous().set_certificate_verifier(Arc::new(CaOnlyVerifier { roots, algorithms }));
}

fn from_config(mut client: ClientConfig) -> MakeRustlsConnect {
    // libpq sets this protocol too, and `sslnegotiation=direct` requires it.
    client.alpn_protocols = vec![b"postgresql".to_vec()];
    MakeRustlsConnect::new(client)
}

/// The verifier for `sslmode=verify-ca`, which checks the certificate chain but not the host name.
#[derive(Debug)]
struct CaOnlyVerifier {
    /// `None` accepts any chain, for `sslmode=prefer`.
    roots: Option<RootCertStore>,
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
        if let Some(roots) = &self.roots {
            verify_server_cert_signed_by_trust_anchor(
                &server.try_into()?,
                roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        }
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
