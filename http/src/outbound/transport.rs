//! A small pooled HTTP/1 client that connects only to addresses approved by the guard. It follows no redirects.
//!
//! A connection has no background task, and makes progress only while a delivery polls it. Nothing is sent after a
//! delivery is dropped, which the relay's lease relies on.

use std::collections::VecDeque;
use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use einmal::__private::Dialer;
use einmal::__private::rustls_config::{UnusableRoot, client_config};
use einmal::{Clock, InvalidSetting, Tls};
use futures_util::future::BoxFuture;
use http::{Request, Response, response};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use url::Host;

use super::guard::{AddressGuard, RefusedUrl};
use super::proxy::Proxy;
use super::url::Url;
use super::with_deadline;

/// The size and time limits for draining a response body. The body is read only so that the connection can be reused.
const MAX_BODY: usize = 16 * 1024;
const BODY_TIMEOUT: Duration = Duration::from_millis(100);
/// The maximum size of a response's status line and headers.
const MAX_HEAD: usize = 64 * 1024;
/// Connections are not reused after being idle this long, because a NAT or firewall may have dropped them silently.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a proxy may try one address of a host that has others.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a request got no response.
pub(crate) enum SendError {
    Refused(RefusedUrl),
    Unreachable(String),
}

impl SendError {
    fn from_error(error: impl Error) -> Self {
        Self::Unreachable(einmal::ErrorChain::new(&error).to_string())
    }
}

pub(crate) struct Transport {
    guard: AddressGuard,
    proxy: Option<Proxy>,
    tls: Option<TlsConnector>,
    clock: Arc<dyn Clock>,
    /// Idle connections, oldest first.
    idle: Mutex<VecDeque<Idle>>,
    max_idle: usize,
}

struct Idle {
    origin: Arc<str>,
    since: Duration,
    connection: Connection,
}

impl Transport {
    pub(crate) fn new(
        guard: AddressGuard,
        tls: Option<TlsConnector>,
        max_idle: usize,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self { guard, proxy: None, tls, clock, idle: Mutex::default(), max_idle }
    }

    pub(crate) fn with_proxy(self, proxy: Option<Proxy>) -> Self {
        Self { proxy, ..self }
    }

    pub(crate) async fn send(
        &self,
        url: &Url,
        request: Request<Full<Bytes>>,
    ) -> Result<response::Parts, SendError> {
        // The peer may have closed an idle connection. That is not a failure of the endpoint, so retry on a new one.
        if let Some(mut connection) = self.take_idle(url)
            && let Ok(response) = connection.send(request.clone()).await
        {
            return Ok(self.finish(url, connection, response).await);
        }
        let (connection, response) = self.send_on_new_connection(url, request).await?;
        Ok(self.finish(url, connection, response).await)
    }

    /// Without a response, the next connection begins at the host's next address. This request is not repeated there,
    /// because it may have arrived.
    async fn send_on_new_connection(
        &self,
        url: &Url,
        request: Request<Full<Bytes>>,
    ) -> Result<(Connection, Response<Incoming>), SendError> {
        let dialer = Dialer::default();
        let handshake = dialer.handshake();
        let mut connection = self.connect(url, &dialer).await?;
        let response = connection.send(request).await.map_err(SendError::from_error)?;
        handshake.succeed();
        Ok((connection, response))
    }

    /// Sends a GET on a dedicated connection, and returns the body of a 200 response.
    #[cfg(feature = "webhook-fetch")]
    pub(crate) async fn get(&self, url: &Url, max_len: usize) -> Result<Bytes, SendError> {
        let request = Request::get(&url.path).header(http::header::HOST, &url.host_header);
        let request = request.header(http::header::USER_AGENT, "einmal").body(Full::default());
        let request = request.map_err(SendError::from_error)?;
        let (mut connection, response) = self.send_on_new_connection(url, request).await?;
        if response.status() != http::StatusCode::OK {
            return Err(SendError::Unreachable(format!("the host responded with {}", response.status())));
        }
        let body =
            drive_while(&mut connection.io, Limited::new(response.into_body(), max_len).collect()).await;
        Ok(body
            .map_err(|error| SendError::Unreachable(einmal::ErrorChain::new(&*error).to_string()))?
            .to_bytes())
    }

    /// Drains the response body, and returns the connection to the pool if it can be reused.
    async fn finish(
        &self,
        url: &Url,
        mut connection: Connection,
        response: Response<Incoming>,
    ) -> response::Parts {
        let (parts, body) = response.into_parts();
        let read = drive_while(&mut connection.io, Limited::new(body, MAX_BODY).collect());
        let read = with_deadline(&*self.clock, self.clock.monotonic() + BODY_TIMEOUT, read).await;
        if matches!(read, Some(Ok(_))) && connection.io.is_some() {
            let mut idle = self.idle();
            if idle.len() >= self.max_idle {
                idle.pop_front();
            }
            idle.push_back(Idle {
                origin: Arc::clone(&url.origin),
                since: self.clock.monotonic(),
                connection,
            });
        }
        parts
    }

    fn take_idle(&self, url: &Url) -> Option<Connection> {
        let mut idle = self.idle();
        let now = self.clock.monotonic();
        idle.retain(|idle| now < idle.since + IDLE_TIMEOUT);
        let index = idle.iter().rposition(|idle| idle.origin == url.origin)?;
        idle.remove(index).map(|idle| idle.connection)
    }

    fn idle(&self) -> MutexGuard<'_, VecDeque<Idle>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn addresses(&self, url: &Url) -> Result<Vec<IpAddr>, SendError> {
        self.guard.addresses(url).await.map_err(|refused| match refused {
            RefusedUrl::Unresolved => SendError::from_error(refused),
            refused => SendError::Refused(refused),
        })
    }

    /// Returns a tunnel to the first of the endpoint's addresses that the proxy can reach.
    async fn connect_through(
        &self,
        proxy: &Proxy,
        url: &Url,
        dialer: &Dialer,
    ) -> Result<TcpStream, SendError> {
        let targets = if proxy.resolves_hosts {
            vec![format!("{}:{}", url.host, url.port)]
        } else {
            let checked = self.addresses(url).await?;
            checked.into_iter().map(|address| SocketAddr::new(address, url.port).to_string()).collect()
        };
        let tunnel = async {
            let addresses =
                AddressGuard::allow_all().addresses(&proxy.url).await.map_err(std::io::Error::other)?;
            let mut last_error = std::io::Error::from(std::io::ErrorKind::AddrNotAvailable);
            for (left, target) in (0..targets.len()).rev().zip(targets) {
                let mut stream = self.open_socket(&addresses, proxy.url.port, dialer).await?;
                let open = proxy.open_tunnel(&mut stream, &target);
                let opened = match left {
                    0 => Some(open.await),
                    _ => with_deadline(&*self.clock, self.clock.monotonic() + TUNNEL_TIMEOUT, open).await,
                };
                match opened.unwrap_or_else(|| Err(std::io::ErrorKind::TimedOut.into())) {
                    Ok(()) => return Ok(stream),
                    Err(error) => last_error = error,
                }
            }
            Err(last_error)
        };
        tunnel
            .await
            .map_err(|error| SendError::Unreachable(format!("the proxy {} failed: {error}", proxy.url)))
    }

    async fn connect(&self, url: &Url, dialer: &Dialer) -> Result<Connection, SendError> {
        let stream = match &self.proxy {
            Some(proxy) => self.connect_through(proxy, url, dialer).await?,
            None => self
                .open_socket(&self.addresses(url).await?, url.port, dialer)
                .await
                .map_err(SendError::from_error)?,
        };
        stream.set_nodelay(true).map_err(SendError::from_error)?;
        if !url.is_https {
            return Connection::handshake(stream).await;
        }
        let name = match &url.host {
            Host::Domain(name) => ServerName::try_from(name.clone()).map_err(SendError::from_error)?,
            Host::Ipv4(address) => IpAddr::from(*address).into(),
            Host::Ipv6(address) => IpAddr::from(*address).into(),
        };
        let tls =
            self.tls.as_ref().ok_or_else(|| SendError::Unreachable("TLS is not configured".to_owned()))?;
        let stream = tls.connect(name, stream).await;
        Connection::handshake(
            stream.map_err(|error| SendError::Unreachable(format!("the TLS handshake failed: {error}")))?,
        )
        .await
    }

    async fn open_socket(
        &self,
        addresses: &[IpAddr],
        port: u16,
        dialer: &Dialer,
    ) -> std::io::Result<TcpStream> {
        let addresses = addresses.iter().map(|address| SocketAddr::new(*address, port)).collect();
        dialer.connect(addresses, &*self.clock, None, TcpStream::connect).await
    }
}

struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    /// Drives the connection's I/O, and is `None` once it is closed. Its errors are reported through the request.
    io: Option<BoxFuture<'static, hyper::Result<()>>>,
}

impl Connection {
    async fn handshake(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Result<Self, SendError> {
        let begun = http1::Builder::new().max_buf_size(MAX_HEAD).handshake(TokioIo::new(stream));
        let (sender, io) = begun.await.map_err(SendError::from_error)?;
        Ok(Self { sender, io: Some(Box::pin(io)) })
    }

    async fn send(&mut self, request: Request<Full<Bytes>>) -> hyper::Result<Response<Incoming>> {
        let Self { sender, io } = self;
        let exchange = async {
            sender.ready().await?;
            sender.send_request(request).await
        };
        drive_while(io, exchange).await
    }
}

/// Drives the connection until `future` completes.
async fn drive_while<T>(
    io: &mut Option<BoxFuture<'static, hyper::Result<()>>>,
    future: impl Future<Output = T>,
) -> T {
    let mut future = pin!(future);
    if let Some(open) = io {
        tokio::select! {
            biased;
            _ = open => {}
            output = &mut future => return output,
        }
    }
    *io = None;
    future.await
}

/// Builds the TLS connector from the trusted roots and the client certificate in `tls`.
pub(crate) fn connector(tls: &Tls) -> Result<TlsConnector, InvalidSetting> {
    let mut client = client_config(tls, UnusableRoot::Refuse)?;
    client.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(client).into())
}
