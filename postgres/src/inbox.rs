//! The inbox for handlers that use another client, such as sqlx or SeaORM, with the user's own connection pool.

mod attach;
mod begin;
mod commit;
#[cfg(feature = "diesel-async")]
pub(crate) mod diesel;
mod encryption;
mod errors;
pub(crate) mod functions;
mod handler_commits;
mod isolation;
mod pool;
mod probe;
mod release;
#[cfg(any(feature = "sea-orm-1", feature = "sea-orm-2"))]
pub(crate) mod sea_orm;
mod server_clock;
mod single_write;
mod spares;
#[cfg(any(feature = "sqlx-0_8", feature = "sqlx-0_9"))]
mod sqlx;
mod statements;

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::__private::EntryClaims;
use einmal::__private::tx_capacity::{PoolSize, TxCapacity};
use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, ForceAnswer, ForgetAnswer, Record, SettleAnswer, SettleRequest,
};
use einmal::store::queue::EntryId;
use einmal::store::queue::{EntryLocation, QueueChanges, QueueName, QueueStore};
use einmal::store::single_write::SingleWriteStore;
use einmal::store::steps::StepStore;
use einmal::store::{ExpireRequest, ExpiredPage, LocalState, RecordPage, RecordQuery};
use einmal::{
    Capabilities, DedupKey, DedupStore, Purged, Stats, StoreError, StoreErrorKind, TransactionalStore,
    TxAnswer,
};
use scopeguard::ScopeGuard;

use self::begin::{Attempt, READ_ONLY};
use self::errors::explain;
use self::server_clock::ServerClock;
use self::spares::Spares;
use self::statements::TextStatements;
use crate::commit::{CHECK, single_outcome};
use crate::config::PostgresConfigBuilder;
use crate::handler_error::with_role_remedy;
use crate::isolation::postponed::Postponed;
use crate::queue::{GRANT_REMEDY, PoolCheck};
use crate::schema::QUEUE_VERSION;
use crate::shared_tx::{NO_GUARD, REMOVE_GUARD, add_guard};
use crate::single_write::arguments::LockArguments;
use crate::stale::StaleStatements;
use crate::store::PostgresStore;
use crate::tls::ENABLE_FEATURE;

pub use pool::{ClientError, TxPool};

/// An SQL condition that raises an error if the transaction ended without the handler noticing. sqlx rolls back the
/// whole transaction when a nested `begin` fails or is cancelled, and the outcome would then be committed without its
/// effect.
const IS_OPEN: &str = "current_setting(CASE current_setting('einmal.tx', true) WHEN 'open' THEN 'einmal.tx'
    ELSE 'einmal.the_transaction_ended_in_its_handler' END) IS NOT NULL";

/// A [`PostgresStore`] whose handlers get their transactions from your own connection pool. Claims and renewals still
/// use the store's connections.
///
/// Handlers return their client's errors with `?`. Errors are classified, and timeouts apply, in the same way as for
/// a [`PostgresTx`](crate::PostgresTx). With sqlx or SeaORM, the idle timeout already runs before the handler's first
/// statement.
///
/// With sqlx's own `PgPool`, a connection passes from a worker's commit to a waiting message without returning to the
/// pool, for up to a second. That never applies to requests, or to handlers with middleware or `prepare`, or if the pool's
/// `after_release` or `before_acquire` hook always runs SQL.
///
/// A connection is closed, so that the pool replaces it, if it is read-only, leads to a different server than the
/// store, or has stale prepared statements that cannot be cleared.
///
/// `Inbox::new` refuses a pool whose default isolation level is higher than the store's. A handler can't set the level
/// itself, because Einmal may already have run a statement in its transaction.
///
/// Handlers leave a fifth of the pool free, rounded up. A free connection goes to the
/// consumer that holds the fewest, and in a pool of four or more, one is reserved for a consumer that has none. Waiting
/// for a connection is not an error, and is not part of a message's time limit. An HTTP request fails after waiting for
/// ten seconds. In a pool of one, handlers can hold every connection, so they should use
/// only `tx`.
///
/// Invalid SQL or values, constraint violations, raised exceptions, and statement, idle or transaction timeouts count
/// as attempts. Deadlocks, serialization failures, lock timeouts, a shutdown, a terminated session, a full disk, a
/// read-only server and too many connections don't. A lost connection counts only if it is from your own pool, and the
/// same message has lost one before. An internal error, an unsupported feature, a missing file or a stale plan counts
/// only if it recurs on a new connection.
///
/// ```no_run
/// use einmal_postgres::{Inbox, PostgresConfig, PostgresStore};
///
/// # #[cfg(feature = "sqlx-0_8")]
/// async fn connect(url: &str) -> anyhow::Result<Inbox<sqlx::PgPool>> {
///     let store = PostgresStore::migrate_and_connect(PostgresConfig::new(url)?).await?;
///     let pool = sqlx::PgPool::connect(url).await?;
///     Ok(Inbox::new(store, pool).await?)
/// }
/// ```
///
/// After a schema change, the first message that hits a stale prepared statement runs again without counting an
/// attempt. The statement caches of sqlx's connections are then cleared, and other clients' connections are replaced.
///
/// The pool's role needs at least `USAGE` on Einmal's schema, `EXECUTE` on its functions, and `SELECT` and `UPDATE` on
/// `records`. To send messages, it needs the same privileges on the queue's tables and sequence as the store.
/// [Single writes](einmal::InboxMode) also need `INSERT` and `DELETE` on `records`, and `USAGE` on the sequences `made`
/// and `barrier`. Without them, the inbox logs the missing grants and writes a claim first.
///
/// Transactions run at the store's [isolation level](crate::Isolation). A level above `READ COMMITTED` needs `INSERT`
/// on `records`.
pub struct Inbox<P> {
    store: PostgresStore,
    pool: Arc<P>,
    capacity: TxCapacity,
    sql: Arc<TextStatements>,
    stale: Arc<StaleStatements>,
    server_clock: Arc<ServerClock>,
    spares: Arc<Spares>,
    has_single_write: bool,
    /// Set by the first postponed removal, so that an inbox without jobs never checks for any.
    postpones_removals: Arc<AtomicBool>,
    expects_handler_commits: Arc<AtomicBool>,
}

impl<P> Clone for Inbox<P> {
    fn clone(&self) -> Self {
        Self {
            store: self.store.clone(),
            pool: Arc::clone(&self.pool),
            capacity: self.capacity.clone(),
            sql: Arc::clone(&self.sql),
            stale: Arc::clone(&self.stale),
            server_clock: Arc::clone(&self.server_clock),
            spares: Arc::clone(&self.spares),
            has_single_write: self.has_single_write,
            postpones_removals: Arc::clone(&self.postpones_removals),
            expects_handler_commits: Arc::clone(&self.expects_handler_commits),
        }
    }
}

/// Omits the pool, which may contain a password.
impl<P> fmt::Debug for Inbox<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbox").field("store", &self.store).finish_non_exhaustive()
    }
}

/// Creates an [`Inbox`] in the database of a sqlx `PgPool` or a SeaORM `DatabaseConnection`, and creates or updates
/// the schema `einmal` if the role may do so.
///
/// The store opens four connections of its own, with the pool's address and login. Each new connection uses the pool's
/// current password, as long as the pool's user, host, port and database are unchanged. For other settings, use
/// [`inbox_with`].
///
/// These connections don't use the pool's TLS library. They need the feature `tls` (`postgres-tls` in `einmal-app`),
/// and must be encrypted if the pool's are, except on loopback. Unlike sqlx, the store verifies
/// the server's certificate under `sslmode=require`, so a private root certificate needs `sslrootcert` in the pool's URL.
///
/// Handlers run at the pool's default [isolation level](crate::Isolation). To raise it, add
/// `options[default_transaction_isolation]=serializable` to the pool's URL.
///
/// # Errors
/// Fails if the pool does not [reveal its address](TxPool::store_config), or for the same reasons as
/// [`PostgresStore::migrate_and_connect`] and [`Inbox::new`].
pub async fn inbox<P: TxPool>(pool: P) -> Result<Inbox<P>, StoreError> {
    inbox_with(pool, std::convert::identity).await
}

/// Works like [`inbox`](fn@inbox), but lets `configure` change the store's settings, such as its limits or its schema.
///
/// ```no_run
/// # async fn example(pool: impl einmal_postgres::TxPool) -> anyhow::Result<()> {
/// let inbox = einmal_postgres::inbox_with(pool, |config| config.max_keys(50_000_000)).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// Fails if a setting is invalid, or for the same reasons as [`inbox`](fn@inbox).
pub async fn inbox_with<P: TxPool>(
    pool: P,
    configure: impl FnOnce(PostgresConfigBuilder) -> PostgresConfigBuilder,
) -> Result<Inbox<P>, StoreError> {
    let config = pool.store_config().ok_or_else(|| {
        StoreError::new(
            StoreErrorKind::Misuse,
            "this pool does not reveal its address, or does not connect to PostgreSQL; for PostgreSQL, connect a \
             `PostgresStore` and call `Inbox::new`, and for another database, use `Steps::transaction`",
        )
    })?;
    let mut config = configure(config.clone()).build().map_err(|error| match config.build() {
        Ok(_) => StoreError::new(StoreErrorKind::Misuse, error.to_string()),
        // A separate store would need the feature too.
        Err(_) if error.to_string().contains(ENABLE_FEATURE) => {
            StoreError::new(StoreErrorKind::Misuse, format!("the pool's {error}"))
        }
        Err(_) => StoreError::new(
            StoreErrorKind::Misuse,
            format!(
                "the pool's settings can't be used: {error}; connect a `PostgresStore`, and call `Inbox::new`"
            ),
        ),
    })?;
    config.own_pool_size = pool.max_connections();
    let pool = Arc::new(pool);
    // The next steps report why a pool can't connect.
    if let Some(level) = isolation::pool_default(Arc::clone(&pool), config.timeout).await {
        config.isolation = config.isolation.max(level);
    }
    Inbox::from_shared_pool(PostgresStore::migrate_and_connect(config).await?, pool).await
}

impl<P: TxPool> Inbox<P> {
    /// Returns the store that holds the claims and outcomes.
    #[must_use]
    pub const fn store(&self) -> &PostgresStore {
        &self.store
    }

    /// Creates an inbox, after checking that `pool` can store outcomes in `store`.
    ///
    /// # Errors
    /// Fails if the pool connects to a different database, its role lacks a privilege, or its transactions are
    /// read-only or have a higher isolation level than the store's. Also fails if the store has only one connection of
    /// its own, or if its connections to another host are unexpectedly unencrypted while the pool's are encrypted.
    pub async fn new(store: PostgresStore, pool: P) -> Result<Self, StoreError> {
        Self::from_shared_pool(store, Arc::new(pool)).await
    }

    async fn from_shared_pool(store: PostgresStore, pool: Arc<P>) -> Result<Self, StoreError> {
        let misuse = |problem: &str| Err(StoreError::new(StoreErrorKind::Misuse, problem));
        if store.inner.connections.store_pool_size() < 2 {
            return misuse("store_connections must be at least 2 when the inbox uses your own pool");
        }
        let server = store.inner.connections.identify_server().await.map_err(|failure| failure.error)?;
        let size = pool.max_connections().map_or(PoolSize::Unknown, PoolSize::Shared);
        let mut inbox = Self {
            capacity: TxCapacity::new(size, store.inner.connections.timeout),
            sql: Arc::new(TextStatements::new::<P>(&store.inner.names)),
            store,
            pool,
            stale: Arc::default(),
            server_clock: Arc::default(),
            spares: Arc::default(),
            has_single_write: false,
            postpones_removals: Arc::default(),
            expects_handler_commits: Arc::default(),
        };
        let (sql, params) = begin::is_server(&server);
        let (mut tx, matching_rows) = inbox.begin_with(sql, params).await?;
        if matching_rows != 1 {
            return misuse(
                "the pool leads to another database than the store: effects and outcomes must be in the same database",
            );
        }
        let configured = inbox.store.inner.isolation;
        if let Ok(level) = isolation::read_level::<P>(&mut tx).await
            && level > configured
        {
            return misuse(&format!(
                "the pool's transactions are {}, but the store's are {}: set `isolation(Isolation::{level:?})` in its `PostgresConfig`",
                level.sql(),
                configured.sql()
            ));
        }
        if let Ok(0) = P::execute(&mut tx, &inbox.sql.is_writable, &[]).await {
            return misuse(READ_ONLY);
        }
        let write = inbox.store.inner.names.render("UPDATE @@records SET state = state WHERE false");
        if let Err(error) = P::execute(&mut tx, &write, &[]).await {
            let error = explain::<P>(&error);
            let schema = &inbox.store.inner.names.schema;
            return misuse(&format!(
                "the pool's role needs USAGE on the schema {schema:?}, and SELECT and UPDATE on its records table: {error}"
            ));
        }
        if let Some(grant) = inbox.missing_grant(&mut tx).await {
            return misuse(&format!("the pool's role can't call the functions that store outcomes: {grant}"));
        }
        let may_insert =
            inbox.store.inner.names.render("SELECT 1 WHERE has_table_privilege('@@records', 'INSERT')");
        if inbox.locks_claims()
            && let Ok(0) = P::execute(&mut tx, &may_insert, &[]).await
        {
            return misuse("above READ COMMITTED, the pool's role also needs INSERT on the records table");
        }
        inbox.has_single_write = inbox
            .check_single_write(&mut tx)
            .await
            .map_err(|error| inbox.error(None, &explain::<P>(&error)))?;
        encryption::check(&inbox, tx).await?;
        inbox.start_probe();
        let without_pool_check = inbox.clone();
        inbox.store.pool_check = Some(Arc::new(PoolCheck {
            run: Box::new(move || Box::pin(without_pool_check.clone().check_queue())),
            has_passed: AtomicBool::new(false),
        }));
        Ok(inbox)
    }

    /// Checks that the pool's role can use the queue.
    async fn check_queue(self) -> Result<(), StoreError> {
        let (mut tx, _) = self.begin_with("SELECT".to_owned(), Vec::new()).await?;
        let check = self.store.inner.names.render(&format!("SELECT 1 FROM @@queue_check({QUEUE_VERSION})"));
        let checked = P::execute(&mut tx, &check, &[]).await;
        checked.map(drop).map_err(|error| match explain::<P>(&error) {
            ref error @ ClientError::Server { ref state, .. } if state == "42501" => {
                StoreError::new(StoreErrorKind::Misuse, format!("{error}; {GRANT_REMEDY}"))
            }
            error => self.error(None, &error),
        })
    }

    /// Runs a statement on the queue's tables after a handler, which may have switched to another role.
    async fn execute_queue_statement(
        &self,
        tx: &mut P::Tx,
        sql: &str,
        params: &[String],
    ) -> Result<u64, StoreError> {
        let executed = P::execute(tx, sql, params).await;
        executed.map_err(|error| with_role_remedy(self.error(None, &explain::<P>(&error))))
    }
}

#[async_trait]
impl<P: TxPool> TransactionalStore for Inbox<P> {
    type Tx = P::Tx;

    async fn begin(&self, claim: &Claim) -> Result<P::Tx, StoreError> {
        self.begin_for(claim, Duration::MAX).await
    }

    async fn begin_for(&self, claim: &Claim, time_limit: Duration) -> Result<P::Tx, StoreError> {
        self.begin_for_many(claim, &[], time_limit).await
    }

    async fn begin_for_many(
        &self,
        first: &Claim,
        others: &[&Claim],
        time_limit: Duration,
    ) -> Result<P::Tx, StoreError> {
        let attempt = Attempt::new(first, time_limit);
        let only = others.is_empty().then_some(first);
        // If a claim is lost, no lock is needed, because the commit refuses it.
        if self.locks_claims()
            && let Some(tx) =
                self.begin_with_locked_claims(LockArguments::new(first, others), attempt).await?
        {
            return self.mark(tx, only).await;
        }
        self.mark(self.begin_for_handler(attempt).await?, only).await
    }

    fn tx_capacity(&self) -> Option<&TxCapacity> {
        Some(&self.capacity)
    }

    fn single_write(&self) -> Option<&dyn SingleWriteStore<Tx = P::Tx>> {
        self.has_single_write.then_some(self)
    }

    async fn commit(&self, tx: P::Tx, claim: &Claim, result: Option<Bytes>) -> Result<TxAnswer, StoreError> {
        self.__private_commit_removing(tx, claim, result, Vec::new()).await
    }

    async fn __private_commit_removing(
        &self,
        tx: P::Tx,
        claim: &Claim,
        result: Option<Bytes>,
        finished: Vec<(QueueName, EntryLocation)>,
    ) -> Result<TxAnswer, StoreError> {
        let commit_many = move |requests| self.__private_commit_many_removing(tx, requests, finished);
        single_outcome(&self.store, claim, result, commit_many).await
    }

    async fn commit_alone(&self, tx: P::Tx) -> Result<bool, StoreError> {
        // After a failed statement, the server accepts a COMMIT and silently rolls back. This statement fails
        // instead.
        self.commit_after(tx, &[], &format!("SELECT 1 WHERE {IS_OPEN}"), &[]).await
    }

    /// `tx` may also be a transaction that you began on the same pool and commit yourself.
    async fn attach(&self, tx: &mut P::Tx, changes: QueueChanges) -> Result<(), StoreError> {
        self.attach_all(tx, vec![changes], None).await
    }

    async fn __private_attach_all(
        &self,
        tx: &mut P::Tx,
        all: Vec<QueueChanges>,
        inserted: Option<&Claim>,
    ) -> Result<(), StoreError> {
        self.attach_all(tx, all, inserted).await
    }

    fn commits_many(&self) -> bool {
        true
    }

    async fn commit_many(&self, tx: P::Tx, requests: Vec<SettleRequest>) -> Result<bool, StoreError> {
        self.__private_commit_many_removing(tx, requests, Vec::new()).await
    }

    async fn __private_commit_many_removing(
        &self,
        tx: P::Tx,
        mut requests: Vec<SettleRequest>,
        finished: Vec<(QueueName, EntryLocation)>,
    ) -> Result<bool, StoreError> {
        let mut tx = self.hold(tx);
        let mut removals = QueueChanges::__private_removals(finished);
        // Above `READ COMMITTED`, removals must follow the commit.
        let may_remove_with_outcomes = !self.locks_claims() && !requests.is_empty();
        if !removals.is_empty() && !may_remove_with_outcomes {
            self.attach_all(&mut tx, std::mem::take(&mut removals), None).await?;
        }
        let Some(first) = requests.first() else {
            return self.commit_alone(ScopeGuard::into_inner(tx)).await;
        };
        self.resume(&mut tx, Some(&first.claim)).await?;
        let mut postponed = Postponed::default();
        postponed.take_start(self.store.inner.isolation, &mut requests);
        let is_committed = self.commit_requests(ScopeGuard::into_inner(tx), &requests, &removals).await?;
        if is_committed && !postponed.is_empty() {
            Box::pin(postponed.send(Arc::clone(&self.store.inner))).await;
        }
        Ok(is_committed)
    }

    async fn savepoint(&self, tx: &mut P::Tx, number: usize) -> Result<(), StoreError> {
        self.execute(tx, &format!("SAVEPOINT einmal_{number}"), &[]).await?;
        // Only the first handler of a shared transaction can start without locks.
        if number == 0 {
            begin::pause_timeouts::<P>(tx);
        }
        Ok(())
    }

    async fn roll_back_to_savepoint(&self, tx: &mut P::Tx, number: usize) -> bool {
        let sql = format!("ROLLBACK TO einmal_{number}");
        matches!(self.store.inner.connections.in_time(P::execute(tx, &sql, &[])).await, Ok(Ok(_)))
    }

    async fn check_tx(&self, tx: &mut P::Tx, claim: &Claim) -> Result<(), StoreError> {
        self.resume(tx, Some(claim)).await?;
        for sql in [&format!("SELECT 1 WHERE {IS_OPEN}"), CHECK] {
            P::execute(tx, sql, &[])
                .await
                .map_err(|error| self.error(Some(&claim.key), &explain::<P>(&error)))?;
        }
        Ok(())
    }

    fn handler_error(&self, claim: &Claim, error: &(dyn Error + 'static)) -> Option<StoreError> {
        self.classify_handler_error(&claim.key, error)
    }

    async fn __private_add_guard(&self, tx: &mut P::Tx) -> Result<(), StoreError> {
        self.execute(tx, &add_guard(), &[]).await?;
        begin::pause_timeouts::<P>(tx);
        Ok(())
    }

    async fn __private_remove_guard(&self, tx: &mut P::Tx) -> Result<bool, StoreError> {
        let response = self.store.inner.connections.in_time(P::execute(tx, REMOVE_GUARD, &[])).await;
        match response.map_err(|failure| failure.error)?.map_err(|error| explain::<P>(&error)) {
            Ok(_) => Ok(true),
            Err(ClientError::Server { state, .. }) if state == NO_GUARD.code() => {
                self.expect_handler_commits();
                Ok(false)
            }
            Err(error) => Err(self.error(None, &error)),
        }
    }

    fn __private_abandon(&self, tx: P::Tx) {
        self.abandon(tx);
    }

    async fn __private_diagnose(
        &self,
        tx: &mut P::Tx,
        claim: &Claim,
        error: &(dyn Error + Send + Sync + 'static),
    ) -> Option<StoreError> {
        let text = crate::error::error_chain(error);
        self.diagnose(tx, &claim.key, text).await
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<P: TxPool> DedupStore for Inbox<P> {
    fn capabilities(&self) -> Capabilities {
        self.store.capabilities()
    }

    fn local_state(&self) -> Option<&LocalState> {
        self.store.local_state()
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        self.store.queue()
    }

    fn steps(&self) -> Option<&dyn StepStore> {
        self.store.steps()
    }

    async fn claim_many(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer, StoreError>> {
        self.store.claim_many(requests).await
    }

    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer, StoreError>> {
        self.store.settle_many(requests).await
    }

    async fn sync_starts(&self, claims: &[Claim]) -> Result<(), StoreError> {
        self.store.sync_starts(claims).await
    }

    async fn get(&self, key: &DedupKey) -> Result<Option<Record>, StoreError> {
        self.store.get(key).await
    }

    async fn list_records(&self, query: RecordQuery) -> Result<RecordPage, StoreError> {
        self.store.list_records(query).await
    }

    async fn store_time(&self) -> Result<einmal::Timestamp, StoreError> {
        self.store.store_time().await
    }

    async fn forget(&self, key: &DedupKey) -> Result<ForgetAnswer, StoreError> {
        self.store.forget(key).await
    }

    async fn expire_completed(&self, request: ExpireRequest) -> Result<ExpiredPage, StoreError> {
        self.store.expire_completed(request).await
    }

    async fn force(&self, key: &DedupKey, retention: Duration) -> Result<ForceAnswer, StoreError> {
        self.store.force(key, retention).await
    }

    async fn expired_claims(&self, limit: usize) -> Result<Vec<(DedupKey, Record)>, StoreError> {
        self.store.expired_claims(limit).await
    }

    async fn purge_expired(&self, limit: usize) -> Result<Purged, StoreError> {
        self.store.purge_expired(limit).await
    }

    async fn stats(&self) -> Result<Stats, StoreError> {
        self.store.stats().await
    }

    async fn close_store(&self) -> Result<(), StoreError> {
        self.return_spares();
        self.store.close_store().await
    }

    async fn __private_claim_entries(
        &self,
        requests: &[ClaimRequest],
        entries: &[EntryId],
    ) -> Option<EntryClaims> {
        self.store.__private_claim_entries(requests, entries).await
    }

    fn __private_has_other_owners(&self) -> bool {
        false
    }
}
