//! The two connection pools: one for the store's own calls, and one for handlers' transactions.
//!
//! The crate uses tokio-postgres and deadpool instead of sqlx. It needs only a few statements, and handlers get a
//! widely known client. The extra features of sqlx, such as compile-time query checks and other databases, would slow
//! every build for no benefit.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use deadpool::Runtime;
use deadpool::managed::{self, PoolError, QueueMode, TimeoutType};
use einmal::__private::{may_call_server, required_server};
use einmal::StoreErrorKind;
use einmal::worker::HealthCell;
use futures_util::FutureExt;
use futures_util::future::join;
use scopeguard::ScopeGuard;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{FromSqlOwned, ToSql, Type};
use tokio_postgres::{Row, SimpleQueryMessage, Statement};

use crate::address::PlainText;
use crate::config::PostgresConfig;
use crate::error::{CallError, Cause, classify, error_chain};
use crate::isolation::Isolation;
use crate::pipeline::{ReadyStatement, pipeline};
use crate::sequences::{self, Sequences};
use crate::server::{self, CurrentServer, ServerInfo};
use crate::server_guard::{self, ServerGuard};
use crate::session::{ConnectContext, Manager, PooledSession};
use crate::silence::{self, spawn_cleanup};

type Pool = managed::Pool<Manager>;

/// A parameter with its type, which saves the round trip that would ask the server for the type.
pub(crate) type Param<'a> = (&'a (dyn ToSql + Sync), Type);

/// How much longer than the server's own timeout the client waits, before it considers the server unavailable.
pub(crate) const GRACE: Duration = Duration::from_secs(1);

/// The session settings of the store's own connections, which override the options in the address. The statements in
/// the module `single_key` rely on them, whereas the SQL functions set their own. `einmal.store` makes a new session
/// pin its `synchronous_commit`.
pub(crate) const STORE_OPTIONS: &str = "-c einmal.store=on -c default_transaction_isolation=read\\ committed -c lock_timeout=100 \
     -c plan_cache_mode=force_generic_plan -c enable_seqscan=off -c jit=off";

#[derive(Clone)]
pub(crate) struct Connections {
    /// The pool for claims, renewals and outcomes. It is separate so that busy handlers cannot block lease renewals.
    store: Pool,
    handlers: Pool,
    pub(crate) timeout: Duration,
    pub(crate) pooler: bool,
    pub(crate) plain_text: Option<PlainText>,
    pub(crate) isolation: Isolation,
    pub(crate) current_server: CurrentServer,
    server_guard: ServerGuard,
    /// The check of the schema's SQL sequences. It is `None` until the schema is known to exist.
    pub(crate) sequences: Option<Arc<Sequences>>,
    /// Set if the store connected with `allow_read_only`, and can't write.
    pub(crate) read_only_reason: Option<Arc<str>>,
    /// Set when a connection has not responded, until the monitor reports that.
    pub(crate) has_met_silence: Arc<AtomicBool>,
    /// What to do if the server has too many connections.
    pub(crate) limit_remedy: Arc<str>,
}

impl std::fmt::Debug for Connections {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let store = self.store.status();
        let handlers = self.handlers.status();
        f.debug_struct("Connections").field("store", &store).field("handlers", &handlers).finish()
    }
}

impl Connections {
    /// Creates the pools without connecting.
    pub(crate) fn new(config: &PostgresConfig) -> Result<Self, CallError> {
        let current_server = CurrentServer::default();
        let context = ConnectContext {
            password: config.password.clone(),
            pool_password: config.pool_password.clone(),
            has_connected: Arc::default(),
            current_server: current_server.clone(),
            limit_remedy: connection_limit_remedy(config).into(),
            certificate_advice: config.certificate_advice,
        };
        // Handlers' connections get no extra options, because those would hide the user's own settings.
        let mut store_server = config.server.clone();
        if !config.pooler {
            // Later options override earlier ones.
            let own = config.server.get_options().unwrap_or_default();
            store_server.options(format!(
                "-c statement_timeout={} {own} {STORE_OPTIONS}",
                config.timeout.as_millis()
            ));
        }
        let pool = |size, server| {
            let manager = crate::tls::manager(server, config, context.clone())
                .map_err(|error| CallError::unavailable(error_chain(&error)))?;
            Pool::builder(manager)
                .max_size(size)
                .runtime(Runtime::Tokio1)
                // The most recently used connection has the warmest caches, both here and on the server.
                .queue_mode(QueueMode::Lifo)
                .wait_timeout(Some(config.timeout))
                .create_timeout(Some(config.timeout))
                .build()
                .map_err(|error| {
                    CallError::unavailable(format!("could not create the connection pool: {error}"))
                })
        };
        Ok(Self {
            store: pool(config.store_connections, store_server)?,
            handlers: pool(config.tx_connections, config.server.clone())?,
            timeout: config.timeout,
            pooler: config.pooler,
            plain_text: config.plain_text,
            isolation: config.isolation,
            current_server,
            server_guard: ServerGuard::new(&config.names),
            sequences: None,
            read_only_reason: None,
            has_met_silence: Arc::default(),
            limit_remedy: context.limit_remedy,
        })
    }

    /// Checks that the schema's SQL sequences are not behind their tables: now, and whenever a connection leads to
    /// another server.
    pub(crate) async fn watch_sequences(
        &mut self,
        config: &PostgresConfig,
        health: HealthCell,
    ) -> Result<(), CallError> {
        let config = PostgresConfig { pooler: self.pooler, ..config.clone() };
        let sequences = Arc::new(Sequences::new(&config, self.current_server.clone(), health));
        drop(Arc::clone(&sequences).check(self.for_store().await?, sequences::MAX_DURATION).await?);
        self.sequences = Some(sequences);
        Ok(())
    }

    pub(crate) async fn for_store(&self) -> Result<PooledSession, CallError> {
        let mut client = self.store.get().await.map_err(|error| pool_error(error, "store_connections"))?;
        if let Some(sequences) = self.sequences.as_ref().filter(|sequences| sequences.is_check_due(&client)) {
            client = Box::pin(Arc::clone(sequences).check(client, self.timeout + GRACE)).await?;
        }
        if !may_call_server(&client.server.identity) {
            return Err(server_guard::other_server());
        }
        Ok(client)
    }

    /// Returns a connection for one call of the store. A caller's timeout can be shorter than the store's, so a
    /// cancelled call returns its connection only once that responds.
    async fn for_call(
        &self,
    ) -> Result<ScopeGuard<PooledSession, impl FnOnce(PooledSession) + Send>, CallError> {
        Ok(scopeguard::guard(self.for_store().await?, move |client| {
            // The next call would be pipelined behind the cancelled one, and a pooler could lose its response.
            if self.pooler {
                return drop(PooledSession::take(client));
            }
            let connections = self.clone();
            spawn_cleanup(async move {
                if !connections.responds(pin!(client.batch_execute(""))).await {
                    drop(PooledSession::take(client));
                }
            });
        }))
    }

    pub(crate) async fn for_handler(&self) -> Result<PooledSession, CallError> {
        self.handlers.get().await.map_err(|error| pool_error(error, "tx_connections"))
    }

    /// Opens a new connection for a handler, replacing one of the pool's connections.
    pub(crate) async fn new_for_handler(&self) -> Result<PooledSession, CallError> {
        let mut client = self.for_handler().await?;
        let new = tokio::time::timeout(self.timeout, managed::Manager::create(self.handlers.manager())).await;
        *client = new.map_err(|_| CallError::unavailable(CONNECT_TIMED_OUT))??;
        Ok(client)
    }

    fn call_error(&self, error: tokio_postgres::Error) -> CallError {
        match &self.read_only_reason {
            // For any other store this error is a sign of a failover, after which a retry succeeds.
            Some(reason) if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => CallError::new(
                StoreErrorKind::Misuse,
                Cause::Refused,
                format!("the store is read-only: {reason}"),
            ),
            _ => {
                self.observe_error(&error);
                classify(error)
            }
        }
    }

    /// Replaces the connections that are likely to hit the same error.
    pub(crate) fn observe_error(&self, error: &tokio_postgres::Error) {
        if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) {
            self.reconnect_all();
        }
        // After a table has changed, the server refuses statements that were prepared before.
        if error.as_db_error().and_then(|db| db.routine()) == Some("RevalidateCachedQuery") {
            self.handlers.manager().invalidate();
        }
    }

    /// Replaces all connections, because their server may no longer be the primary. They would still work, but return
    /// outdated records.
    pub(crate) fn reconnect_all(&self) {
        self.store.manager().invalidate();
        self.handlers.manager().invalidate();
    }

    /// Replaces all connections, because those that are as old as a silent one would each cost another timeout.
    pub(crate) fn observe_silence(&self) {
        self.has_met_silence.store(true, Ordering::Relaxed);
        self.reconnect_all();
        for pool in [&self.store, &self.handlers] {
            drop(pool.retain(|_, _| false));
        }
    }

    /// Awaits the `response` of a connection that nobody else waits for. Returns `false` if that connection is
    /// [silent](silence), and must be closed. The other connections are then replaced too.
    pub(crate) async fn responds(&self, response: impl Future + Unpin) -> bool {
        let responds = self.responds_in_time(response).await;
        if !responds {
            self.observe_silence();
        }
        responds
    }

    /// Like [`responds`](Self::responds), for a call that can also be late on a healthy server, and so says nothing
    /// about the other connections.
    pub(crate) async fn responds_in_time(&self, response: impl Future + Unpin) -> bool {
        let has_hanging_commit = || async move {
            // The store's own connections may be silent too, or wait for the same standby.
            let Ok(session) = managed::Manager::create(self.store.manager()).await else {
                // A server that has no connection left must not lose more of them.
                return std::future::pending().await;
            };
            let found = session.query_typed(&silence::find_hanging_commit(self.timeout), &[]).await;
            found.is_ok_and(|rows| !rows.is_empty())
        };
        silence::responds(response, self.timeout, has_hanging_commit).await
    }

    /// Queries the identity of the server that the store's connections currently lead to.
    pub(crate) async fn identify_server(&self) -> Result<String, CallError> {
        let identity: String = self.value(&format!("SELECT {}", server::identity())).await?;
        self.current_server.set(&identity.as_str().into());
        Ok(identity)
    }

    /// Returns the one value that `sql` selects, or the default if there is no row.
    pub(crate) async fn value<T: FromSqlOwned + Default>(&self, sql: &str) -> Result<T, CallError> {
        Ok(self.query(sql, &[]).await?.first().and_then(|row| row.try_get(0).ok()).unwrap_or_default())
    }

    /// Runs one statement on a connection from the store's pool.
    pub(crate) async fn query(&self, sql: &str, params: &[Param<'_>]) -> Result<Vec<Row>, CallError> {
        let client = self.for_call().await?;
        let response = if self.pooler && required_server().is_some() {
            Box::pin(self.query_guarded(&client, sql, params)).await
        } else {
            self.query_on(&client, sql, params).await
        };
        return_to_pool(ScopeGuard::into_inner(client), &response);
        response
    }

    /// Runs one statement only if `client` still leads to the server that [`for_store`](Self::for_store) has accepted.
    async fn query_guarded(
        &self,
        client: &PooledSession,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<Vec<Row>, CallError> {
        let identity = &*client.server.identity;
        let params = [params, &[(&identity, Type::TEXT)]].concat();
        match self.query_on(client, &self.server_guard.add_to(sql, params.len()), &params).await {
            Err(failure) if server_guard::is_refusal(&failure) => {
                // The caller must know the new server before it tries again.
                let server = self.with_timeout(pin!(ServerInfo::read(client))).await?;
                self.current_server.set(&server.identity);
                Err(server_guard::other_server())
            }
            response => response,
        }
    }

    /// Like [`query`](Self::query), but returns the number of rows written. It must not be used behind a pooler.
    pub(crate) async fn execute(&self, sql: &str, params: &[Param<'_>]) -> Result<u64, CallError> {
        let client = self.for_call().await?;
        let response = self
            .with_timeout(pin!(async {
                let (statement, values) = prepared(&client, sql, params).await?;
                client.execute(&statement, &values).await
            }))
            .await;
        return_to_pool(ScopeGuard::into_inner(client), &response);
        response
    }

    /// Runs one statement on `client`. Once the statement is prepared, this takes one round trip.
    async fn query_on(
        &self,
        client: &PooledSession,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<Vec<Row>, CallError> {
        let call = pin!(async {
            if self.pooler {
                return client.query_typed(sql, params).await;
            }
            let (statement, values) = prepared(client, sql, params).await?;
            client.query(&statement, &values).await
        });
        self.with_timeout(call).await
    }

    /// Runs `first` in its own transaction and then `sql`, in a single round trip. Returns the rows of `sql`.
    pub(crate) async fn query_after(
        &self,
        (first, first_params): (&str, &[Param<'_>]),
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<Vec<Row>, CallError> {
        // A pooler could reassign the server connection between the two, while the second is partly sent.
        if self.pooler {
            self.query(first, first_params).await?;
            return self.query(sql, params).await;
        }
        let client = self.for_call().await?;
        let response =
            self.send_then(&client, first, first_params, self.query_on(&client, sql, params)).await.flatten();
        return_to_pool(ScopeGuard::into_inner(client), &response);
        response
    }

    /// Sends `sql`, and runs `then` without waiting for the response. An error in the return value belongs to `sql`.
    /// If the client refuses to send `sql`, `then` sends nothing either.
    pub(crate) async fn send_then<T>(
        &self,
        client: &PooledSession,
        sql: &str,
        params: &[Param<'_>],
        then: impl Future<Output = T>,
    ) -> Result<T, CallError> {
        let statement =
            self.with_timeout(pin!(ReadyStatement::new(client, self.pooler, sql, params))).await?;
        let statement = pin!(statement.execute());
        let mut first = pin!(self.with_timeout(statement));
        // The client sends a statement when its future is first polled.
        if let Some(response) = first.as_mut().now_or_never() {
            response?;
            return Ok(then.await);
        }
        let (first, then) = join(first, then).await;
        first.map(|_| then)
    }

    /// Runs `sql` and the statements in `then` in a single round trip. The outer error belongs to `sql`.
    pub(crate) async fn execute_then(
        &self,
        client: &PooledSession,
        sql: &str,
        params: &[Param<'_>],
        then: &str,
    ) -> Result<Result<(), CallError>, CallError> {
        self.with_timeout(pin!(async {
            let statement = ReadyStatement::new(client, self.pooler, sql, params).await?;
            Ok(pipeline(statement.execute(), client.batch_execute(then)).await?.1.map_err(classify))
        }))
        .await
    }

    pub(crate) fn has_waiting_handlers(&self) -> bool {
        self.handlers.status().waiting > 0
    }

    /// Returns whether a handler's connection may serve another transaction without returning to the pool.
    pub(crate) fn may_keep(&self, client: &PooledSession) -> bool {
        !self.has_waiting_handlers()
            && self.handlers.manager().is_reusable(client, PooledSession::metrics(client))
    }

    pub(crate) fn store_pool_size(&self) -> usize {
        self.store.status().max_size
    }

    pub(crate) async fn execute_on(&self, client: &PooledSession, sql: &str) -> Result<(), CallError> {
        self.with_timeout(pin!(client.batch_execute(sql))).await
    }

    /// Runs statements that begin a transaction, and returns whether that transaction can write.
    pub(crate) async fn begin_on(&self, client: &PooledSession, sql: &str) -> Result<bool, CallError> {
        // Unlike a `SELECT`, this leaves the handler free to send `SET TRANSACTION`.
        let sql = format!("{sql}; SHOW transaction_read_only");
        let is_off = |message: &SimpleQueryMessage| matches!(message, SimpleQueryMessage::Row(row) if matches!(row.try_get(0), Ok(Some("off"))));
        Ok(self.with_timeout(pin!(client.simple_query(&sql))).await?.iter().any(is_off))
    }

    /// Applies the call timeout. The caller pins the future, because passing it by value would store this large
    /// future twice.
    pub(crate) async fn with_timeout<T>(
        &self,
        call: Pin<&mut impl Future<Output = Result<T, tokio_postgres::Error>>>,
    ) -> Result<T, CallError> {
        self.in_time(call).await?.map_err(|error| self.call_error(error))
    }

    /// Like [`with_timeout`](Self::with_timeout), for a call of any client.
    pub(crate) async fn in_time<T>(&self, call: impl Future<Output = T> + Unpin) -> Result<T, CallError> {
        tokio::time::timeout(self.timeout + GRACE, call).await.map_err(|_| {
            self.observe_silence();
            CallError::unavailable(format!("PostgreSQL did not respond within {:?}", self.timeout))
        })
    }
}

type Values<'a> = Vec<&'a (dyn ToSql + Sync)>;

async fn prepared<'a>(
    client: &PooledSession,
    sql: &str,
    params: &[Param<'a>],
) -> Result<(Statement, Values<'a>), tokio_postgres::Error> {
    let (values, types): (Values<'a>, Vec<Type>) = params.iter().cloned().unzip();
    Ok((client.prepare_typed_cached(sql, &types).await?, values))
}

/// Returns a connection to the pool, or closes it if `response` shows that it is broken.
fn return_to_pool<T>(client: PooledSession, response: &Result<T, CallError>) {
    if response.as_ref().is_err_and(|failure| failure.cause == Cause::Connection) {
        drop(PooledSession::take(client));
    }
}

/// Explains a connection limit of the server. Users tend to count only the pool of their handlers.
fn connection_limit_remedy(config: &PostgresConfig) -> String {
    let (handlers, setting) = match config.own_pool_size {
        Some(size) => (size, "your pool"),
        None => (config.tx_connections, "`tx_connections`, or instead your own pool"),
    };
    let store = config.store_connections;
    format!(
        "this process opens up to {} connections, {store} for the store (`store_connections`) and {handlers} for \
         handlers ({setting}): lower these, or raise the server's `max_connections` and any CONNECTION LIMIT to cover \
         that sum for every replica",
        store.saturating_add(handlers)
    )
}

const CONNECT_TIMED_OUT: &str = "PostgreSQL did not accept a connection in time";

fn pool_error(error: PoolError<CallError>, setting: &str) -> CallError {
    match error {
        PoolError::Backend(failure) => failure,
        PoolError::Timeout(TimeoutType::Wait) => CallError::unavailable(format!(
            "none of the connections ({setting}) became free in time: see in pg_stat_activity what their statements \
             wait for"
        )),
        PoolError::Timeout(_) => CallError::unavailable(CONNECT_TIMED_OUT),
        other => CallError::unavailable(format!("could not get a connection: {other:?}")),
    }
}
