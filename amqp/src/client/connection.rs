//! Connections to the broker. There are two: a broker that is short of memory stops the one that publishes, and must
//! not stop acknowledgements with it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::connect::NoPassword;
use einmal::{Password, Tls};
use futures_util::{AsyncRead, AsyncWrite};
use lapin::runtime::default_runtime;
use lapin::tcp::AMQPUriTcpExt;
use lapin::uri::{AMQPScheme, AMQPUri};
use lapin::{Connection, ConnectionProperties, ErrorKind};
use tokio::time::timeout;

use crate::client::tls::encrypt;
use crate::config::AmqpConfig;
use crate::config::address::Address;
use crate::error::{AmqpError, AmqpErrorKind};

/// Where the broker is, and how to get in.
#[derive(Clone)]
pub(crate) struct Broker(Arc<BrokerInner>);

struct BrokerInner {
    address: Address,
    /// Which of its nodes answered last.
    last_node: Mutex<Option<usize>>,
    password: Option<Password>,
    tls: Tls,
    name: String,
    timeout: Duration,
}

/// What went wrong between client and broker, in words for people.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BrokerError {
    #[error("{0}")]
    Client(#[from] lapin::Error),
    #[error("no answer of the broker in {0:?}")]
    Timeout(Duration),
    #[error("{0}")]
    Other(String),
    #[error(transparent)]
    Password(#[from] NoPassword),
    /// Of user, password or virtual host.
    #[error("{0}")]
    Refused(String),
}

impl BrokerError {
    /// For who asks only once.
    pub(crate) fn into_error(self, action: &str) -> AmqpError {
        let kind =
            if matches!(self, Self::Refused(_)) { AmqpErrorKind::Refused } else { AmqpErrorKind::Broker };
        AmqpError::new(kind, format!("{action}: {self}")).with_source(self)
    }

    /// `ACCESS_REFUSED` and `NOT_ALLOWED`. The second is also said of too many connections, which passes.
    fn is_refusal(&self) -> bool {
        let Self::Client(error) = self else { return false };
        let ErrorKind::ProtocolError(reply) = error.kind() else { return false };
        matches!(reply.get_id(), 403 | 530) && !reply.get_message().as_str().contains("connection limit")
    }
}

impl AmqpConfig {
    /// A connection with these settings, for what else you do with the broker.
    ///
    /// # Errors
    /// When no host answers, or the login is refused.
    pub async fn connect(&self) -> Result<Connection, AmqpError> {
        Broker::new(self).connect("own").await.map_err(|error| error.into_error("no connection"))
    }
}

/// The same node without TLS, which is added to its socket.
fn plain(node: &AMQPUri) -> AMQPUri {
    AMQPUri { scheme: AMQPScheme::AMQP, ..node.clone() }
}

impl Broker {
    pub(crate) fn new(config: &AmqpConfig) -> Self {
        let AmqpConfig { address, login, tls, name, limits, .. } = config.clone();
        let (password, last_node) = (login.password, Mutex::default());
        Self(Arc::new(BrokerInner { address, last_node, password, tls, name, timeout: limits.connect }))
    }

    /// A new connection, called by its purpose in the broker's lists. Without the client's own recovery: it hides
    /// that messages come again, and can end in silence.
    pub(crate) async fn connect(&self, purpose: &str) -> Result<Connection, BrokerError> {
        let name = format!("{}, {purpose}", self.0.name);
        self.try_nodes(|node| {
            let properties = ConnectionProperties::default().with_connection_name(name.as_str().into());
            let tls = self.0.address.is_encrypted().then(|| self.0.tls.clone());
            async move {
                let socket = async move |node: AMQPUri, runtime| {
                    let socket = plain(&node).connect_async(&runtime).await?;
                    let Some(tls) = &tls else { return Ok(socket) };
                    Ok(encrypt(socket, &node.authority.host, tls).await?)
                };
                Connection::connector(node, default_runtime()?, socket, properties).await
            }
        })
        .await
    }

    /// A socket on which nothing has been said yet, encrypted if the address asks for it; and its node, with the login.
    pub(crate) async fn socket(
        &self,
    ) -> Result<(impl AsyncRead + AsyncWrite + Send + Unpin + 'static, AMQPUri), BrokerError> {
        self.try_nodes(|node| async move {
            let socket = plain(&node).connect_async(&default_runtime()?).await?;
            match self.0.address.is_encrypted() {
                true => Ok((encrypt(socket, &node.authority.host, &self.0.tls).await?, node)),
                false => Ok((socket, node)),
            }
        })
        .await
    }

    /// Tries each node, from the one that answered last.
    async fn try_nodes<T, F>(&self, open: impl Fn(AMQPUri) -> F) -> Result<T, BrokerError>
    where
        F: Future<Output = lapin::Result<T>>,
    {
        let BrokerInner { address, password, timeout: limit, .. } = &*self.0;
        let timed_out = |_| BrokerError::Other(format!("the function of the password has not answered in {limit:?}"));
        let password = match password {
            Some(password) => Some(timeout(*limit, password.get()).await.map_err(timed_out)??),
            None => None,
        };
        let mut nodes: Vec<_> = address.nodes().cloned().enumerate().collect();
        nodes.rotate_left(self.last_node().unwrap_or_default());
        let (mut failures, mut is_refused) = (Vec::new(), false);
        for (index, mut node) in nodes {
            let shown = address.shown([&node]);
            node.authority.userinfo.password = password.clone().unwrap_or(node.authority.userinfo.password);
            match self.with_timeout(Box::pin(open(node))).await {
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
        Err(if is_refused { BrokerError::Refused(failures.join("; ")) } else { BrokerError::Other(failures.join("; ")) })
    }

    fn last_node(&self) -> MutexGuard<'_, Option<usize>> {
        self.0.last_node.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether it was ever let in.
    pub(crate) fn was_reached(&self) -> bool {
        self.last_node().is_some()
    }

    pub(crate) fn name(&self) -> &str {
        &self.0.name
    }

    /// What the broker answers, if it does.
    pub(crate) async fn with_timeout<T>(&self, call: impl Future<Output = lapin::Result<T>>) -> Result<T, BrokerError> {
        let limit = self.0.timeout;
        Ok(timeout(limit, call).await.map_err(|_| BrokerError::Timeout(limit))??)
    }

    /// Ends a connection in good order, if that can be had soon.
    pub(crate) async fn close(&self, connection: Connection) {
        let _ = self.with_timeout(connection.close(200, "done".into())).await;
    }
}
