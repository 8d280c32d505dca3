//! Reclaims capacity at a key limit: expired records are deleted before a new key is refused.
//!
//! The regular purge deletes the oldest expired records of any scope, and may be far behind. So a full scope is
//! scanned separately, through its range of the primary key. Each refusal scans part of the range, and the next
//! refusal continues from there.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};

use einmal::{DedupKey, Purged, StoreError, StoreErrorKind};
use tokio_postgres::types::Type;

use crate::config::Names;
use crate::error::{CallError, Cause};
use crate::store::StoreInner;

/// The number of records that one call scans.
const SCAN_ROWS: i32 = 1000;
/// The maximum number of calls for one refusal.
const MAX_SCANS: usize = 10;

/// The longest delay before a scope that stayed full is scanned again, in microseconds.
const RESCAN_AFTER_MICROS: i64 = 10_000_000;

/// The response codes with which the SQL functions refuse a new key, because the store or the key's scope is full.
const STORE_FULL: i16 = 7;
const SCOPE_FULL: i16 = 8;

/// The maximum number of scopes whose scan progress is remembered.
const MAX_SCOPES: usize = 1000;

/// Scans the next records between the keys `$1` and `$2`, which all belong to scope `$4`, and deletes those that have
/// expired at time `$3`. Like the purge, it skips locked rows and records the highest fencing token last.
const SCAN_SCOPE: &str = "WITH scanned AS MATERIALIZED (
    SELECT t.key, t.ctid AS row_id, CASE WHEN t.state <= @STATE_DEAD_LETTERING THEN greatest(t.expires_at, t.until) ELSE t.expires_at END AS ends
    FROM @@records t WHERE t.key > $1 AND t.key < $2 ORDER BY t.key LIMIT @SCAN_ROWS
), due AS MATERIALIZED (
    SELECT d.ctid AS row_id FROM @@records d
    WHERE d.ctid = ANY (ARRAY(SELECT l.row_id FROM scanned l WHERE l.ends <= $3))
        AND d.expires_at <= $3 AND NOT (d.state <= @STATE_DEAD_LETTERING AND d.until > $3)
    FOR UPDATE SKIP LOCKED
), old AS (
    DELETE FROM @@records t WHERE t.ctid = ANY (ARRAY(SELECT due.row_id FROM due)) RETURNING t.fence
), gone AS (
    SELECT count(*) AS keys, max(old.fence) AS fence FROM old
), noted AS MATERIALIZED (
    SELECT @@count(ARRAY[$4], ARRAY[-g.keys]), @@took(g.fence) FROM gone g WHERE g.keys > 0
)
SELECT g.keys, (SELECT l.key FROM scanned l ORDER BY l.key OFFSET @SCAN_ROWS - 1), (SELECT min(l.ends) FROM scanned l),
    (SELECT count(*) FROM noted)
FROM gone g";

#[derive(Debug)]
pub(crate) struct Reclaimer {
    scan_scope: String,
    /// The scan progress by key prefix of the scope. The empty prefix represents the whole store.
    progress_by_scope: Mutex<HashMap<Vec<u8>, ScanProgress>>,
}

/// How far a scope has been scanned.
#[derive(Clone, Debug, Default)]
struct ScanProgress {
    /// The last key that was scanned, or `None` if the scan reached the end.
    last: Option<Vec<u8>>,
    /// The earliest expiry among the scanned records, on the server's clock. No new scan starts before then.
    next_expiry: i64,
}

impl Reclaimer {
    pub(crate) fn new(names: &Names) -> Self {
        let scan_scope = names.render(&SCAN_SCOPE.replace("@SCAN_ROWS", &SCAN_ROWS.to_string()));
        Self { scan_scope, progress_by_scope: Mutex::default() }
    }

    fn progress_by_scope(&self) -> MutexGuard<'_, HashMap<Vec<u8>, ScanProgress>> {
        // Nothing panics while the lock is held.
        self.progress_by_scope.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Deletes expired records for the keys that were refused at a limit, and returns whether any were deleted. Each
    /// key comes with its response code and the server's time.
    pub(crate) async fn reclaim<'a>(
        &self,
        store: &StoreInner,
        responses: impl IntoIterator<Item = (&'a DedupKey, i16, i64)>,
        wanted: usize,
    ) -> Result<bool, CallError> {
        let mut full_scopes = BTreeMap::new();
        for (key, response, now) in responses {
            match response {
                STORE_FULL => full_scopes.insert(Vec::new(), now),
                SCOPE_FULL => {
                    let mut scope = key.encode();
                    scope.truncate(KEY_HEADER_LEN + key.scope().as_str().len());
                    full_scopes.insert(scope, now)
                }
                _ => continue,
            };
        }
        let mut reclaimed = false;
        for (scope, now) in full_scopes {
            let mut progress = self.progress_by_scope().get(&scope).cloned().unwrap_or_default();
            if progress.last.is_none() && now < progress.next_expiry {
                continue;
            }
            let removed = if scope.is_empty() {
                purge(store, &mut progress, now).await
            } else {
                self.scan(store, &scope, &mut progress, now, wanted).await
            };
            match removed {
                Ok(removed) => reclaimed |= removed > 0,
                // Other processes hold the locks because they are reclaiming capacity too.
                Err(failure) if failure.cause == Cause::Contended => continue,
                Err(failure) => return Err(failure),
            }
            let mut progress_by_scope = self.progress_by_scope();
            if progress_by_scope.len() >= MAX_SCOPES {
                progress_by_scope.clear();
            }
            progress_by_scope.insert(scope, progress);
        }
        Ok(reclaimed)
    }

    /// Continues the scan of a scope until `wanted` records are deleted, for at most [`MAX_SCANS`] calls.
    async fn scan(
        &self,
        store: &StoreInner,
        scope: &[u8],
        progress: &mut ScanProgress,
        now: i64,
        wanted: usize,
    ) -> Result<usize, CallError> {
        // In an encoded key, the scope is followed by the ID's length, whose first byte is never 255.
        let upper_bound = [scope, &[u8::MAX]].concat();
        let name = scope.get(KEY_HEADER_LEN..).unwrap_or_default();
        let mut removed = 0;
        for _ in 0..MAX_SCANS {
            if progress.last.is_none() {
                progress.next_expiry = now.saturating_add(RESCAN_AFTER_MICROS);
            }
            let last = progress.last.take().unwrap_or_else(|| scope.to_vec());
            let rows = store
                .connections
                .query(
                    &self.scan_scope,
                    &[
                        (&last, Type::BYTEA),
                        (&upper_bound, Type::BYTEA),
                        (&now, Type::INT8),
                        (&name, Type::BYTEA),
                    ],
                )
                .await?;
            let Some(row) = rows.first() else { break };
            removed += row.try_get::<_, i64>(0).ok().and_then(|keys| usize::try_from(keys).ok()).unwrap_or(0);
            progress.last = row.try_get(1).unwrap_or_default();
            progress.next_expiry =
                progress.next_expiry.min(row.try_get::<_, Option<i64>>(2).ok().flatten().unwrap_or(i64::MAX));
            if progress.last.is_none() || removed >= wanted {
                break;
            }
        }
        Ok(removed)
    }
}

/// Returns the error for a response code that means that a key limit is reached.
pub(crate) fn full_error(store: &StoreInner, key: &DedupKey, response: i16) -> Option<StoreError> {
    let (setting, max) = match response {
        STORE_FULL => ("max_keys", store.limits.keys),
        SCOPE_FULL => ("max_keys_per_scope", store.limits.keys_per_scope),
        _ => return None,
    };
    Some(
        StoreError::new(StoreErrorKind::Full, format!("{setting} is reached: {max} keys"))
            .with_scope(key.scope()),
    )
}

/// The bytes before the scope in an encoded key: the version and the scope's length.
const KEY_HEADER_LEN: usize = 3;

/// Reclaims capacity when the whole store is full. The regular purge does this, using the expiry index.
async fn purge(store: &StoreInner, progress: &mut ScanProgress, now: i64) -> Result<usize, CallError> {
    let Purged { removed, more } = store.purger.purge(&store.connections, SCAN_ROWS).await?;
    progress.next_expiry = if removed > 0 || more { 0 } else { now.saturating_add(RESCAN_AFTER_MICROS / 10) };
    Ok(usize::try_from(removed).unwrap_or(usize::MAX))
}
