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
pub(crate) struct Broker(Arc<Parts>);

struct Parts {
    address: Address,
    /// Which of its nodes answered last.
    reached: Mutex<Option<usize>>,
    password: Option<Password>,
    tls: Tls,
    name: String,
    timeout: Duration,
}

/// What went wrong between client and broker, in words for people.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Trouble {
    #[error("{0}")]
    Client(#[from] lapin::Error),
    #[error("no answer of the broker in {0:?}")]
    Silence(Duration),
    #[error("{0}")]
    Odd(String),
    #[error(transparent)]
    Password(#[from] NoPassword),
    /// Of user, password or virtual host.
    #[error("{0}")]
    Refused(String),
}

impl Trouble {
    /// For who asks only once.
    pub(crate) fn into_error(self, what: &str) -> AmqpError {
        let kind =
            if matches!(self, Self::Refused(_)) { AmqpErrorKind::Refused } else { AmqpErrorKind::Broker };
        AmqpError::new(kind, format!("{what}: {self}")).with_source(self)
    }

    /// `ACCESS_REFUSED` and `NOT_ALLOWED`. The second is also said of too many connections, which passes.
    fn is_refusal(&self) -> bool {
        let Self::Client(error) = self else { return false };
        let ErrorKind::ProtocolError(said) = error.kind() else { return false };
        matches!(said.get_id(), 403 | 530) && !said.get_message().as_str().contains("connection limit")
    }
}

impl AmqpConfig {
    /// A connection with these settings, for what else you do with the broker.
    ///
    /// # Errors
    /// When no host answers, or the login is refused.
    pub async fn connect(&self) -> Result<Connection, AmqpError> {
        Broker::new(self).connect("own").await.map_err(|trouble| trouble.into_error("no connection"))
    }
}

/// The same node without TLS, which is added to its socket.
fn plain(node: &AMQPUri) -> AMQPUri {
    AMQPUri { scheme: AMQPScheme::AMQP, ..node.clone() }
}

impl Broker {
    pub(crate) fn new(config: &AmqpConfig) -> Self {
        let AmqpConfig { address, login, tls, name, limits, .. } = config.clone();
        let (password, reached) = (login.password, Mutex::default());
        Self(Arc::new(Parts { address, reached, password, tls, name, timeout: limits.connect }))
    }

    /// A new connection, called by its purpose in the broker's lists. Without the client's own recovery: it hides
    /// that messages come again, and can end in silence.
    pub(crate) async fn connect(&self, purpose: &str) -> Result<Connection, Trouble> {
        let name = format!("{}, {purpose}", self.0.name);
        self.in_turn(|node| {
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
    ) -> Result<(impl AsyncRead + AsyncWrite + Send + Unpin + 'static, AMQPUri), Trouble> {
        self.in_turn(|node| async move {
            let socket = plain(&node).connect_async(&default_runtime()?).await?;
            match self.0.address.is_encrypted() {
                true => Ok((encrypt(socket, &node.authority.host, &self.0.tls).await?, node)),
                false => Ok((socket, node)),
            }
        })
        .await
    }

    /// Tries each node, from the one that answered last.
    async fn in_turn<T, F>(&self, open: impl Fn(AMQPUri) -> F) -> Result<T, Trouble>
    where
        F: Future<Output = lapin::Result<T>>,
    {
        let Parts { address, password, timeout: limit, .. } = &*self.0;
        let late = |_| Trouble::Odd(format!("the function of the password has not answered in {limit:?}"));
        let password = match password {
            Some(password) => Some(timeout(*limit, password.get()).await.map_err(late)??),
            None => None,
        };
        let mut nodes: Vec<_> = address.nodes().cloned().enumerate().collect();
        nodes.rotate_left(self.reached().unwrap_or_default());
        let (mut said, mut is_refused) = (Vec::new(), false);
        for (nth, mut node) in nodes {
            let shown = address.shown([&node]);
            node.authority.userinfo.password = password.clone().unwrap_or(node.authority.userinfo.password);
            match self.answer(Box::pin(open(node))).await {
                Ok(opened) => {
                    said.iter().for_each(|said| tracing::warn!("{said}; {shown} is used"));
                    *self.reached() = Some(nth);
                    return Ok(opened);
                }
                Err(trouble) => {
                    is_refused |= trouble.is_refusal();
                    said.push(format!("{shown}: {trouble}"));
                }
            }
        }
        Err(if is_refused { Trouble::Refused(said.join("; ")) } else { Trouble::Odd(said.join("; ")) })
    }

    fn reached(&self) -> MutexGuard<'_, Option<usize>> {
        self.0.reached.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether it was ever let in.
    pub(crate) fn was_reached(&self) -> bool {
        self.reached().is_some()
    }

    pub(crate) fn name(&self) -> &str {
        &self.0.name
    }

    /// What the broker answers, if it does.
    pub(crate) async fn answer<T>(&self, call: impl Future<Output = lapin::Result<T>>) -> Result<T, Trouble> {
        let limit = self.0.timeout;
        Ok(timeout(limit, call).await.map_err(|_| Trouble::Silence(limit))??)
    }

    /// Ends a connection in good order, if that can be had soon.
    pub(crate) async fn close(&self, connection: Connection) {
        let _ = self.answer(connection.close(200, "done".into())).await;
    }
}
