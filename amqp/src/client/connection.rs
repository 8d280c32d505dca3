//! Opens connections to the broker, trying each of its nodes in turn.
//!
//! A worker consumes and publishes on separate connections. A broker with a memory alarm blocks the publishing
//! connection, and that must not block acks.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::__private::{Dialer, try_each_address};
use einmal::Password;
use einmal::connect::NoPassword;
use einmal::options::SystemClock;
use futures_util::{AsyncRead, AsyncWrite};
use lapin::runtime::default_runtime;
use lapin::tcp::AsyncTcpStream;
use lapin::uri::AMQPUri;
use lapin::{Connection, ConnectionProperties, ErrorKind};
use tokio::net::lookup_host;
use tokio::time::timeout;

use crate::client::tls::{Certificates, encrypt};
use crate::config::AmqpConfig;
use crate::config::address::Address;
use crate::error::{AmqpError, AmqpErrorKind};

pub(crate) const CONNECTION_FORCED: u16 = 320;
pub(crate) const ACCESS_REFUSED: u16 = 403;
pub(crate) const NOT_FOUND: u16 = 404;
pub(crate) const RESOURCE_LOCKED: u16 = 405;
pub(crate) const PRECONDITION_FAILED: u16 = 406;

/// The broker's address and credentials, from which connections are opened.
#[derive(Clone)]
pub(crate) struct Broker(Arc<BrokerInner>);

struct BrokerInner {
    address: Address,
    /// The index of the node that last accepted a connection.
    last_node: Mutex<Option<usize>>,
    password: Option<Password>,
    tls: Certificates,
    /// The connection name that the broker's management UI shows.
    name: String,
    /// The timeout for connecting and for each response.
    timeout: Duration,
}

/// An error in the communication with the broker.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BrokerError {
    #[error("{0}")]
    Client(#[from] lapin::Error),
    #[error("the broker did not respond within {0:?}")]
    Timeout(Duration),
    #[error("{0}")]
    Other(String),
    #[error(transparent)]
    Password(#[from] NoPassword),
    /// The broker refused the user, the password or the virtual host.
    #[error("{0}")]
    Refused(String),
}

impl BrokerError {
    /// Converts this into the public error, for operations that are not retried.
    pub(crate) fn into_error(self, action: &str) -> AmqpError {
        let kind =
            if matches!(self, Self::Refused(_)) { AmqpErrorKind::Refused } else { AmqpErrorKind::Broker };
        AmqpError::new(kind, format!("{action}: {self}")).with_source(self)
    }

    /// Returns whether the broker refused the login with `ACCESS_REFUSED` (403) or `NOT_ALLOWED` (530). The broker
    /// also uses the latter for a connection limit, which is transient and is not a refusal.
    fn is_refusal(&self) -> bool {
        matches!(self.reply(), Some((ACCESS_REFUSED | 530, text)) if !text.contains("connection limit"))
    }

    /// Returns the reply code and text with which the broker closed the channel or the connection.
    pub(crate) fn reply(&self) -> Option<(u16, &str)> {
        let Self::Client(error) = self else { return None };
        let ErrorKind::ProtocolError(reply) = error.kind() else { return None };
        Some((reply.get_id(), reply.get_message().as_str()))
    }

    pub(crate) fn has_code(&self, code: u16) -> bool {
        self.reply().is_some_and(|(actual, _)| actual == code)
    }
}

/// A refused login is a response, which the node's other addresses would repeat.
fn needs_next_address<T>(result: &Result<T, BrokerError>) -> bool {
    result.as_ref().is_err_and(|error| !error.is_refusal())
}

impl AmqpConfig {
    /// Opens a connection with these settings, for your own use of the broker.
    ///
    /// # Errors
    /// Fails if no host responds or the login is refused.
    pub async fn connect(&self) -> Result<Connection, AmqpError> {
        Broker::new(self)
            .connect("own")
            .await
            .map_err(|error| error.into_error("could not connect to the broker"))
    }
}

impl Broker {
    pub(crate) fn new(config: &AmqpConfig) -> Self {
        let AmqpConfig { address, login, tls, name, limits, .. } = config.clone();
        let password = login.password;
        let last_node = Mutex::default();
        Self(Arc::new(BrokerInner { address, last_node, password, tls, name, timeout: limits.connect }))
    }

    /// Opens a connection, whose name in the broker's management UI includes `purpose`. lapin's automatic recovery
    /// stays off, because it hides redeliveries and can fail silently.
    pub(crate) async fn connect(&self, purpose: &str) -> Result<Connection, BrokerError> {
        let name = format!("{}, {purpose}", self.0.name);
        self.try_nodes(|node, dialer| {
            let properties = ConnectionProperties::default().with_connection_name(name.as_str().into());
            let broker = self.clone();
            async move {
                let socket = async move |node: AMQPUri, runtime| {
                    Ok(broker
                        .open_socket(&node, &dialer, |address| AsyncTcpStream::connect(&runtime, address))
                        .await?)
                };
                Connection::connector(node, default_runtime()?, socket, properties).await
            }
        })
        .await
    }

    /// Opens a socket without an AMQP handshake, using TLS if the address requires it. Also returns the node's
    /// address with the credentials.
    pub(crate) async fn socket(
        &self,
    ) -> Result<(impl AsyncRead + AsyncWrite + Send + Unpin + 'static, AMQPUri), BrokerError> {
        self.try_nodes(|node, dialer| async move {
            let runtime = default_runtime()?;
            let socket = self
                .open_socket(&node, &dialer, |address| AsyncTcpStream::connect(&runtime, address))
                .await?;
            Ok((socket, node))
        })
        .await
    }

    /// Connects to any of the node's IP addresses, and adds TLS if the address requires it. The caller supplies `open`,
    /// because lapin does not export the types of its runtime and its socket.
    async fn open_socket<S, F>(
        &self,
        node: &AMQPUri,
        dialer: &Dialer,
        open: impl Fn(SocketAddr) -> F,
    ) -> io::Result<AsyncTcpStream<S>>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
        F: Future<Output = io::Result<AsyncTcpStream<S>>>,
    {
        let host = node.authority.host.as_str();
        let addresses = lookup_host((host, node.authority.port)).await?.collect();
        let socket = dialer.connect(addresses, &SystemClock, Some(self.0.timeout), open).await?;
        if self.0.address.is_encrypted() { encrypt(socket, host, &self.0.tls).await } else { Ok(socket) }
    }

    /// Tries each address of each node, starting with the node that last accepted a connection.
    async fn try_nodes<T, F>(&self, open: impl Fn(AMQPUri, Dialer) -> F) -> Result<T, BrokerError>
    where
        F: Future<Output = lapin::Result<T>>,
    {
        let BrokerInner { address, password, timeout: limit, .. } = &*self.0;
        let timed_out =
            |_| BrokerError::Other(format!("the password function did not return within {limit:?}"));
        let password = match password {
            Some(password) => Some(timeout(*limit, password.get()).await.map_err(timed_out)??),
            None => None,
        };
        let mut nodes: Vec<_> = address.nodes().cloned().enumerate().collect();
        nodes.rotate_left(self.last_node().unwrap_or_default());
        let mut failures = Vec::new();
        let mut is_refused = false;
        for (index, mut node) in nodes {
            let shown = address.shown([&node]);
            node.authority.userinfo.password = password.clone().unwrap_or(node.authority.userinfo.password);
            let attempt = |dialer: Dialer| self.with_timeout(Box::pin(open(node.clone(), dialer)));
            match try_each_address(attempt, needs_next_address).await {
                Ok(opened) => {
                    failures.iter().for_each(|failure| tracing::warn!("{failure}; {shown} is used"));
                    *self.last_node() = Some(index);
                    return Ok(opened);
                }
                Err(error) => {
                    is_refused |= error.is_refusal();
                    failures.push(format!("{shown}: {error}"));
                }
            }
        }
        Err(if is_refused {
            BrokerError::Refused(failures.join("; "))
        } else {
            BrokerError::Other(failures.join("; "))
        })
    }

    /// Logs the cause of a certificate error, for a caller whose error can be stored.
    pub(crate) fn log_certificate_advice(&self, error: &BrokerError) {
        let BrokerInner { address, tls, .. } = &*self.0;
        tls.advice.log(&address.shown(address.nodes()), error);
    }

    fn last_node(&self) -> MutexGuard<'_, Option<usize>> {
        self.0.last_node.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether any connection has succeeded so far.
    pub(crate) fn was_reached(&self) -> bool {
        self.last_node().is_some()
    }

    pub(crate) fn name(&self) -> &str {
        &self.0.name
    }

    /// Awaits a call to the broker, with the configured response timeout.
    pub(crate) async fn with_timeout<T>(
        &self,
        call: impl Future<Output = lapin::Result<T>>,
    ) -> Result<T, BrokerError> {
        let limit = self.0.timeout;
        Ok(timeout(limit, call).await.map_err(|_| BrokerError::Timeout(limit))??)
    }

    /// Closes a connection gracefully, waiting at most for the response timeout.
    pub(crate) async fn close(&self, connection: Connection) {
        let _ = self.with_timeout(connection.close(200, "done".into())).await;
    }
}
