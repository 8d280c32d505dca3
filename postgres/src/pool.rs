//! Connections: some for the store alone, others for handlers.
//!
//! tokio-postgres and deadpool, not sqlx. There are eight statements, and a handler gets a client that many know. What
//! sqlx has beyond that (queries checked against a database at build, other databases) would be of no use and in every
//! build.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use deadpool::Runtime;
use deadpool::managed::{self, PoolError, QueueMode, TimeoutType};
use einmal::worker::HealthCell;
use futures_util::FutureExt;
use futures_util::future::{join, try_join};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Row, SimpleQueryMessage, Statement};

use crate::config::PostgresConfig;
use crate::error::{Cause, Trouble, error_chain, trouble};
use crate::sequences::{self, Sequences};
use crate::server::{CurrentServer, IDENTITY};
use crate::session::{Login, Manager, Object};

type Pool = managed::Pool<Manager>;

/// A value with its type, so that no call has to ask the server for it.
pub(crate) type Param<'a> = (&'a (dyn ToSql + Sync), Type);

/// How longer than the server a client waits for an answer: then the server is not there.
const GRACE: Duration = Duration::from_secs(1);

/// The settings that the statements of `alone` rely on; the functions set theirs themselves. They override the options of
/// the address. `einmal.store` makes a new session pin its `synchronous_commit`.
const OF_STORE: &str = "-c einmal.store=on -c default_transaction_isolation=read\\ committed -c lock_timeout=100 \
     -c plan_cache_mode=force_generic_plan -c enable_seqscan=off -c jit=off";

#[derive(Clone)]
pub(crate) struct Connections {
    /// For claims, renewals and outcomes. Handlers that hold all of `handlers` can't keep a lease from being renewed.
    store: Pool,
    handlers: Pool,
    pub(crate) timeout: Duration,
    pub(crate) pooler: bool,
    pub(crate) current_server: CurrentServer,
    /// `None` until the schema is known to exist.
    pub(crate) sequences: Option<Arc<Sequences>>,
}

impl std::fmt::Debug for Connections {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (store, handlers) = (self.store.status(), self.handlers.status());
        f.debug_struct("Connections").field("store", &store).field("handlers", &handlers).finish()
    }
}

impl Connections {
    /// Connects to nothing yet.
    pub(crate) fn new(config: &PostgresConfig) -> Result<Self, Trouble> {
        let current_server = CurrentServer::default();
        let login = Login {
            password: config.password.clone(),
            has_worked: Arc::default(),
            current_server: current_server.clone(),
        };
        // Handlers' connections get no options of ours, which would hide the user's own settings.
        let mut of_store = config.server.clone();
        if !config.pooler {
            // Later options override earlier ones.
            let own = config.server.get_options().unwrap_or_default();
            of_store.options(format!("-c statement_timeout={} {own} {OF_STORE}", config.timeout.as_millis()));
        }
        let pool = |size, server| {
            let manager = crate::tls::manager(server, config, login.clone())
                .map_err(|error| Trouble::unavailable(error_chain(&error)))?;
            Pool::builder(manager)
                .max_size(size)
                .runtime(Runtime::Tokio1)
                // The one that rested last has all that the next call needs at hand, also in the server's caches.
                .queue_mode(QueueMode::Lifo)
                .wait_timeout(Some(config.timeout))
                .create_timeout(Some(config.timeout))
                .build()
                .map_err(|error| Trouble::unavailable(format!("no pool of connections: {error}")))
        };
        Ok(Self {
            store: pool(config.store_connections, of_store)?,
            handlers: pool(config.tx_connections, config.server.clone())?,
            timeout: config.timeout,
            pooler: config.pooler,
            current_server,
            sequences: None,
        })
    }

    /// Checks the sequences now, and from now on whenever a connection leads to another server.
    pub(crate) async fn watch_sequences(
        &mut self,
        config: &PostgresConfig,
        health: HealthCell,
    ) -> Result<(), Trouble> {
        let sequences = Arc::new(Sequences::new(config, self.current_server.clone(), health));
        drop(Arc::clone(&sequences).check(self.for_store().await?, sequences::MAX_DURATION).await?);
        self.sequences = Some(sequences);
        Ok(())
    }

    pub(crate) async fn for_store(&self) -> Result<Object, Trouble> {
        let client = self.store.get().await.map_err(|error| lacking(error, "store_connections"))?;
        match self.sequences.as_ref().filter(|sequences| sequences.is_check_due(&client)) {
            Some(sequences) => Box::pin(Arc::clone(sequences).check(client, self.timeout + GRACE)).await,
            None => Ok(client),
        }
    }

    pub(crate) async fn for_handler(&self) -> Result<Object, Trouble> {
        self.handlers.get().await.map_err(|error| lacking(error, "tx_connections"))
    }

    /// One that nobody has used, in the place of one of the pool.
    pub(crate) async fn new_for_handler(&self) -> Result<Object, Trouble> {
        let mut client = self.for_handler().await?;
        let new = tokio::time::timeout(self.timeout, managed::Manager::create(self.handlers.manager())).await;
        *client = new.map_err(|_| Trouble::unavailable(NOT_IN_TIME))??;
        Ok(client)
    }

    /// Replaces the connections that are likely to meet the same error.
    pub(crate) fn saw(&self, error: &tokio_postgres::Error) {
        if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) {
            self.reconnect_all();
        }
        // After a table has changed, the server refuses statements that were prepared before.
        if error.as_db_error().and_then(|db| db.routine()) == Some("RevalidateCachedQuery") {
            self.handlers.manager().outdate();
        }
    }

    /// For a server that is no longer the primary. Its connections still work, but would return outdated records.
    pub(crate) fn reconnect_all(&self) {
        self.store.manager().outdate();
        self.handlers.manager().outdate();
    }

    /// Asks which server the store's connections lead to now.
    pub(crate) async fn identify_server(&self) -> Result<String, Trouble> {
        let rows = self.query(&format!("SELECT {IDENTITY}"), &[]).await?;
        let identity: String = rows.first().and_then(|row| row.try_get(0).ok()).unwrap_or_default();
        self.current_server.set(&identity.as_str().into());
        Ok(identity)
    }

    /// Whether the store's connections have the settings of [`OF_STORE`]: a pooler may have been told to pass over them.
    pub(crate) async fn are_as_set(&self) -> Result<bool, Trouble> {
        let sql = "SELECT current_setting('einmal.store', true) = 'on' AND current_setting('lock_timeout') = '100ms'";
        let rows = self.query(sql, &[]).await?;
        Ok(rows.first().and_then(|row| row.try_get(0).ok()).unwrap_or(false))
    }

    /// One statement on a connection of the store's own.
    pub(crate) async fn query(&self, sql: &str, params: &[Param<'_>]) -> Result<Vec<Row>, Trouble> {
        let client = self.for_store().await?;
        let answer = self.query_on(&client, sql, params).await;
        give_back(client, &answer);
        answer
    }

    /// As [`query`](Self::query), for a statement that returns no rows: how many it wrote. Not behind a pooler.
    pub(crate) async fn execute(&self, sql: &str, params: &[Param<'_>]) -> Result<u64, Trouble> {
        let client = self.for_store().await?;
        let answer = self
            .within(pin!(async {
                let (statement, values) = prepared(&client, sql, params).await?;
                client.execute(&statement, &values).await
            }))
            .await;
        give_back(client, &answer);
        answer
    }

    /// One statement, in one round trip once it has been prepared.
    async fn query_on(&self, client: &Object, sql: &str, params: &[Param<'_>]) -> Result<Vec<Row>, Trouble> {
        let call = pin!(async {
            if self.pooler {
                return client.query_typed(sql, params).await;
            }
            let (statement, values) = prepared(client, sql, params).await?;
            client.query(&statement, &values).await
        });
        self.within(call).await
    }

    /// As [`query`](Self::query), behind a statement that is a transaction of its own. Both are one round trip.
    pub(crate) async fn query_after(
        &self,
        (first, its): (&str, &[Param<'_>]),
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<Vec<Row>, Trouble> {
        // A pooler can give its server to another between the two, with the second half sent.
        if self.pooler {
            self.query(first, its).await?;
            return self.query(sql, params).await;
        }
        let client = self.for_store().await?;
        let answer = self.after(&client, first, its, self.query_on(&client, sql, params)).await.flatten();
        give_back(client, &answer);
        answer
    }

    /// Sends a statement, and `then` without waiting for its answer. The outer error is the statement's. Where the client
    /// refuses that, nothing of `then` is sent.
    pub(crate) async fn after<T>(
        &self,
        client: &Object,
        sql: &str,
        params: &[Param<'_>],
        then: impl Future<Output = T>,
    ) -> Result<T, Trouble> {
        let prepared =
            if self.pooler { None } else { Some(self.within(pin!(prepared(client, sql, params))).await?) };
        let statement = pin!(async {
            match &prepared {
                Some((statement, values)) => client.execute(statement, values).await.map(drop),
                None => client.query_typed(sql, params).await.map(drop),
            }
        });
        let mut first = pin!(self.within(statement));
        // It is sent when it is first polled.
        if let Some(answer) = first.as_mut().now_or_never() {
            answer?;
            return Ok(then.await);
        }
        let (first, then) = join(first, then).await;
        first.map(|()| then)
    }

    /// One statement and what is to be run `then`, in one round trip. The outer error is the statement's.
    pub(crate) async fn execute_then(
        &self,
        client: &Object,
        sql: &str,
        params: &[Param<'_>],
        then: &str,
    ) -> Result<Result<(), Trouble>, Trouble> {
        self.within(pin!(async {
            let prepared = if self.pooler { None } else { Some(prepared(client, sql, params).await?) };
            let statement = async {
                match &prepared {
                    Some((statement, values)) => client.execute(statement, values).await.map(drop),
                    None => client.query_typed(sql, params).await.map(drop),
                }
            };
            // Each is sent when it is first polled, and the second is not if the client refuses the first.
            Ok(try_join(statement, client.batch_execute(then).map(Ok)).await?.1.map_err(trouble))
        }))
        .await
    }

    pub(crate) fn handlers_wait(&self) -> bool {
        self.handlers.status().waiting > 0
    }

    pub(crate) fn of_store(&self) -> usize {
        self.store.status().max_size
    }

    pub(crate) async fn execute_on(&self, client: &Object, sql: &str) -> Result<(), Trouble> {
        self.within(pin!(client.batch_execute(sql))).await
    }

    /// Runs statements that begin a transaction, and returns whether that transaction can write.
    pub(crate) async fn begin_on(&self, client: &Object, sql: &str) -> Result<bool, Trouble> {
        // Unlike a `SELECT`, this leaves the handler free to send `SET TRANSACTION`.
        let sql = format!("{sql}; SHOW transaction_read_only");
        let is_off = |message: &SimpleQueryMessage| matches!(message, SimpleQueryMessage::Row(row) if matches!(row.try_get(0), Ok(Some("off"))));
        Ok(self.within(pin!(client.simple_query(&sql))).await?.iter().any(is_off))
    }

    /// The call is pinned by who makes it: as it is, it would be here twice, and it is large.
    async fn within<T>(
        &self,
        call: Pin<&mut impl Future<Output = Result<T, tokio_postgres::Error>>>,
    ) -> Result<T, Trouble> {
        match tokio::time::timeout(self.timeout + GRACE, call).await {
            Ok(answer) => answer.inspect_err(|error| self.saw(error)).map_err(trouble),
            Err(_) => {
                Err(Trouble::unavailable(format!("PostgreSQL did not answer within {:?}", self.timeout)))
            }
        }
    }
}

type Values<'a> = Vec<&'a (dyn ToSql + Sync)>;

async fn prepared<'a>(
    client: &Object,
    sql: &str,
    params: &[Param<'a>],
) -> Result<(Statement, Values<'a>), tokio_postgres::Error> {
    let (values, types): (Values<'a>, Vec<Type>) = params.iter().cloned().unzip();
    Ok((client.prepare_typed_cached(sql, &types).await?, values))
}

/// Only a connection that still works is used again.
fn give_back<T>(client: Object, answer: &Result<T, Trouble>) {
    if answer.as_ref().is_err_and(|trouble| trouble.cause == Cause::Connection) {
        drop(Object::take(client));
    }
}

const NOT_IN_TIME: &str = "PostgreSQL did not take a connection in time";

fn lacking(error: PoolError<Trouble>, setting: &str) -> Trouble {
    match error {
        PoolError::Backend(trouble) => trouble,
        PoolError::Timeout(TimeoutType::Wait) => Trouble::unavailable(format!(
            "none of the connections became free in time: either their statements are slow or wait for a lock, as \
                 during a migration (see pg_stat_activity), or {setting} is too low"
        )),
        PoolError::Timeout(_) => Trouble::unavailable(NOT_IN_TIME),
        other => Trouble::unavailable(format!("no connection: {other:?}")),
    }
}
