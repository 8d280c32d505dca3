//! A key that comes alone is done, new, or completed by its owner as a rule. Each of these is one plain statement here.
//!
//! Its plan stays in the session, where a function readies all that it needs anew in every transaction. What a statement
//! does not answer, the functions `claim` and `settle` decide: it has written nothing then.
//!
//! Behind a pooler only the functions are used.
//!
//! Those statements rely on the session's settings (`synchronous_commit`, `lock_timeout`, the planner's), which come
//! behind what the address says. A store asks at its start whether it has them.
//!
//! Far from its bounds a store counts its keys once a second, and not at each claim. It inserts without that only while
//! there is room for half a million more, and the server's clock is within that second.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::StoreErrorKind;
use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, Counters, SettleAnswer, SettleRequest, Stage, Standing, Verb,
};
use tokio::time::Instant;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::config::{Bounds, Names};
use crate::error::{Cause, Trouble};
use crate::pool::Param;
use crate::record::{COLUMNS, Columns, fence, micros, number, print_bytes, time};
use crate::settle::kept;
use crate::store::{Inner, NOT_WAITED_FOR};

/// How long it holds that there is much room, and how much that is: no server takes so many keys in this time.
const HOLDS: Duration = Duration::from_secs(1);
const MUCH: u64 = 500_000;

/// So many of the last keys of a bound are given out by `claim`, to one transaction at a time.
const LAST: u64 = 10_000;

/// An outcome, as `claim` would answer it. Versions of fingerprints that differ by these bits may be comparable.
const DONE: &str = "FROM @@records t
    WHERE t.key = $1 AND t.state IN (4, 5) AND t.expires_at > @@now()
        AND (t.print <> $2 AND (get_byte(t.print, 0) # get_byte($2, 0)) IN (0, 32, 160)) IS NOT TRUE";

/// Inserts what is not there, while it is known that there is room. Only a row that was inserted is returned.
///
/// The barrier is read last. If the key's record was taken away while this went on, its fence is in there by now.
const NEW: &str = "INSERT INTO @@records AS t SELECT
        i.at, i.at, i.at, i.at + $5, i.at + $5, i.at + $6, NULL, 0, 0, 0, 0, 0, $4, NULL, $1, $3, NULL, $2, NULL
    FROM (SELECT @@now()@COMMIT OFFSET 0) i (at)
    WHERE i.at < $7 @ROOM
    ON CONFLICT DO NOTHING
    RETURNING CASE WHEN t.fence@BY_SCOPE > pg_sequence_last_value('@@barrier') THEN t.fence
        ELSE @@below_barrier() END";

/// The sequence is the last to count: it takes nothing back when something before it fails.
const COUNTED: &str = ", nextval('@@made')";

/// The same where scopes are counted.
const NEW_IN_SCOPE: &str = "WITH new (fence) AS (@NEW), counted AS (
    INSERT INTO @@counts AS c SELECT $8, @@shard(), 1 FROM new
    ON CONFLICT (scope, shard) DO UPDATE SET keys = c.keys + 1 RETURNING 1
)
SELECT n.fence@COUNTED FROM new n, counted";

/// Where scopes have a bound of their own.
const ROOM_IN_SCOPE: &str =
    "AND (SELECT coalesce(sum(c.keys), 0) FROM @@counts c WHERE c.scope = $8) < @MOST";

/// The completion of a claim by its owner. Only of an accepted key does it change when the purge looks. The time is read
/// several times, as to join it costs more; and it returns nothing, as the server keeps what is returned until the end.
pub(crate) const COMPLETE: &str = "UPDATE @@records t SET
    expires_at = @@now() + $5, look_at = least(t.look_at, @@now() + $5), until = @@now(), ended_fence = t.fence,
    attempts = t.failures + t.interruptions + 1, state = 4, flags = $6, ended_by = 2, token = NULL,
    ended_token = t.token, data = $7
WHERE t.key = $1 AND t.token = $2 AND t.fence = $3 AND t.generation = $4 AND t.state = 0
    AND t.expires_at > @@now()";

/// The statements, and what they are chosen by.
#[derive(Debug)]
pub(crate) struct Alone {
    done: String,
    new: String,
    new_in_scope: String,
    complete: String,
    room: String,
    /// None where a scope may have so few that `claim` must count them all.
    most_keys: u64,
    /// Whether the last key was done: then the next one is looked for first, and else it is inserted.
    repeats: AtomicBool,
    looked: Mutex<Looked>,
}

/// A look at the room there is.
#[derive(Clone, Copy, Debug, Default)]
struct Looked {
    at: Option<Instant>,
    much: Option<Much>,
}

/// There is much room.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Much {
    /// By the server's clock, in microseconds since 1970. So a process that stood still in between inserts nothing.
    pub(crate) until: i64,
    /// Whether scopes are counted.
    pub(crate) by_scope: bool,
}

impl Alone {
    pub(crate) fn new(names: &Names, bounds: &Bounds, durable_claims: bool) -> Self {
        let most = bounds.keys_per_scope.saturating_sub(LAST);
        let in_scope = if bounds.of_scopes() {
            ROOM_IN_SCOPE.replace("@MOST", &most.to_string())
        } else {
            String::new()
        };
        let commit = if durable_claims { "" } else { NOT_WAITED_FOR };
        let new = |by_scope: &str, room: &str| {
            NEW.replace("@BY_SCOPE", by_scope).replace("@ROOM", room).replace("@COMMIT", commit)
        };
        Self {
            done: names.write_into(&format!("SELECT {COLUMNS} {DONE}")),
            new: names.write_into(&(new("", "") + COUNTED)),
            new_in_scope: names.write_into(
                &NEW_IN_SCOPE.replace("@COUNTED", COUNTED).replace("@NEW", &new(" + (1::bigint << 62)", &in_scope)),
            ),
            complete: names.write_into(COMPLETE),
            room: names.write_into(
                "SELECT n.last_value + (SELECT coalesce(sum(c.keys), 0)::bigint FROM @@counts c WHERE c.scope = ''),
                    @@now(), m.by_scope
                FROM @@made n, @@meta m, @@barrier b
                WHERE @@now() + (m.by_scope::integer::bigint << 62) > b.last_value",
            ),
            most_keys: if most > 0 { bounds.keys } else { 0 },
            repeats: AtomicBool::new(false),
            looked: Mutex::default(),
        }
    }

    fn looked(&self) -> MutexGuard<'_, Looked> {
        self.looked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `None` when there is not much room, and keys may not be inserted without another look at the bounds.
    pub(crate) async fn room(&self, store: &Inner) -> Result<Option<Much>, Trouble> {
        if self.most_keys < MUCH {
            return Ok(None);
        }
        {
            let mut looked = self.looked();
            if looked.at.is_some_and(|at| at.elapsed() < HOLDS) {
                return Ok(looked.much);
            }
            looked.at = Some(Instant::now());
        }
        let rows = store.connections.query(&self.room, &[]).await?;
        let much = |row: &Row| {
            let keys = u64::try_from(row.try_get::<_, i64>(0).ok()?).unwrap_or_default();
            let until = row.try_get::<_, i64>(1).ok()?.checked_add(micros(HOLDS))?;
            let much = Much { until, by_scope: row.try_get(2).ok()? };
            Some(much).filter(|_| keys.saturating_add(MUCH) <= self.most_keys)
        };
        let much = rows.first().and_then(much);
        self.looked().much = much;
        Ok(much)
    }

    /// `None` when it is for `claim` to decide.
    pub(crate) async fn claim(
        &self,
        store: &Inner,
        item: &ClaimRequest,
    ) -> Result<Option<ClaimAnswer>, Trouble> {
        let key = item.key.encode();
        let print = item.fingerprint.as_ref().and_then(print_bytes);
        if self.repeats.load(Ordering::Relaxed) {
            let rows =
                store.connections.query(&self.done, &[(&key, Type::BYTEA), (&print, Type::BYTEA)]).await?;
            if let Some(row) = rows.first() {
                return Ok(Columns::read(row, 0).and_then(|columns| columns.ended()));
            }
            self.repeats.store(false, Ordering::Relaxed);
        }
        let Some(Much { until, by_scope }) = self.room(store).await? else { return Ok(None) };
        let (rules, token, scope) =
            (&item.rules, item.token.as_bytes().as_slice(), item.key.scope().as_str());
        let (started, scope) = (i16::from(item.started), scope.as_bytes());
        let (retention, lease) = (micros(rules.retention.max(rules.lease)), micros(rules.lease));
        let params: [Param<'_>; 8] = [
            (&key, Type::BYTEA),
            (&print, Type::BYTEA),
            (&token, Type::BYTEA),
            (&started, Type::INT2),
            (&retention, Type::INT8),
            (&lease, Type::INT8),
            (&until, Type::INT8),
            (&scope, Type::BYTEA),
        ];
        let inserted = if by_scope {
            store.connections.query(&self.new_in_scope, &params).await
        } else {
            store.connections.query(&self.new, &params[..7]).await
        };
        match inserted {
            Ok(rows) => Ok(rows.first().and_then(|row| acquired(item, row))),
            // It is below the barrier; or `claim` meets the same, and tells.
            Err(trouble) if trouble.error.kind() == StoreErrorKind::Misuse => {
                *self.looked() = Looked::default();
                Ok(None)
            }
            Err(trouble) => Err(trouble),
        }
    }

    /// Notes what `claim` has answered.
    pub(crate) fn saw(&self, answer: &ClaimAnswer) {
        if matches!(answer, ClaimAnswer::Completed(_) | ClaimAnswer::Failed(_)) {
            self.repeats.store(true, Ordering::Relaxed);
        }
    }

    /// `None` when it is for `settle` to decide.
    pub(crate) async fn complete(
        &self,
        store: &Inner,
        item: &SettleRequest,
    ) -> Result<Option<SettleAnswer>, Trouble> {
        complete(store, item, &self.complete, &[]).await
    }
}

/// By `sql`, which is [`COMPLETE`], or has it in it and `more` parameters.
pub(crate) async fn complete(
    store: &Inner,
    item: &SettleRequest,
    sql: &str,
    more: &[Param<'_>],
) -> Result<Option<SettleAnswer>, Trouble> {
    let claim = &item.claim;
    let Verb::Complete { result } = &item.verb else { return Ok(None) };
    if claim.rules.retention < claim.rules.lease {
        return Ok(None);
    }
    let (data, too_long) = kept(result, store.bounds.value.min(claim.rules.max_result));
    let params: [Param<'_>; 7] = [
        (&claim.key.encode(), Type::BYTEA),
        (&claim.token.as_bytes().as_slice(), Type::BYTEA),
        (&number(claim.fence), Type::INT8),
        (&number(claim.generation), Type::INT8),
        (&micros(claim.rules.retention), Type::INT8),
        (&(if too_long { 4_i16 } else { 0 }), Type::INT2),
        (&data, Type::BYTEA),
    ];
    match store.connections.execute(sql, &[&params, more].concat()).await {
        Ok(rows) => Ok((rows > 0).then_some(SettleAnswer::Applied(Standing::Completed))),
        // `settle` waits for longer.
        Err(trouble) if trouble.cause == Cause::Contended => Ok(None),
        Err(trouble) => Err(trouble),
    }
}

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
