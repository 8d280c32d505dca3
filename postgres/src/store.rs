//! [`PostgresStore`] and its [`DedupStore`] implementation. Start reading the crate here.
//!
//! The methods that claim a key, or write to a claimed key, pass through these modules:
//!
//! 1. `group_commit` combines the requests of concurrent callers.
//! 2. `batch` splits them into calls that avoid deadlocks.
//! 3. `claim` or `settle` sends each call.
//!
//! The other methods run their statements directly.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use async_trait::async_trait;
use einmal::__private::EntryClaims;
use einmal::__private::advisory;
use einmal::__private::tx_capacity::{PoolSize, TxCapacity};
use einmal::claim::{
    ClaimAnswer, ClaimRequest, ForceAnswer, ForgetAnswer, Record, SettleAnswer, SettleRequest,
};
use einmal::store::queue::EntryId;
use einmal::store::queue::QueueStore;
use einmal::store::steps::StepStore;
use einmal::store::{ExpireRequest, ExpiredPage, LocalState, RecordPage, RecordQuery};
use einmal::{Capabilities, DedupKey, DedupStore, Purged, Stats, StoreError, StoreErrorKind, Timestamp};
use futures_util::TryFutureExt;
use scopeguard::ScopeGuard;
use tokio::time::Instant;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::bulk::BulkClaims;
use crate::capacity::Reclaimer;
use crate::check::hidden_tables;
use crate::commit::CommitStatements;
use crate::config::{Names, PostgresConfig, StoreLimits};
use crate::durability::preserve_commit_level;
use crate::group_commit::GroupCommit;
use crate::monitor::Monitor;
use crate::optional::TIME_LIMIT;
use crate::pool::{Connections, Param};
use crate::purge::Purger;
use crate::queue::settle::WriteWithChanges;
use crate::queue::{self, PoolCheck};
use crate::record::{COLUMNS, RECORD, fence, micros, record, time};
use crate::settle::renewal;
use crate::single_key::SingleKey;
use crate::single_write::claim::TryClaim;
use crate::single_write::lookup::Lookups;
use crate::steps::StepCalls;
use crate::suspects::SuspectKeys;
use crate::{access, begin, list, pooler, schema};

/// A PostgreSQL store that any number of processes can share.
///
/// Clones share the same connection pools.
///
/// ```no_run
/// use einmal_postgres::{PostgresConfig, PostgresStore};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let config = PostgresConfig::new(std::env::var("DATABASE_URL")?)?;
/// let store = PostgresStore::migrate_and_connect(config).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Detecting data loss
/// Each process rereads its most recently completed IDs, and reports `postgres_data_loss` if one is missing. Expiry,
/// `forget` and `force` are not reported. A process that started after the loss cannot detect it, and a loss can go
/// unnoticed if a newer record is forgotten or purged before the check.
///
/// # Disk space and vacuum
///
/// The table `records` starts with a fill factor of 50, so that updates are HOT. A single-write inbox raises it to 99
/// when fewer than 10% of new rows are updated, which saves about 40% of the space. Any worker lowers it again at 30%.
/// This affects only new rows and blocks no reads or writes. If the role doesn't own the table, the store logs the
/// `ALTER TABLE` statement instead. To pin the fill factor, set any other value, such as 51 or 100.
///
/// Outbox rows are deleted after delivery, and relays must skip over them until the next vacuum. A long transaction
/// anywhere in the database, or a standby with `hot_standby_feedback`, holds back that cleanup. Delivery then gets
/// steadily slower until the transaction ends. Expiry continues, but `records` and its indexes grow meanwhile. The
/// space is reused afterwards, and `REINDEX TABLE CONCURRENTLY einmal.records` shrinks the indexes. Health reports
/// `postgres_vacuum` once dead rows have piled up for an hour.
///
/// Autovacuum never shrinks the queue's tables. After a large backlog, `VACUUM FULL einmal.queue_ready` reclaims the
/// space, but blocks writers while it runs.
///
/// From its handler's start, a single write holds back vacuum and can appear in `pg_stat_activity` as
/// `idle in transaction`. Until the handler's first statement, `PostgresTx` keeps the transaction open with four empty
/// queries per lease.
///
/// # Durability and switchovers
///
/// Neon runs with `fsync = off` and makes commits durable in its storage layer, so Einmal doesn't report that setting
/// there. Each restart empties the unlogged tables, which loses no outcome or job.
///
/// After a failover, Aurora's writer endpoint can briefly lead to a reader. The store refuses the reader and
/// reconnects, without counting attempts.
///
/// For a planned switchover:
///
/// 1. Run `ALTER SYSTEM SET default_transaction_read_only = on` on the old primary, and reload its configuration.
///    Einmal drops its connections, and handlers can no longer commit there.
/// 2. Wait for the standby to catch up.
/// 3. Promote the standby.
///
/// # Logical replication
///
/// Create the subscriber's schema with `pg_dump --schema-only`. If you let Einmal create it instead, empty `meta` and
/// `queue_meta` before you subscribe.
///
/// Logical replication doesn't copy sequences, so the store advances its own at startup and whenever it reaches a
/// different server. This needs the `UPDATE` privilege on them. Behind a pooler, noticing the new server takes up to a
/// second; stop senders during the switch if their message order matters.
///
/// # Repairing the counts
///
/// The ID count in `einmal stats` can be slightly too high after a server crash or broken connections. After restoring
/// a dump, it is off by the claims made during the dump. The queue's counts are wrong if you edit its rows manually.
/// These functions repair the counts, and block writers while they run:
///
/// ```sql
/// SELECT einmal.recount(false);  -- Times out after three seconds behind a VACUUM. If so, retry later.
/// SELECT einmal.queue_recount();
/// ```
///
/// # Expected errors in the server log
///
/// Errors that contain `einmal:`, such as "invalid input syntax", are harmless: they roll back a worker that lost a
/// race for a key. After a switchover or schema change, you may also see idle-in-transaction timeouts, which Einmal
/// uses to close stale connections in your pool.
#[derive(Clone, Debug)]
pub struct PostgresStore {
    pub(crate) inner: Arc<StoreInner>,
    /// Set only on the handle that an inbox owns.
    pub(crate) pool_check: Option<Arc<PoolCheck>>,
}

#[derive(Debug)]
pub(crate) struct StoreInner {
    pub(crate) connections: Connections,
    pub(crate) limits: StoreLimits,
    pub(crate) names: Names,
    pub(crate) sql: Statements,
    /// `None` behind a pooler, which preserves neither plans nor settings.
    pub(crate) single_key: Option<SingleKey>,
    pub(crate) bulk: BulkClaims,
    pub(crate) isolation: crate::Isolation,
    pub(crate) outcomes: crate::single_write::Statements,
    claims: GroupCommit<ClaimRequest>,
    pub(crate) try_claims: GroupCommit<TryClaim>,
    pub(crate) entry_claims: GroupCommit<queue::claim::EntryClaim>,
    pub(crate) new_requests: GroupCommit<queue::accept_new::NewRequest>,
    pub(crate) lookups: Lookups,
    settles: GroupCommit<SettleRequest>,
    pub(crate) writes_with_changes: GroupCommit<WriteWithChanges>,
    pub(crate) queue: queue::Statements,
    pub(crate) has_additive_privileges: AtomicBool,
    pub(crate) steps: StepCalls,
    pub(crate) list_sql: list::Statements,
    pub(crate) purger: Purger,
    pub(crate) reclaimer: Reclaimer,
    pub(crate) suspects: SuspectKeys,
    pub(crate) monitor: Monitor,
    pub(crate) local: LocalState,
    pub(crate) tx_capacity: TxCapacity,
}

impl StoreInner {
    /// Returns whether session state, such as settings and prepared statements, persists between transactions.
    pub(crate) const fn has_session_state(&self) -> bool {
        self.single_key.is_some()
    }

    /// Records requests whose commit the server has confirmed, so that their loss can be detected.
    pub(crate) fn remember_committed<'a>(&self, requests: impl IntoIterator<Item = &'a SettleRequest>) {
        self.monitor.losses.remember(&self.connections, requests);
    }
}

/// An extra column for a claim statement that makes the server confirm the commit before it is on disk.
pub(crate) const ASYNC_COMMIT: &str = ", set_config('synchronous_commit', 'off', true)";

/// The store's statements, with the schema and prefix substituted.
#[derive(Debug)]
pub(crate) struct Statements {
    pub(crate) claim: String,
    pub(crate) blocked_keys: String,
    pub(crate) renew: String,
    pub(crate) settle: String,
    pub(crate) commits: CommitStatements,
    get: String,
    get_many: String,
    forget: String,
    force: String,
    expired_claims: String,
    stats: String,
    stats_with_size: String,
}

impl Statements {
    fn new(names: &Names, durable_claims: bool) -> Self {
        let call = |function: &str, params: usize| {
            let params: Vec<String> = (1..=params).map(|n| format!("${n}")).collect();
            names.render(&format!("SELECT * FROM @@{function}({})", params.join(", ")))
        };
        // Also select an outcome's stored fingerprint, for the versions that the function does not compare.
        let fingerprint = "(SELECT t.print FROM @@records t WHERE c.answer IN (2, 3) AND t.key = $1[c.ordinality]) AS print";
        // This runs after the function, which turns `synchronous_commit` on.
        let commit = if durable_claims {
            ""
        } else {
            ", CASE c.ordinality WHEN 1 THEN set_config('synchronous_commit', 'off', true) END"
        };
        let columns = names.render(&format!("*{commit}, {fingerprint}"));
        let claim = format!("{} WITH ORDINALITY c", call("claim", 14).replacen('*', &columns, 1));
        let stats = |size: &str| {
            names.render(&format!(
                "SELECT m.last_value + (SELECT coalesce(sum(c.keys), 0)::bigint FROM @@counts c WHERE c.scope = ''), \
                 {size}, \
                 (SELECT coalesce(max(s.keys), 0)::bigint FROM \
                   (SELECT sum(c.keys) AS keys FROM @@counts c WHERE c.scope <> '' GROUP BY c.scope) s) \
                 FROM @@made m"
            ))
        };
        Self {
            claim: if durable_claims { preserve_commit_level(&claim) } else { claim },
            blocked_keys: call("blocked_keys", 2),
            renew: renewal::statement(names),
            settle: preserve_commit_level(&call("settle", 12)),
            commits: CommitStatements::new(names),
            get: names.render(&format!("SELECT {COLUMNS}, {RECORD}, @@now() FROM @@records t WHERE t.key = $1")),
            get_many: names.render(&format!(
                "SELECT {COLUMNS}, {RECORD}, @@now(), t.key IS NOT NULL FROM unnest($1) WITH ORDINALITY i (key, place) \
                 LEFT JOIN LATERAL (SELECT * FROM @@records r WHERE r.key = i.key OFFSET 0) t ON true ORDER BY i.place"
            )),
            forget: preserve_commit_level(&call("forget", 1)),
            force: preserve_commit_level(&call("force", 2)),
            expired_claims: names.render(&format!(
                "SELECT {COLUMNS}, {RECORD}, t.key FROM @@records t, (SELECT @@now() AS now OFFSET 0) AS clock \
                 WHERE t.state <= @STATE_DEAD_LETTERING AND t.until <= clock.now AND t.expires_at > clock.now LIMIT $1"
            )),
            stats: stats("NULL::bigint"),
            stats_with_size: stats("pg_total_relation_size('@@records')"),
        }
    }
}

fn record_and_time(key: &DedupKey, row: &Row) -> Result<(Record, Timestamp), StoreError> {
    // Column 17, which follows the record's own columns, is the server's time.
    let now = time(row.try_get(17).map_err(|_| unexpected_response())?);
    Ok((record(row).ok_or_else(|| undecodable(key))?, now))
}

fn unless_expired((record, now): (Record, Timestamp)) -> Option<Record> {
    (!record.is_expired(now)).then_some(record)
}

pub(crate) fn undecodable(key: &DedupKey) -> StoreError {
    StoreError::new(StoreErrorKind::Undecodable, "the record can't be read").with_key(key)
}

/// Returns the error for a response that Einmal's schema would never produce.
pub(crate) fn unexpected_response() -> StoreError {
    StoreError::new(StoreErrorKind::Misuse, "PostgreSQL returned a response in an unexpected format")
}

/// Logs the results of the advisory checks that run once, when the store connects.
async fn log_startup_findings(connections: &Connections, config: &PostgresConfig) {
    let of_pooler = pooler::findings(connections, config).map_err(|failure| failure.error);
    let mut findings = advisory("pooler", TIME_LIMIT, of_pooler).await.unwrap_or_default();
    findings.extend(begin::check_isolation(connections).await);
    let of_tables = hidden_tables::finding(connections, config).map_err(|failure| failure.error);
    findings.extend(advisory("hidden tables", TIME_LIMIT, of_tables).await.unwrap_or_default());
    for finding in findings {
        einmal::log_finding!(finding);
    }
}

impl PostgresStore {
    /// Connects, and checks that the schema has the right version and all migrations.
    ///
    /// This does not change the schema: see [`migrate`](crate::migrate). A sequence that is behind its tables, as after
    /// a switch by logical replication, is advanced, and so is the sequence of the queue's numbers, which follows the
    /// server's clock.
    ///
    /// # Errors
    /// Fails if the server is unreachable, or if the schema is missing, lacks a migration or is too new.
    pub async fn connect(config: PostgresConfig) -> Result<Self, StoreError> {
        let mut connections = Box::pin(access::connect(&config)).await.map_err(|failure| failure.error)?;
        let local = LocalState::default();
        connections.current_server.report_to(&local);
        if connections.read_only_reason.is_none() {
            connections
                .watch_sequences(&config, local.health().clone())
                .await
                .map_err(|failure| failure.error)?;
        }
        let monitor = Monitor::new(&config.names, &local);
        // Operator tools run no handlers.
        if !config.allow_read_only {
            Box::pin(log_startup_findings(&connections, &config)).await;
            monitor.check(&connections).await;
        }
        let single_key = !connections.pooler;
        // Claims and writes may each use half of the connections, so that neither can starve the other.
        let calls = config.store_connections.div_ceil(2);
        let inner = StoreInner {
            connections,
            limits: config.limits,
            names: config.names.clone(),
            sql: Statements::new(&config.names, config.durable_claims),
            single_key: single_key
                .then(|| SingleKey::new(&config.names, &config.limits, config.durable_claims)),
            bulk: BulkClaims::new(&config.names, config.durable_claims),
            isolation: config.isolation,
            outcomes: crate::single_write::Statements::new(&config.names),
            claims: GroupCommit::new(calls),
            try_claims: GroupCommit::new(calls),
            entry_claims: GroupCommit::new(calls),
            new_requests: GroupCommit::new(calls),
            lookups: Lookups::new(&config.names, calls),
            settles: GroupCommit::new(calls),
            writes_with_changes: GroupCommit::new(calls),
            queue: queue::Statements::new(&config),
            has_additive_privileges: false.into(),
            steps: StepCalls::new(&config, calls),
            list_sql: list::Statements::new(&config.names),
            purger: Purger::new(&config.names),
            reclaimer: Reclaimer::new(&config.names),
            suspects: SuspectKeys::default(),
            monitor,
            tx_capacity: TxCapacity::new(PoolSize::Dedicated(config.tx_connections), config.timeout),
            local,
        };
        Ok(Self { inner: Arc::new(inner), pool_check: None })
    }

    /// Calls [`migrate`](crate::migrate), and then [connects](Self::connect). A role that may not migrate can still
    /// connect if the schema is up to date.
    ///
    /// # Errors
    /// Fails if the server is unreachable, or if the schema is not usable and can't be migrated.
    pub async fn migrate_and_connect(config: PostgresConfig) -> Result<Self, StoreError> {
        match schema::apply_migrations(&config).await.map_err(|failure| failure.error) {
            Ok(()) => Self::connect(config).await,
            Err(error) if error.is_retryable() => Err(error),
            Err(not_migrated) => {
                let store = Self::connect(config).await.map_err(|error| {
                    if error.to_string() == not_migrated.to_string() {
                        return error;
                    }
                    StoreError::new(error.kind(), format!("{error}; migrating failed: {not_migrated}"))
                })?;
                tracing::info!(error = %not_migrated, "the schema was not migrated, and is used as it is");
                Ok(store)
            }
        }
    }

    /// Returns why the store can't write, if it connected with
    /// [`allow_read_only`](crate::PostgresConfigBuilder::allow_read_only) to a standby or as a read-only role.
    ///
    /// ```
    /// # fn example(store: einmal_postgres::PostgresStore) {
    /// let offers_redrive = store.read_only_reason().is_none();
    /// # }
    /// ```
    #[must_use]
    pub fn read_only_reason(&self) -> Option<&str> {
        self.inner.connections.read_only_reason.as_deref()
    }

    /// Waits until the store is idle, with no claim or write in flight. This includes calls whose futures were
    /// dropped, which the server may still be running. Use it at the end of a graceful shutdown, and in tests.
    #[doc(alias = "wait_idle", alias = "drain")]
    pub async fn rest(&self) {
        self.inner.claims.wait_idle().await;
        self.inner.try_claims.wait_idle().await;
        self.inner.entry_claims.wait_idle().await;
        self.inner.new_requests.wait_idle().await;
        self.inner.lookups.wait_idle().await;
        self.inner.settles.wait_idle().await;
        self.inner.steps.writes.wait_idle().await;
        self.inner.writes_with_changes.wait_idle().await;
    }

    /// Returns the record, even if it has expired, and the server's time.
    pub(crate) async fn read(&self, key: &DedupKey) -> Result<Option<(Record, Timestamp)>, StoreError> {
        let rows = self.rows(&self.inner.sql.get, &[(&key.encode(), Type::BYTEA)]).await?;
        rows.first().map(|row| record_and_time(key, row)).transpose()
    }

    /// Returns the record of each key unless it has expired, with one statement.
    pub(crate) async fn get_many(&self, keys: &[&DedupKey]) -> Result<Vec<Option<Record>>, StoreError> {
        let encoded: Vec<Vec<u8>> = keys.iter().map(|key| key.encode()).collect();
        let rows = self.rows(&self.inner.sql.get_many, &[(&encoded, Type::BYTEA_ARRAY)]).await?;
        if rows.len() != keys.len() {
            return Err(unexpected_response());
        }
        let decode = |(key, row): (&&DedupKey, &Row)| -> Result<_, StoreError> {
            let is_found: bool = row.try_get(18).map_err(|_| unexpected_response())?;
            let found = is_found.then(|| record_and_time(key, row)).transpose()?;
            Ok(found.and_then(unless_expired))
        };
        keys.iter().zip(&rows).map(decode).collect()
    }

    pub(crate) async fn rows(&self, sql: &str, params: &[Param<'_>]) -> Result<Vec<Row>, StoreError> {
        self.inner.connections.query(sql, params).await.map_err(|failure| failure.error)
    }

    pub(crate) async fn row(&self, sql: &str, params: &[Param<'_>]) -> Result<Row, StoreError> {
        self.rows(sql, params).await?.into_iter().next().ok_or_else(unexpected_response)
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl DedupStore for PostgresStore {
    fn capabilities(&self) -> Capabilities {
        let mut capabilities = Capabilities::new("postgres", self.inner.limits.result_bytes);
        // A pooler shares its server connections with the application.
        capabilities.__private_has_own_connections = !self.inner.connections.pooler;
        capabilities.durable(true).shared(true).transactional(true).steady_clock(false)
    }

    fn local_state(&self) -> Option<&LocalState> {
        Some(&self.inner.local)
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        Some(self)
    }

    fn steps(&self) -> Option<&dyn StepStore> {
        Some(self)
    }

    async fn claim_many(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer, StoreError>> {
        GroupCommit::submit(&self.inner, |store| &store.claims, requests).await
    }

    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer, StoreError>> {
        GroupCommit::submit(&self.inner, |store| &store.settles, requests).await
    }

    /// Does nothing, because `Started` is already committed as durably as an outcome.
    async fn sync_starts(&self, _claims: &[einmal::claim::Claim]) -> Result<(), StoreError> {
        Ok(())
    }

    async fn get(&self, key: &DedupKey) -> Result<Option<Record>, StoreError> {
        Ok(self.read(key).await?.and_then(unless_expired))
    }

    async fn list_records(&self, query: RecordQuery) -> Result<RecordPage, StoreError> {
        self.page(&query).await
    }

    async fn store_time(&self) -> Result<Timestamp, StoreError> {
        Ok(time(
            self.row(&self.inner.list_sql.now, &[]).await?.try_get(0).map_err(|_| unexpected_response())?,
        ))
    }

    async fn forget(&self, key: &DedupKey) -> Result<ForgetAnswer, StoreError> {
        let row = self.row(&self.inner.sql.forget, &[(&key.encode(), Type::BYTEA)]).await?;
        match row.try_get::<_, i16>(0) {
            Ok(0) => Ok(ForgetAnswer::Forgotten),
            Ok(1) => Ok(ForgetAnswer::Absent),
            Ok(2) => Ok(ForgetAnswer::RefusedLive),
            Ok(3) => Ok(ForgetAnswer::RefusedOwed),
            _ => Err(unexpected_response()),
        }
    }

    async fn expire_completed(&self, request: ExpireRequest) -> Result<ExpiredPage, StoreError> {
        self.expire_page(&request).await
    }

    async fn force(&self, key: &DedupKey, retention: Duration) -> Result<ForceAnswer, StoreError> {
        let params: [Param<'_>; 2] = [(&key.encode(), Type::BYTEA), (&micros(retention), Type::INT8)];
        match self.row(&self.inner.sql.force, &params).await?.try_get::<_, i64>(0) {
            Ok(-1) => Ok(ForceAnswer::RefusedLive),
            Ok(0) => Ok(ForceAnswer::Absent),
            Ok(number) => {
                let generation = fence(number);
                tracing::warn!(%key, %generation, "forced to run again");
                Ok(ForceAnswer::Forced(generation))
            }
            Err(_) => Err(unexpected_response()),
        }
    }

    /// Scans the table until it has found `limit` claims.
    async fn expired_claims(&self, limit: usize) -> Result<Vec<(DedupKey, Record)>, StoreError> {
        let limit = i64::try_from(limit).unwrap_or(i64::MAX);
        let rows = self.rows(&self.inner.sql.expired_claims, &[(&limit, Type::INT8)]).await?;
        // Column 17 is the key. An undecodable record is skipped here, and reported when its key is claimed.
        let expired_claims = |row: &Row| Some((DedupKey::decode(row.try_get(17).ok()?)?, record(row)?));
        Ok(rows.iter().filter_map(expired_claims).collect())
    }

    async fn purge_expired(&self, limit: usize) -> Result<Purged, StoreError> {
        // This comes first, because the purge blocks while a synchronous standby is missing.
        let monitor = &self.inner.monitor;
        monitor.check(&self.inner.connections).await;
        // If the purge fails or is cancelled, the server is to blame for any failed check.
        let on_failure = scopeguard::guard((), |()| monitor.calls.resume());
        let limit = i32::try_from(limit).unwrap_or(i32::MAX);
        let purged = self.inner.purger.purge(&self.inner.connections, limit).await;
        let purged = purged.map_err(|failure| failure.error)?;
        ScopeGuard::into_inner(on_failure);
        monitor.record_purge(purged.more);
        Ok(purged)
    }

    async fn stats(&self) -> Result<Stats, StoreError> {
        let StoreInner { connections, monitor, sql, .. } = &*self.inner;
        let with_size = connections.query(&sql.stats_with_size, &[]);
        let row = match monitor.calls.run("size", Instant::now() + TIME_LIMIT, with_size).await {
            Some(rows) => rows.into_iter().next().ok_or_else(unexpected_response)?,
            None => self.row(&sql.stats, &[]).await?,
        };
        let column = |index: usize| row.try_get::<_, i64>(index).map_err(|_| unexpected_response());
        let mut stats = Stats::default();
        stats.keys = u64::try_from(column(0)?).unwrap_or(0);
        stats.bytes_on_disk = column(1).ok().and_then(|bytes| bytes.try_into().ok());
        let limits = &self.inner.limits;
        let fullest_scope = u64::try_from(column(2)?).unwrap_or(0);
        let in_scope = if limits.counts_scopes() {
            limits.keys_per_scope.saturating_sub(fullest_scope)
        } else {
            u64::MAX
        };
        let by_scopes = limits.keys_per_scope.saturating_mul(stats.keys).checked_div(fullest_scope);
        stats.key_capacity = by_scopes.filter(|_| in_scope < u64::MAX).map(|keys| keys.min(limits.keys));
        stats.keys_left = Some(limits.keys.saturating_sub(stats.keys).min(in_scope));
        Ok(stats)
    }

    async fn close_store(&self) -> Result<(), StoreError> {
        self.rest().await;
        Ok(())
    }

    async fn __private_claim_entries(
        &self,
        requests: &[ClaimRequest],
        entries: &[EntryId],
    ) -> Option<EntryClaims> {
        queue::claim::claim(&self.inner, requests, entries).await
    }

    fn __private_has_other_owners(&self) -> bool {
        false
    }
}
