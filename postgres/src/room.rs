//! Room where a bound is reached: what has expired makes way before a new key is refused.
//!
//! The purge takes what expired first, whosever it is, and may be far behind. So a full scope is looked through by itself,
//! in its part of the keys' index: a part at each refusal, and the next one at the next.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};

use einmal::{DedupKey, StoreError, StoreErrorKind};
use tokio_postgres::types::Type;

use crate::config::Names;
use crate::error::{Cause, Trouble};
use crate::store::Inner;

/// So many records are looked at in one call, and in so many calls for one refusal.
const LOOK: i32 = 1000;
const LOOKS: usize = 10;

/// When a scope without room is looked through anew at the latest, in microseconds.
const REST: i64 = 10_000_000;

/// Of so many scopes it is kept how far they were looked through.
const MOST: usize = 1000;

/// Takes away what has expired at `$3` of the next records behind `$1` and before `$2`, all of the scope `$4`. As in the
/// purge, what another holds is passed over, and the fence is noted last.
const LOOK_THROUGH: &str = "WITH looked AS MATERIALIZED (
    SELECT t.key, t.ctid AS place, CASE WHEN t.state <= 1 THEN greatest(t.expires_at, t.until) ELSE t.expires_at END AS ends
    FROM @@records t WHERE t.key > $1 AND t.key < $2 ORDER BY t.key LIMIT @LOOK
), due AS MATERIALIZED (
    SELECT d.ctid AS place FROM @@records d
    WHERE d.ctid = ANY (ARRAY(SELECT l.place FROM looked l WHERE l.ends <= $3))
        AND d.expires_at <= $3 AND NOT (d.state <= 1 AND d.until > $3)
    FOR UPDATE SKIP LOCKED
), old AS (
    DELETE FROM @@records t WHERE t.ctid = ANY (ARRAY(SELECT due.place FROM due)) RETURNING t.fence
), gone AS (
    SELECT count(*) AS keys, max(old.fence) AS fence FROM old
), noted AS MATERIALIZED (
    SELECT @@count(ARRAY[$4], ARRAY[-g.keys]), @@took(g.fence) FROM gone g WHERE g.keys > 0
)
SELECT g.keys, (SELECT l.key FROM looked l ORDER BY l.key OFFSET @LOOK - 1), (SELECT min(l.ends) FROM looked l),
    (SELECT count(*) FROM noted)
FROM gone g";

#[derive(Debug)]
pub(crate) struct Room {
    look_through: String,
    /// By what the keys of a scope begin with; the empty one is for all records.
    passes: Mutex<HashMap<Vec<u8>, Pass>>,
}

/// How far a scope was looked through.
#[derive(Clone, Debug, Default)]
struct Pass {
    /// The last key that was looked at; none when all were.
    last: Option<Vec<u8>>,
    /// When the first of these records ends, by the server's clock. Before that no new pass begins.
    soonest: i64,
}

impl Room {
    pub(crate) fn new(names: &Names) -> Self {
        let look_through = names.write_into(&LOOK_THROUGH.replace("@LOOK", &LOOK.to_string()));
        Self { look_through, passes: Mutex::default() }
    }

    fn passes(&self) -> MutexGuard<'_, HashMap<Vec<u8>, Pass>> {
        // Nothing panics while it is held.
        self.passes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Looks for room where keys were refused for want of it: each comes with its answer and the server's time. Whether
    /// there is some now.
    pub(crate) async fn make<'a>(
        &self,
        store: &Inner,
        answers: impl IntoIterator<Item = (&'a DedupKey, i16, i64)>,
        wanted: usize,
    ) -> Result<bool, Trouble> {
        let mut full = BTreeMap::new();
        for (key, answer, now) in answers {
            match answer {
                7 => full.insert(Vec::new(), now),
                8 => {
                    let mut scope = key.encode();
                    scope.truncate(HEAD + key.scope().as_str().len());
                    full.insert(scope, now)
                }
                _ => continue,
            };
        }
        let mut made = false;
        for (scope, now) in full {
            let mut pass = self.passes().get(&scope).cloned().unwrap_or_default();
            if pass.last.is_none() && now < pass.soonest {
                continue;
            }
            let removed = if scope.is_empty() {
                purge(store, &mut pass, now).await
            } else {
                self.look(store, &scope, &mut pass, now, wanted).await
            };
            match removed {
                Ok(removed) => made |= removed > 0,
                // Others are at it, and make room too.
                Err(trouble) if trouble.cause == Cause::Contended => continue,
                Err(trouble) => return Err(trouble),
            }
            let mut passes = self.passes();
            if passes.len() >= MOST {
                passes.clear();
            }
            passes.insert(scope, pass);
        }
        Ok(made)
    }

    /// Goes on through a scope until there is room for as many, but not for long.
    async fn look(
        &self,
        store: &Inner,
        scope: &[u8],
        pass: &mut Pass,
        now: i64,
        wanted: usize,
    ) -> Result<usize, Trouble> {
        // The length of an id is next, and never so high.
        let behind = [scope, &[u8::MAX]].concat();
        let name = scope.get(HEAD..).unwrap_or_default();
        let mut removed = 0;
        for _ in 0..LOOKS {
            if pass.last.is_none() {
                pass.soonest = now.saturating_add(REST);
            }
            let last = pass.last.take().unwrap_or_else(|| scope.to_vec());
            let rows = store
                .connections
                .query(
                    &self.look_through,
                    &[(&last, Type::BYTEA), (&behind, Type::BYTEA), (&now, Type::INT8), (&name, Type::BYTEA)],
                )
                .await?;
            let Some(row) = rows.first() else { break };
            removed += row.try_get::<_, i64>(0).ok().and_then(|keys| usize::try_from(keys).ok()).unwrap_or(0);
            pass.last = row.try_get(1).unwrap_or_default();
            pass.soonest =
                pass.soonest.min(row.try_get::<_, Option<i64>>(2).ok().flatten().unwrap_or(i64::MAX));
            if pass.last.is_none() || removed >= wanted {
                break;
            }
        }
        Ok(removed)
    }
}

/// The error for an answer that says that a bound is reached.
pub(crate) fn full(store: &Inner, key: &DedupKey, answer: i16) -> Option<StoreError> {
    let (bound, most) = match answer {
        7 => ("max_keys", store.bounds.keys),
        8 => ("max_keys_per_scope", store.bounds.keys_per_scope),
        _ => return None,
    };
    Some(
        StoreError::new(StoreErrorKind::Full, format!("{bound} is reached: {most} keys"))
            .with_scope(key.scope()),
    )
}

/// Before the scope in an encoded key: the version, and the scope's length.
const HEAD: usize = 3;

/// Where the whole store is full. There is an index of what expires first.
async fn purge(store: &Inner, pass: &mut Pass, now: i64) -> Result<usize, Trouble> {
    let rows = store.connections.query(&store.sql.purge, &[(&LOOK, Type::INT4)]).await?;
    let removed =
        rows.first().and_then(|row| usize::try_from(row.try_get::<_, i64>(0).ok()?).ok()).unwrap_or(0);
    pass.soonest = if removed > 0 { 0 } else { now.saturating_add(REST / 10) };
    Ok(removed)
}
