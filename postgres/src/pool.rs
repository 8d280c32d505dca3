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
use futures_util::FutureExt;
use futures_util::future::{join, try_join};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Row, Statement};

use crate::config::PostgresConfig;
use crate::error::{Cause, Trouble, trouble};
use crate::session::{Login, Manager, Object};

type Pool = managed::Pool<Manager>;

/// A value with its type, so that no call has to ask the server for it.
pub(crate) type Param<'a> = (&'a (dyn ToSql + Sync), Type);

/// How longer than the server a client waits for an answer: then the server is not there.
const GRACE: Duration = Duration::from_secs(1);

/// What the statements of `alone` rely on, as the functions say it for themselves. It comes behind the address's own, for
/// with another `synchronous_commit` an outcome would be answered that a crash can take back.
const OF_STORE: &str = "-c synchronous_commit=on -c lock_timeout=100 -c plan_cache_mode=force_generic_plan \
     -c enable_seqscan=off -c jit=off";

#[derive(Clone)]
pub(crate) struct Connections {
    /// For claims, renewals and outcomes. Handlers that hold all of `handlers` can't keep a lease from being renewed.
    store: Pool,
    handlers: Pool,
    pub(crate) timeout: Duration,
    pub(crate) pooler: bool,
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
        let login = Login { password: config.password.clone(), has_worked: Arc::default() };
        let pool = |size, always: &str| {
            let mut server = config.server.clone();
            if !config.pooler {
                // The address's own come last, and count.
                let own = server.get_options().unwrap_or_default().to_owned();
                let ours = format!("-c statement_timeout={}", config.timeout.as_millis());
                server.options(format!(
                    "{ours} -c default_transaction_isolation=read\\ committed {own} {always}"
                ));
            }
            let manager = crate::tls::manager(server, config, login.clone())
                .map_err(|error| Trouble::unavailable(error.to_string()))?;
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
            store: pool(config.store_connections, OF_STORE)?,
            handlers: pool(config.tx_connections, "")?,
            timeout: config.timeout,
            pooler: config.pooler,
        })
    }

    pub(crate) async fn for_store(&self) -> Result<Object, Trouble> {
        self.store.get().await.map_err(|error| lacking(error, "store_connections"))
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

    /// Notes an error of a handler's statement. After a change of a table the server refuses those that were prepared
    /// before, for as long as they are kept.
    pub(crate) fn saw(&self, error: &tokio_postgres::Error) {
        if error.as_db_error().and_then(|db| db.routine()) == Some("RevalidateCachedQuery") {
            self.handlers.manager().outdate();
        }
    }

    /// Whether the store's connections have the settings of [`OF_STORE`]: a pooler may have been told to pass over them.
    pub(crate) async fn are_as_set(&self) -> Result<bool, Trouble> {
        let sql = "SELECT current_setting('synchronous_commit') = 'on' AND current_setting('lock_timeout') = '100ms'";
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

    /// The call is pinned by who makes it: as it is, it would be here twice, and it is large.
    async fn within<T>(
        &self,
        call: Pin<&mut impl Future<Output = Result<T, tokio_postgres::Error>>>,
    ) -> Result<T, Trouble> {
        match tokio::time::timeout(self.timeout + GRACE, call).await {
            Ok(answer) => answer.map_err(trouble),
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
        PoolError::Timeout(TimeoutType::Wait) => {
            Trouble::unavailable(format!("none of the connections became free in time: see {setting}"))
        }
        PoolError::Timeout(_) => Trouble::unavailable(NOT_IN_TIME),
        other => Trouble::unavailable(format!("no connection: {other:?}")),
    }
}
