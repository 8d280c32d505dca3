//! A pooled connection, and the deadpool manager that opens and recycles it.
//!
//! A session retains the error with which the server closed it. That error can arrive while no statement is running,
//! for example after an idle timeout, and the next statement would otherwise only report a closed connection.

use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use deadpool::managed::{self, Metrics, RecycleError, RecycleResult};
use deadpool_postgres::ClientWrapper;
use einmal::__private::CertificateAdvice;
use einmal::{Password, StoreError};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::{Config, Error, Socket};

use crate::begin::{EarlyBegin, TimeLimits};
use crate::error::{CallError, connect_error, error_chain, is_tls_refused, is_tls_required};
use crate::heartbeat::Heartbeat;
use crate::pool::STORE_OPTIONS;
use crate::pool_password::PoolPassword;
use crate::server::{CurrentServer, ServerInfo, prefer_lz4};

/// A connection that is checked out of a pool.
pub(crate) type PooledSession = managed::Object<Manager>;

/// How long a connection may go straight from each transaction into the next. PostgreSQL publishes a session's row
/// counts only when it is idle outside a transaction, and autovacuum and analysis start only after them.
const MAX_CHAIN: Duration = Duration::from_secs(1);

type Connecting = Pin<Box<dyn Future<Output = Result<Session, CallError>> + Send>>;

/// Opens connections, and decides which ones are reused.
pub(crate) struct Manager {
    connect: Box<dyn Fn() -> Connecting + Send + Sync>,
    /// Connections that were opened before this time are not reused.
    invalidated_at: Mutex<Option<Instant>>,
    current_server: CurrentServer,
    pool_password: Option<PoolPassword>,
}

/// The connection state that both pools of a store share.
#[derive(Clone)]
pub(crate) struct ConnectContext {
    pub(crate) password: Option<Password>,
    pub(crate) pool_password: Option<PoolPassword>,
    pub(crate) has_connected: Arc<AtomicBool>,
    pub(crate) current_server: CurrentServer,
    /// What to do if the server has too many connections.
    pub(crate) limit_remedy: Arc<str>,
    pub(crate) certificate_advice: CertificateAdvice,
}

impl ConnectContext {
    fn refused(&self, error: Error) -> CallError {
        let cause = error_chain(&error);
        if let Some(advice) = self.certificate_advice.for_error(&cause) {
            // An outage counts as no attempt, so no dead letter stores this text.
            let failure = CallError::unavailable(format!("PostgreSQL can't be reached: {cause}; {advice}"));
            return CallError { error: failure.error.without_advice(), source: Some(error), ..failure };
        }
        let is_at_limit = error.code() == Some(&SqlState::TOO_MANY_CONNECTIONS);
        let failure = connect_error(error, self.has_connected.load(Ordering::Relaxed));
        if !is_at_limit {
            return failure;
        }
        let kind = failure.error.kind();
        let message = format!("{}; {}", failure.error.without_advice(), self.limit_remedy);
        CallError { error: StoreError::new(kind, message).without_advice(), ..failure }
    }
}

/// Explains why the server's identity could not be read. Without it, claims and commits could go to different servers.
fn unidentified(error: Error) -> CallError {
    let is_denied = error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE);
    let failure = connect_error(error, true);
    if !is_denied {
        return failure;
    }
    let kind = failure.error.kind();
    let message = format!(
        "{}; the store needs it to notice a failover, so grant it to this role",
        failure.error.without_advice()
    );
    CallError { error: StoreError::new(kind, message).without_advice(), ..failure }
}

pub(crate) struct Session {
    client: ClientWrapper,
    close_reason: Arc<OnceLock<Error>>,
    pub(crate) server: ServerInfo,
    pub(crate) early_begin: Option<EarlyBegin>,
    /// When the current chain of commits began.
    chained_since: Mutex<Option<tokio::time::Instant>>,
    /// The timeouts of the last handler transaction on this connection.
    pub(crate) time_limits: Option<TimeLimits>,
    /// The [number](crate::handler_rollback) of the last transaction under an ordinary claim.
    pub(crate) tx_number: i64,
    pub(crate) heartbeat: Heartbeat,
    /// The number of the handler's statements that may still be running.
    pub(crate) in_flight: AtomicUsize,
    /// Set behind a pooler if the transaction must be rolled back before the connection is reused.
    pub(crate) needs_rollback: AtomicBool,
    /// Set if the connection must be closed when its handler's transaction is gone.
    pub(crate) is_silent: AtomicBool,
    /// Asks the server to cancel the running statement.
    pub(crate) cancel: Box<dyn Fn() -> BoxFuture<'static, Result<(), Error>> + Send + Sync>,
}

impl Manager {
    /// `tls` returns the connector for a new connection.
    pub(crate) fn new<T>(
        server: Config,
        tls: impl Fn() -> T + Clone + Send + Sync + 'static,
        context: ConnectContext,
    ) -> Self
    where
        T: MakeTlsConnect<Socket> + Send + Sync + 'static,
        T::Stream: Send,
        T::TlsConnect: Send,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        let has_store_options = server.get_options().is_some_and(|options| options.ends_with(STORE_OPTIONS));
        let current_server = context.current_server.clone();
        let pool_password = context.pool_password.clone();
        let connect = move || -> Connecting {
            let mut server = server.clone();
            let tls = tls.clone();
            let context = context.clone();
            Box::pin(async move {
                if let Some(password) = &context.password {
                    server.password(
                        password.get().await.map_err(|error| CallError::unavailable(error_chain(&error)))?,
                    );
                } else if let Some(password) = context.pool_password.as_ref().and_then(PoolPassword::get) {
                    server.password(password);
                }
                let connected = match server.connect(tls()).await {
                    // A server can offer TLS, and then fail the handshake or admit this role only without it.
                    Err(first) if server.get_ssl_mode() == SslMode::Prefer && is_tls_refused(&first) => {
                        let plain = server.ssl_mode(SslMode::Disable).connect(tls()).await;
                        plain.map_err(|second| if is_tls_required(&second) { first } else { second })
                    }
                    connected => connected,
                };
                let (client, mut connection) = connected.map_err(|error| context.refused(error))?;
                context.has_connected.store(true, Ordering::Relaxed);
                let close_reason = Arc::new(OnceLock::new());
                let close_error = Arc::clone(&close_reason);
                let task = tokio::spawn(async move {
                    // Await by reference, so that the client cannot see a closed connection before the error is
                    // stored.
                    if let Err(error) = (&mut connection).await {
                        let _ = close_error.set(error);
                    }
                });
                let token = client.cancel_token();
                let cancel = Box::new(move || {
                    let token = token.clone();
                    let tls = tls();
                    async move { token.cancel_query(tls).await }.boxed()
                });
                let client = ClientWrapper::new(client, task);
                let in_flight = AtomicUsize::new(0);
                let server = ServerInfo::read(&client).await.map_err(unidentified)?;
                context.current_server.set(&server.identity);
                if has_store_options {
                    prefer_lz4(&client).await;
                }
                Ok(Session {
                    client,
                    close_reason,
                    server,
                    early_begin: None,
                    chained_since: Mutex::default(),
                    time_limits: None,
                    tx_number: 0,
                    heartbeat: Heartbeat::default(),
                    in_flight,
                    needs_rollback: AtomicBool::new(false),
                    is_silent: AtomicBool::new(false),
                    cancel,
                })
            })
        };
        Self { connect: Box::new(connect), invalidated_at: Mutex::new(None), current_server, pool_password }
    }

    /// Returns whether the connection is open, and still leads to the right server.
    pub(crate) fn is_reusable(&self, session: &Session, metrics: &Metrics) -> bool {
        let invalidated_at = *self.invalidated_at.lock().unwrap_or_else(PoisonError::into_inner);
        !session.is_closed()
            && session.server.identity == self.current_server.get()
            && invalidated_at.is_none_or(|invalidated_at| metrics.created > invalidated_at)
    }

    /// Discards every existing connection when it is next requested.
    #[expect(clippy::disallowed_methods, reason = "it is compared with the pool's own times")]
    pub(crate) fn invalidate(&self) {
        *self.invalidated_at.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }
}

impl managed::Manager for Manager {
    type Type = Session;
    type Error = CallError;

    async fn create(&self) -> Result<Session, CallError> {
        (self.connect)().await
    }

    async fn recycle(&self, session: &mut Session, metrics: &Metrics) -> RecycleResult<CallError> {
        // A renewed password must be read before the pool switches to another user, even if no connection is opened.
        if let Some(password) = &self.pool_password {
            password.get();
        }
        if !self.is_reusable(session, metrics) {
            return Err(RecycleError::message("the connection is closed or outdated"));
        }
        Ok(())
    }
}

impl Session {
    /// Returns whether the next commit may also begin a transaction. It refuses once after each [`MAX_CHAIN`].
    pub(crate) fn try_chain(&self) -> bool {
        let mut since = self.chained_since.lock().unwrap_or_else(PoisonError::into_inner);
        let began = since.take().unwrap_or_else(tokio::time::Instant::now);
        *since = (began.elapsed() < MAX_CHAIN).then_some(began);
        since.is_some()
    }

    /// Returns the error with which the server closed this connection, if it did.
    pub(crate) fn close_reason(&self) -> Option<&Error> {
        self.close_reason.get().filter(|error| error.as_db_error().is_some())
    }
}

impl Deref for Session {
    type Target = ClientWrapper;

    fn deref(&self) -> &ClientWrapper {
        &self.client
    }
}

impl DerefMut for Session {
    fn deref_mut(&mut self) -> &mut ClientWrapper {
        &mut self.client
    }
}
