//! Opens the TCP stream to a server, with TLS if the address asks for it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use einmal::__private::Dialer;
use einmal::options::SystemClock;
use einmal::{InvalidSetting, Tls};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};

use crate::address::Endpoint;

pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

#[derive(Clone, Default)]
pub(crate) struct Connector {
    pub(super) has_connected: Arc<AtomicBool>,
    #[cfg(feature = "tls")]
    tls: Option<Arc<super::tls::TlsClient>>,
}

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Connector")
    }
}

impl Connector {
    /// The caller applies `timeout`.
    pub(super) async fn connect(
        &self,
        endpoint: &Endpoint,
        timeout: Duration,
        dialer: &Dialer,
    ) -> io::Result<Box<dyn Stream>> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            return Ok(Box::new(Box::pin(tls.connect(endpoint, || tcp(endpoint, timeout, dialer))).await?));
        }
        Ok(Box::new(tcp(endpoint, timeout, dialer).await?))
    }

    #[cfg(not(feature = "tls"))]
    pub(crate) fn encrypted(_: &Tls, _: &[Endpoint], _: Option<String>) -> Result<Self, InvalidSetting> {
        Err(InvalidSetting::new(
            "address",
            "asks for TLS, which needs the feature `redis-tls` of einmal-app, or `tls` of einmal-redis",
        ))
    }

    #[cfg(feature = "tls")]
    pub(crate) fn encrypted(
        tls: &Tls,
        configured: &[Endpoint],
        server_name: Option<String>,
    ) -> Result<Self, InvalidSetting> {
        let client = super::tls::TlsClient::new(tls, configured, server_name)?;
        Ok(Self { has_connected: Arc::default(), tls: Some(Arc::new(client)) })
    }
}

async fn tcp(endpoint: &Endpoint, timeout: Duration, dialer: &Dialer) -> io::Result<TcpStream> {
    let addresses = lookup_host((&*endpoint.host, endpoint.port)).await?.collect();
    let stream = dialer.connect(addresses, &SystemClock, Some(timeout), TcpStream::connect).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
