//! The inbox for handlers that use another client, such as sqlx or diesel-async, with the user's own connection pool.

mod begin;
#[cfg(feature = "diesel-async")]
pub(crate) mod diesel;
mod errors;
mod pool;
#[cfg(any(feature = "sqlx-0_8", feature = "sqlx-0_9"))]
mod sqlx;

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, ForceAnswer, ForgetAnswer, Record, SettleAnswer, SettleRequest,
};
use einmal::store::queue::{QueueChanges, QueueStore};
use einmal::store::{LocalState, RecordPage, RecordQuery};
use einmal::{
    Capabilities, DedupKey, DedupStore, Purged, Stats, StoreError, StoreErrorKind, TransactionalStore,
    TxAnswer,
};

use self::begin::{IS_WRITABLE, READ_ONLY, StaleStatements};
use self::errors::explain;
use crate::begin::TimeLimits;
use crate::commit;
use crate::durability::preserve_commit_level;
use crate::error::is_contended;
use crate::queue::attach::AttachArguments;
use crate::queue::{PoolCheck, remedy};
use crate::schema::QUEUE_VERSION;
use crate::store::PostgresStore;

pub use pool::{ClientError, TxPool};

/// An SQL condition that raises an error if the transaction ended without the handler noticing. sqlx rolls back the
/// whole transaction when a nested `begin` fails or is cancelled, and the outcome would then be committed without its
/// effect.
const IS_OPEN: &str = "current_setting(CASE current_setting('einmal.tx', true) WHEN 'open' THEN 'einmal.tx'
    ELSE 'einmal.the_transaction_ended_in_its_handler' END) = 'open'";

/// Selects one row per applied request, and none if the server was made read-only since the transaction began.
const SETTLE: &str = "SELECT 1 FROM @@settle(
    $1::text::bytea[], $2::text::bytea[], $3::text::int8[], $4::text::int8[], $5::text::int2[], $6::text::int8[],
    $7::text::bytea[], $8::text::bool[], $9::text::int8[], $10::text::int8[], $11::text::int8[], $12::text::int4[]
) s WHERE s.answer < 9 AND s.changed
    AND current_setting('default_transaction_read_only') IN ('off', current_setting('einmal.default_read_only', true))";

/// A [`PostgresStore`] whose handlers get their transactions from your own connection pool. Claims and renewals still
/// use the store's connections.
///
/// Handlers return their client's errors with `?`. Errors are classified, and timeouts apply, in the same way as for
/// a [`PostgresTx`](crate::PostgresTx). With sqlx, the idle timeout already runs before the handler's first
/// statement.
///
/// A connection is closed, so that the pool replaces it, if it is read-only, leads to a different server than the
/// store, or has stale prepared statements that cannot be cleared.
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
/// The pool's role needs at least `USAGE` on Einmal's schema, and `SELECT` and `UPDATE` on `records`. To send
/// messages, it needs the same privileges on the queue's tables and sequence as the store.
pub struct Inbox<P> {
    store: PostgresStore,
    pool: Arc<P>,
    settle: Arc<str>,
    stale: Arc<StaleStatements>,
}

impl<P> Clone for Inbox<P> {
    fn clone(&self) -> Self {
        Self {
            store: self.store.clone(),
            pool: Arc::clone(&self.pool),
            settle: Arc::clone(&self.settle),
            stale: Arc::clone(&self.stale),
        }
    }
}

/// Omits the pool, which may contain a password.
impl<P> fmt::Debug for Inbox<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbox").field("store", &self.store).finish_non_exhaustive()
    }
}

/// Creates an [`Inbox`] in the database of a sqlx pool, and creates or updates the schema `einmal` if the role may do
/// so.
///
/// The store opens four connections of its own, with the pool's address and login. Unlike sqlx, it always verifies
/// the server's certificate, and it treats `sslmode=prefer` as no TLS. For other settings, or behind PgBouncer, use
/// [`Inbox::new`].
///
/// # Errors
/// Fails if the pool does not [reveal its address](TxPool::store_config), or for the same reasons as
/// [`PostgresStore::migrate_and_connect`] and [`Inbox::new`].
pub async fn inbox<P: TxPool>(pool: P) -> Result<Inbox<P>, StoreError> {
    let misuse = |problem: String| {
        StoreError::new(
            StoreErrorKind::Misuse,
            format!("{problem}; connect a `PostgresStore`, and call `Inbox::new`"),
        )
    };
    let config =
        pool.store_config().ok_or_else(|| misuse("this pool does not reveal its address".to_owned()))?;
    let config =
        config.build().map_err(|error| misuse(format!("the pool's settings can't be used: {error}")))?;
    Inbox::new(PostgresStore::migrate_and_connect(config).await?, pool).await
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
    /// read-only or not `READ COMMITTED`. Also fails if the store has only one connection of its own.
    pub async fn new(store: PostgresStore, pool: P) -> Result<Self, StoreError> {
        let misuse = |problem: &str| Err(StoreError::new(StoreErrorKind::Misuse, problem));
        if store.inner.connections.store_pool_size() < 2 {
            return misuse("store_connections must be at least 2 when the inbox uses your own pool");
        }
        let server = store.inner.connections.identify_server().await.map_err(|failure| failure.error)?;
        let mut inbox = Self {
            settle: preserve_commit_level(&store.inner.names.render(&format!("{SETTLE} AND {IS_OPEN}")))
                .into(),
            store,
            pool: Arc::new(pool),
            stale: Arc::default(),
        };
        let (mut tx, matching_rows) = inbox.begin_with(begin::is_server(), vec![server]).await?;
        if matching_rows != 1 {
            return misuse(
                "the pool leads to another database than the store: effects and outcomes must be in the same database",
            );
        }
        let isolation = "SELECT 1 WHERE current_setting('transaction_isolation') = 'read committed'";
        if let Ok(0) = P::execute(&mut tx, isolation, &[]).await {
            return misuse(
                "the pool's isolation must be READ COMMITTED, because otherwise a handler could not commit after its lease was renewed",
            );
        }
        if let Ok(0) = P::execute(&mut tx, IS_WRITABLE, &[]).await {
            return misuse(READ_ONLY);
        }
        let write = inbox.store.inner.names.render("UPDATE @@records SET state = state WHERE false");
        if let Err(error) = P::execute(&mut tx, &write, &[]).await {
            let (error, schema) = (explain::<P>(&error), &inbox.store.inner.names.schema);
            return misuse(&format!(
                "the pool's role needs USAGE on the schema {schema:?}, and SELECT and UPDATE on its records table: {error}"
            ));
        }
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
        self.execute_queue_statement(&mut tx, &check, &[]).await.map(drop)
    }

    /// Runs a statement on the queue's tables, and adds the fix to errors about missing tables or privileges.
    async fn execute_queue_statement(
        &self,
        tx: &mut P::Tx,
        sql: &str,
        params: &[String],
    ) -> Result<u64, StoreError> {
        P::execute(tx, sql, params).await.map_err(|error| {
            let error = explain::<P>(&error);
            match if let ClientError::Server { state, .. } = &error { remedy(state) } else { None } {
                Some(remedy) => StoreError::new(StoreErrorKind::Misuse, format!("{error}; {remedy}")),
                None => self.error(None, &error),
            }
        })
    }

    /// Runs `sql`, and commits if it selects a row for each of `requests`, or one row if there are none.
    async fn commit_after(
        &self,
        mut tx: P::Tx,
        requests: &[SettleRequest],
        sql: &str,
        params: &[String],
    ) -> Result<bool, StoreError> {
        let key = requests.first().map(|first| &first.claim.key);
        let committed = match P::execute(&mut tx, sql, params).await {
            Ok(rows) if rows == requests.len().max(1) as u64 => P::commit(tx).await.map(|()| true),
            Ok(_) => {
                drop(tx);
                return commit::confirm_refusal(&self.store, requests).await.map(|()| false);
            }
            Err(error) => Err(error),
        };
        if let (Ok(true), Some(key)) = (&committed, key) {
            self.store.inner.suspects.remove(key);
            self.store.inner.remember_committed(requests);
        }
        committed.or_else(|error| match explain::<P>(&error) {
            ClientError::Server { state, .. } if is_contended(&state) => Ok(false),
            error => Err(self.error(key, &error)),
        })
    }
}

#[async_trait]
impl<P: TxPool> TransactionalStore for Inbox<P> {
    type Tx = P::Tx;

    async fn begin(&self, claim: &Claim) -> Result<P::Tx, StoreError> {
        self.begin_for(claim, Duration::MAX).await
    }

    async fn begin_for(&self, claim: &Claim, time_limit: Duration) -> Result<P::Tx, StoreError> {
        self.begin_for_handler(TimeLimits::new(claim, time_limit), claim.counters.failures > 0).await
    }

    async fn commit(&self, tx: P::Tx, claim: &Claim, result: Option<Bytes>) -> Result<TxAnswer, StoreError> {
        commit::single_outcome(self, &self.store, tx, claim, result).await
    }

    async fn commit_alone(&self, tx: P::Tx) -> Result<bool, StoreError> {
        // After a failed statement, the server accepts a COMMIT and silently rolls back. This statement fails
        // instead.
        self.commit_after(tx, &[], &format!("SELECT 1 WHERE {IS_OPEN}"), &[]).await
    }

    /// `tx` may also be a transaction that you began on the same pool and commit yourself.
    async fn attach(&self, tx: &mut P::Tx, changes: QueueChanges) -> Result<(), StoreError> {
        if changes.is_empty() {
            return Ok(());
        }
        let (store, params) = (&self.store.inner, AttachArguments::new([(1, &changes)]).text_params());
        if self.execute_queue_statement(tx, &store.queue.attach.text_params_if_open, &params).await? == 0 {
            // The transaction is either the user's own, or has ended without its handler noticing. In the second case
            // the `LOCK` fails, which keeps the entries from being autocommitted.
            self.execute_queue_statement(
                tx,
                &store.names.render("LOCK @@queue_counts IN ACCESS SHARE MODE"),
                &[],
            )
            .await?;
            self.execute_queue_statement(tx, &store.queue.attach.text_params, &params).await?;
        }
        Ok(())
    }

    fn commits_many(&self) -> bool {
        true
    }

    async fn commit_many(&self, tx: P::Tx, requests: Vec<SettleRequest>) -> Result<bool, StoreError> {
        if requests.is_empty() {
            return self.commit_alone(tx).await;
        }
        let params = commit::arguments(&self.store.inner, &requests).text_params();
        self.commit_after(tx, &requests, &self.settle, &params).await
    }

    async fn savepoint(&self, tx: &mut P::Tx, number: usize) -> Result<(), StoreError> {
        let result = P::execute(tx, &format!("SAVEPOINT einmal_{number}"), &[]).await;
        result.map_err(|error| self.error(None, &explain::<P>(&error)))?;
        // Only the first handler of a shared transaction starts without locks.
        if number == 0 {
            begin::pause_timeouts::<P>(tx);
        }
        Ok(())
    }

    async fn roll_back_to_savepoint(&self, tx: &mut P::Tx, number: usize) -> bool {
        P::execute(tx, &format!("ROLLBACK TO einmal_{number}"), &[]).await.is_ok()
    }

    fn handler_error(&self, claim: &Claim, error: &(dyn Error + 'static)) -> Option<StoreError> {
        self.classify_handler_error(&claim.key, error)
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
}
