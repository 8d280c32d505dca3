//! The TLS handshake, and the names that a server's certificate may have.
//!
//! Clusters and Sentinels announce their nodes by IP address, but most certificates contain only host names.

use std::io;
use std::sync::Arc;

use einmal::__private::rustls_config::{UnusableRoot, client_config};
use einmal::{InvalidSetting, Tls};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::{DnsName, ServerName};

use crate::address::Endpoint;

pub(super) struct TlsClient {
    connector: TlsConnector,
    /// The names to verify for a server that is reached by its IP address.
    names: Vec<DnsName<'static>>,
}

impl TlsClient {
    pub(super) fn new(
        tls: &Tls,
        configured: &[Endpoint],
        server_name: Option<String>,
    ) -> Result<Self, InvalidSetting> {
        let invalid = |_| InvalidSetting::new("tls_server_name", "must be a host name, without a port");
        let mut names = match server_name {
            Some(name) => vec![DnsName::try_from(name).map_err(invalid)?],
            None => configured.iter().filter_map(|endpoint| endpoint.host.clone().try_into().ok()).collect(),
        };
        names.dedup();
        Ok(Self { connector: Arc::new(client_config(tls, UnusableRoot::Skip)?).into(), names })
    }

    /// Each name has a handshake of its own, because a server can choose its certificate by the name that is sent.
    pub(super) async fn connect<F: Future<Output = io::Result<TcpStream>>>(
        &self,
        endpoint: &Endpoint,
        open: impl Fn() -> F,
    ) -> io::Result<TlsStream<TcpStream>> {
        let host = ServerName::try_from(endpoint.host.clone()).map_err(io::Error::other)?;
        let mut first_error = None;
        if matches!(host, ServerName::IpAddress(_)) {
            for name in &self.names {
                match self.connector.connect(ServerName::DnsName(name.clone()), open().await?).await {
                    Ok(stream) => return Ok(stream),
                    Err(error) => first_error = first_error.or(Some(error)),
                }
            }
        }
        self.connector.connect(host, open().await?).await.map_err(|error| first_error.unwrap_or(error))
    }
}
