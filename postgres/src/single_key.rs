//! Fast path for calls with a single key.
//!
//! Such a call usually finds an outcome, claims a new key, or completes a claim that is still held. Each of these
//! cases is one plain statement here. Its plan is cached in the session, whereas a PL/pgSQL function sets up its
//! statements again in every transaction. If the statement does not apply, it writes nothing, and the call falls back
//! to the SQL function `claim` or `settle`.
//!
//! The statements rely on session settings (`synchronous_commit`, `lock_timeout` and the planner's), which override
//! the options in the address. The store checks at startup that its sessions have them. Behind a pooler, only the
//! functions are used.
//!
//! Far from its key limits, the store counts its keys once a second instead of at each claim. It inserts without
//! counting only while there is capacity for half a million more keys and the server's clock is still within that
//! second.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::StoreErrorKind;
use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, Counters, SettleAnswer, SettleRequest, Stage, Standing, Transition,
};
use tokio::time::Instant;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::config::{Names, StoreLimits};
use crate::error::{CallError, Cause};
use crate::pool::Param;
use crate::record::{COLUMNS, Columns, TOO_LONG, encode_fingerprint, fence, fence_to_sql, micros, time};
use crate::settle::encode_result;
use crate::store::{ASYNC_COMMIT, StoreInner};

/// How long a capacity check stays valid. No server is fast enough to insert [`MIN_HEADROOM`] keys in this time.
pub(crate) const HEADROOM_VALIDITY: Duration = Duration::from_secs(1);
/// How many more keys must fit before the store inserts without counting.
pub(crate) const MIN_HEADROOM: u64 = 500_000;

/// How many of the last keys below a limit are left to the SQL function `claim`, which allocates them one transaction
/// at a time.
const SERIALIZED_KEYS: u64 = 10_000;

/// Reads the outcome that the SQL function `claim` would return, unless its fingerprint may conflict. The `get_byte`
/// test selects the fingerprint versions that may be comparable.
const READ_OUTCOME: &str = "FROM @@records t
    WHERE t.key = $1 AND t.state IN (@STATE_COMPLETED, @STATE_FAILED) AND t.expires_at > @@now()
        AND (t.print <> $2 AND (get_byte(t.print, 0) # get_byte($2, 0)) IN (@COMPARABLE_VERSIONS)) IS NOT TRUE";

/// Inserts a claim for an absent key while the capacity check is valid. It returns a row only if it inserted one.
///
/// The `barrier` sequence is read last. If an earlier record of the key was deleted concurrently, the barrier
/// includes that record's fencing token by then.
///
/// The parameters are the key, fingerprint, token, flags, retention, lease, and the end of the check's validity.
const INSERT_CLAIM: &str = "INSERT INTO @@records AS t (
        generation, fence, first_at, expires_at, look_at, until, ended_fence,
        failures, interruptions, crashes, attempts, state, flags,
        ended_by, key, token, ended_token, print, data
    ) SELECT
        i.at, i.at, i.at, i.at + $5, i.at + $5, i.at + $6, NULL,
        0, 0, 0, 0, @STATE_RUNNING, $4,
        NULL, $1, $3, NULL, $2, NULL
    FROM (SELECT @@now()@COMMIT OFFSET 0) i (at)
    WHERE i.at < $7 @ROOM
    ON CONFLICT DO NOTHING
    RETURNING CASE WHEN t.fence@BY_SCOPE > pg_sequence_last_value('@@barrier') THEN t.fence
        ELSE @@below_barrier() END";

/// Counts the new key in the SQL sequence `made`. This must come last, because a sequence is not rolled back if a
/// later step fails.
const COUNT_KEY: &str = ", nextval('@@made')";

/// [`INSERT_CLAIM`] for a schema that counts keys per scope.
const INSERT_CLAIM_IN_SCOPE: &str = "WITH new (fence) AS (@NEW), counted AS (
    INSERT INTO @@counts AS c SELECT $8, @@shard(), 1 FROM new
    ON CONFLICT (scope, shard) DO UPDATE SET keys = c.keys + 1 RETURNING 1
)
SELECT n.fence@COUNTED FROM new n, counted";

/// The additional condition for a store with a per-scope limit.
const SCOPE_HAS_CAPACITY: &str =
    "AND (SELECT coalesce(sum(c.keys), 0) FROM @@counts c WHERE c.scope = $8) < @MOST";

/// Completes a claim that is still held. `look_at`, the time at which the purge checks the row, changes only for an
/// accepted key.
///
/// The clock is read several times, because that is cheaper than a join. Nothing is returned, because the server
/// buffers returned rows until the statement ends.
pub(crate) const COMPLETE: &str = "UPDATE @@records t SET
    expires_at = @@now() + $5, look_at = least(t.look_at, @@now() + $5), until = @@now(), ended_fence = t.fence,
    attempts = t.failures + t.interruptions + 1, state = @STATE_COMPLETED, flags = $6, ended_by = @ENDED_BY_COMPLETION, token = NULL,
    ended_token = t.token, data = $7
WHERE t.key = $1 AND t.token = $2 AND t.fence = $3 AND t.generation = $4 AND t.state = @STATE_RUNNING
    AND t.expires_at > @@now()";

/// The single-key statements, and the state that selects between them.
#[derive(Debug)]
pub(crate) struct SingleKey {
    read_outcome: String,
    insert: String,
    insert_in_scope: String,
    complete: String,
    count_keys: String,
    /// The store's key limit. It is zero if the per-scope limit is so low that `claim` must count every key.
    max_keys: u64,
    /// Whether the previous key had an outcome. If so, the next key is read first. Otherwise it is inserted first.
    expects_duplicate: AtomicBool,
    last_check: Mutex<CapacityCheck>,
}

/// The time and result of the last capacity check.
#[derive(Clone, Copy, Debug, Default)]
struct CapacityCheck {
    at: Option<Instant>,
    headroom: Option<Headroom>,
}

/// Evidence that the store is far from its key limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Headroom {
    /// When this expires, in microseconds since 1970 on the server's clock, so that a process that was paused in the
    /// meantime inserts nothing.
    pub(crate) until: i64,
    /// Whether the schema counts keys per scope.
    pub(crate) by_scope: bool,
}

impl SingleKey {
    pub(crate) fn new(names: &Names, limits: &StoreLimits, durable_claims: bool) -> Self {
        let max = limits.keys_per_scope.saturating_sub(SERIALIZED_KEYS);
        let in_scope = if limits.counts_scopes() {
            SCOPE_HAS_CAPACITY.replace("@MOST", &max.to_string())
        } else {
            String::new()
        };
        let commit = if durable_claims { "" } else { ASYNC_COMMIT };
        let new = |by_scope: &str, condition: &str| {
            INSERT_CLAIM.replace("@BY_SCOPE", by_scope).replace("@ROOM", condition).replace("@COMMIT", commit)
        };
        Self {
            read_outcome: names.render(&format!("SELECT {COLUMNS} {READ_OUTCOME}")),
            insert: names.render(&(new("", "") + COUNT_KEY)),
            insert_in_scope: names.render(
                &INSERT_CLAIM_IN_SCOPE.replace("@COUNTED", COUNT_KEY).replace("@NEW", &new(" + (1::bigint << 62)", &in_scope)),
            ),
            complete: names.render(COMPLETE),
            count_keys: names.render(
                "SELECT n.last_value + (SELECT coalesce(sum(c.keys), 0)::bigint FROM @@counts c WHERE c.scope = ''),
                    @@now(), m.by_scope
                FROM @@made n, @@meta m, @@barrier b
                WHERE @@now() + (m.by_scope::integer::bigint << 62) > b.last_value",
            ),
            max_keys: if max > 0 { limits.keys } else { 0 },
            expects_duplicate: AtomicBool::new(false),
            last_check: Mutex::default(),
        }
    }

    fn last_check(&self) -> MutexGuard<'_, CapacityCheck> {
        self.last_check.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the cached capacity check, or repeats it. `None` means that every insert must check the limits.
    pub(crate) async fn headroom(&self, store: &StoreInner) -> Result<Option<Headroom>, CallError> {
        if self.max_keys < MIN_HEADROOM {
            return Ok(None);
        }
        {
            let mut last_check = self.last_check();
            if last_check.at.is_some_and(|at| at.elapsed() < HEADROOM_VALIDITY) {
                return Ok(last_check.headroom);
            }
            last_check.at = Some(Instant::now());
        }
        let rows = store.connections.query(&self.count_keys, &[]).await?;
        let headroom = |row: &Row| {
            let keys = u64::try_from(row.try_get::<_, i64>(0).ok()?).unwrap_or_default();
            let until = row.try_get::<_, i64>(1).ok()?.checked_add(micros(HEADROOM_VALIDITY))?;
            let headroom = Headroom { until, by_scope: row.try_get(2).ok()? };
            (keys.saturating_add(MIN_HEADROOM) <= self.max_keys).then_some(headroom)
        };
        let headroom = rows.first().and_then(headroom);
        self.last_check().headroom = headroom;
        Ok(headroom)
    }

    /// Claims a key. Returns `None` if the function `claim` must decide.
    pub(crate) async fn claim(
        &self,
        store: &StoreInner,
        item: &ClaimRequest,
    ) -> Result<Option<ClaimAnswer>, CallError> {
        let key = item.key.encode();
        let fingerprint = item.fingerprint.as_ref().and_then(encode_fingerprint);
        if self.expects_duplicate() {
            let rows = store
                .connections
                .query(&self.read_outcome, &[(&key, Type::BYTEA), (&fingerprint, Type::BYTEA)])
                .await?;
            if let Some(row) = rows.first() {
                return Ok(Columns::read(row, 0).and_then(|columns| columns.final_response()));
            }
            self.expect_new();
        }
        let Some(Headroom { until, by_scope }) = self.headroom(store).await? else { return Ok(None) };
        let rules = &item.rules;
        let token = item.token.as_bytes().as_slice();
        let scope = item.key.scope().as_str();
        let started = i16::from(item.started);
        let scope = scope.as_bytes();
        let retention = micros(rules.retention.max(rules.lease));
        let lease = micros(rules.lease);
        let params: [Param<'_>; 8] = [
            (&key, Type::BYTEA),
            (&fingerprint, Type::BYTEA),
            (&token, Type::BYTEA),
            (&started, Type::INT2),
            (&retention, Type::INT8),
            (&lease, Type::INT8),
            (&until, Type::INT8),
            (&scope, Type::BYTEA),
        ];
        let inserted = if by_scope {
            store.connections.query(&self.insert_in_scope, &params).await
        } else {
            // Leave out the last parameter, which is the scope.
            store.connections.query(&self.insert, &params[..7]).await
        };
        match inserted {
            Ok(rows) => Ok(rows.first().and_then(|row| acquired(item, row))),
            // Either the fencing token was below the barrier, or `claim` will hit the same error and report it.
            Err(failure) if failure.error.kind() == StoreErrorKind::Misuse => {
                *self.last_check() = CapacityCheck::default();
                Ok(None)
            }
            Err(failure) => Err(failure),
        }
    }

    pub(crate) fn expects_duplicate(&self) -> bool {
        self.expects_duplicate.load(Ordering::Relaxed)
    }

    pub(crate) fn expect_new(&self) {
        self.expects_duplicate.store(false, Ordering::Relaxed);
    }

    /// Records a response of the function `claim`, to predict whether the next key is a duplicate.
    pub(crate) fn observe(&self, response: &ClaimAnswer) {
        if matches!(response, ClaimAnswer::Completed(_) | ClaimAnswer::Failed(_)) {
            self.expects_duplicate.store(true, Ordering::Relaxed);
        }
    }

    /// Completes a claim. Returns `None` if the function `settle` must decide.
    pub(crate) async fn complete(
        &self,
        store: &StoreInner,
        item: &SettleRequest,
    ) -> Result<Option<SettleAnswer>, CallError> {
        complete(store, item, &self.complete, &[]).await
    }
}

/// Completes a claim with `sql`, which is [`COMPLETE`] or a statement that contains it and also takes `extra_params`.
pub(crate) async fn complete(
    store: &StoreInner,
    item: &SettleRequest,
    sql: &str,
    extra_params: &[Param<'_>],
) -> Result<Option<SettleAnswer>, CallError> {
    let claim = &item.claim;
    let Transition::Complete { result } = &item.verb else { return Ok(None) };
    if claim.rules.retention < claim.rules.lease {
        return Ok(None);
    }
    let (data, too_long) = encode_result(result, store.limits.result_bytes.min(claim.rules.max_result));
    let params: [Param<'_>; 7] = [
        (&claim.key.encode(), Type::BYTEA),
        (&claim.token.as_bytes().as_slice(), Type::BYTEA),
        (&fence_to_sql(claim.fence), Type::INT8),
        (&fence_to_sql(claim.generation), Type::INT8),
        (&micros(claim.rules.retention), Type::INT8),
        (&(if too_long { TOO_LONG } else { 0 }), Type::INT2),
        (&data, Type::BYTEA),
    ];
    match store.connections.execute(sql, &[&params, extra_params].concat()).await {
        Ok(rows) => Ok((rows > 0).then_some(SettleAnswer::Applied(Standing::Completed))),
        // The function `settle` waits longer for the lock.
        Err(failure) if failure.cause == Cause::Contended => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Builds the response for a newly inserted key, whose fencing token is the time of the insert.
pub(crate) fn acquired(item: &ClaimRequest, row: &Row) -> Option<ClaimAnswer> {
    let at: i64 = row.try_get(0).ok()?;
    let fence = fence(at);
    Some(ClaimAnswer::Acquired(Claim {
        key: item.key.clone(),
        token: item.token,
        fence,
        generation: fence,
        stage: Stage::Run,
        counters: Counters::default(),
        interrupted: false,
        alone: false,
        first_at: time(at),
        rules: item.rules,
    }))
}
