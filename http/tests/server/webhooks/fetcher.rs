//! Tests `HttpsFetcher` against a TLS server on loopback.

use einmal::Tls;
use einmal_http::webhook::{AddressGuard, Fetch, HttpsFetcher};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::*;

const CERTIFICATE: &str = include_str!("../destination/hooks.test.pem");

/// Starts a server that serves `/key?a=1` and redirects every other path to it. Returns the port.
async fn serve_key() -> u16 {
    let key = PrivateKeyDer::from_pem_slice(include_bytes!("../destination/hooks.test.key")).unwrap();
    let chain = vec![CertificateDer::from_pem_slice(CERTIFICATE.as_bytes()).unwrap()];
    #[allow(deprecated, reason = "the client uses ring too")]
    let tls = rustls::ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let tls = tokio_rustls::TlsAcceptor::from(Arc::new(tls.with_single_cert(chain, key).unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        loop {
            let Ok(stream) = tls.accept(listener.accept().await.unwrap().0).await else { continue };
            let (mut stream, mut head) = (BufReader::new(stream), String::new());
            while stream.read_line(&mut head).await.unwrap() > 2 {}
            let status = if head.starts_with("GET /key?a=1 ") { "200 OK" } else { "302 Found" };
            let response = format!("HTTP/1.1 {status}\r\nlocation: /key?a=1\r\ncontent-length: 3\r\n\r\nkey");
            stream.write_all(response.as_bytes()).await.unwrap();
            stream.flush().await.unwrap();
        }
    });
    port
}

#[tokio::test]
async fn fetch_requires_a_trusted_host_status_200_and_a_short_body() {
    let port = serve_key().await;
    let guard = AddressGuard::default().allow("127.0.0.1").unwrap();
    let guard = guard.resolver(|_| async { Ok(vec![[127, 0, 0, 1].into()]) });
    let fetcher = HttpsFetcher::with(&Tls::default().trust_only(CERTIFICATE), guard).unwrap();
    assert_eq!(fetcher.get(&format!("https://hooks.test:{port}/key?a=1"), 3).await.unwrap(), "key");
    for (origin, path, max_len, cause) in [
        ("https://hooks.test", "/key?a=1", 2, "limit"),
        ("https://hooks.test", "/moved", 3, "302"),
        ("https://other.test", "/key?a=1", 3, "certificate"),
        ("http://hooks.test", "/key?a=1", 3, "https://"),
    ] {
        let error = fetcher.get(&format!("{origin}:{port}{path}"), max_len).await.unwrap_err().to_string();
        assert!(error.contains(cause) && !error.contains("a=1"), "{error}");
    }
}
