//! The last statement of a handler's transaction, which either stores the outcomes or fails, and the lookup of the
//! reason after it has failed.
//!
//! The statement fails if a claim is no longer held, so the `COMMIT` can be pipelined behind it. It raises the error
//! with an invalid cast, because plain SQL has no other way to do so and a new function would need a migration.
//!
//! It also fails if the server was made read-only since the transaction began. PostgreSQL would let that transaction
//! commit, but in a switchover the new primary may never receive it.

use bytes::Bytes;
use einmal::claim::state::{self, Change};
use einmal::claim::{Claim, Refusal, SettleAnswer, SettleRequest, Standing, Transition};
use einmal::{StoreError, StoreErrorKind, TransactionalStore, TxAnswer};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

use crate::config::Names;
use crate::durability::{COMMIT_LEVEL, preserve_commit_level};
use crate::handler_rollback::assert_not_rolled_back;
use crate::pool::Param;
use crate::record::{STARTED, TOO_LONG, count_to_sql, fence_to_sql, micros};
use crate::settle::{SettleArguments, encode_result};
use crate::store::{PostgresStore, StoreInner};

/// The SQLSTATE of the invalid cast, which means that a claim is no longer held or that the server is read-only.
pub(crate) const NOT_HELD: SqlState = SqlState::INVALID_TEXT_REPRESENTATION;
const NOT_HELD_MESSAGE: &str =
    "'einmal: the claim is not held any more, and its transaction is rolled back: '";

/// Fails if a commit would, because the transaction is aborted or violates a deferred constraint.
pub(crate) const CHECK: &str = "SET CONSTRAINTS ALL IMMEDIATE";

const IS_PRIMARY: &str = "(current_setting('default_transaction_read_only') = 'off')";

/// The general statement, for any set of requests. A response code of 9 or more means that a request was not applied.
const MANY: &str = "SELECT CASE WHEN s.answer >= 9 OR NOT s.changed OR NOT @MAY_COMMIT THEN (@MESSAGE || s.answer)::boolean END
    FROM @@settle($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12) s";

/// The statement for one completion, which can also mark the next claim as started. It costs little more than half as
/// much as the SQL function `settle`.
///
/// It only ever updates: a row that it inserts has a `first_at` of -1, which makes it fail. It is still written as an
/// upsert, because that always uses the index. An `UPDATE` could keep a sequential scan that was planned while the
/// table was small, since a handler's connection lacks the store's planner settings.
const UPSERT: &str = "INSERT INTO @@records AS t VALUES @ROWS ON CONFLICT (key) DO UPDATE SET
    expires_at = excluded.expires_at, until = excluded.until, attempts = excluded.attempts, state = excluded.state,
    look_at = least(t.look_at, excluded.expires_at), flags = excluded.flags, token = excluded.token, data = excluded.data,
    ended_fence = coalesce(excluded.ended_fence, t.ended_fence), ended_by = coalesce(excluded.ended_by, t.ended_by),
    ended_token = coalesce(excluded.ended_token, t.ended_token)
WHERE CASE WHEN t.token = coalesce(excluded.token, excluded.ended_token) AND t.fence = excluded.fence
        AND t.generation = excluded.generation AND t.state = 0 AND t.expires_at > @@now() AND @MAY_COMMIT
    THEN true ELSE (@MESSAGE || t.state)::boolean END
RETURNING set_config('synchronous_commit', @LEVEL, CASE WHEN t.first_at >= 0 THEN true ELSE (@MESSAGE || t.first_at)::boolean END)";
/// The `@ROWS` of [`UPSERT`]: the completed claim, and the claim that starts next.
const COMPLETED_ROW: &str =
    "($1, $2, -1, @@now() + $5, 0, @@now(), $2, 0, 0, 0, $6, 4, $7, 2, $3, NULL, $4, NULL, $8)";
const NEXT_CLAIM_ROW: &str = "($9, $10, -1, @@now() + $5, 0, @@now() + $13, NULL, 0, 0, 0, 0, 0, $14, NULL, $11, $12, NULL, NULL, NULL)";

#[derive(Debug)]
pub(crate) struct CommitStatements {
    many: String,
    one: String,
    one_and_next: String,
}

impl CommitStatements {
    pub(crate) fn new(names: &Names) -> Self {
        // The last parameter is the transaction's number.
        let sql = |sql: &str, rows: &[&str], params: usize| {
            let may_commit = format!("({IS_PRIMARY} AND {} IS NOT NULL)", assert_not_rolled_back(params));
            let sql = sql
                .replace("@MESSAGE", NOT_HELD_MESSAGE)
                .replace("@MAY_COMMIT", &may_commit)
                .replace("@LEVEL", COMMIT_LEVEL);
            names.render(&sql.replace("@ROWS", &rows.join(", ")))
        };
        Self {
            many: preserve_commit_level(&sql(MANY, &[], 13)),
            one: sql(UPSERT, &[COMPLETED_ROW], 9),
            one_and_next: sql(UPSERT, &[COMPLETED_ROW, NEXT_CLAIM_ROW], 15),
        }
    }
}

/// The commit statement chosen for a set of requests, with its arguments.
pub(crate) enum Statement {
    Many(SettleArguments),
    Single {
        completed: ClaimProof,
        retention: i64,
        attempts: i32,
        flags: i16,
        data: Option<Vec<u8>>,
        next: Option<ClaimProof>,
        lease: i64,
    },
}

/// The values that prove that a claim is held.
pub(crate) struct ClaimProof {
    generation: i64,
    fence: i64,
    key: Vec<u8>,
    token: Vec<u8>,
}

impl ClaimProof {
    fn new(claim: &Claim) -> Self {
        let generation = fence_to_sql(claim.generation);
        let fence = fence_to_sql(claim.fence);
        Self { generation, fence, key: claim.key.encode(), token: claim.token.as_bytes().to_vec() }
    }

    fn params(&self) -> [Param<'_>; 4] {
        [
            (&self.generation, Type::INT8),
            (&self.fence, Type::INT8),
            (&self.key, Type::BYTEA),
            (&self.token, Type::BYTEA),
        ]
    }
}

impl Statement {
    pub(crate) fn new(store: &StoreInner, requests: &[SettleRequest]) -> Self {
        Self::try_single(store, requests).unwrap_or_else(|| Self::Many(arguments(store, requests)))
    }

    fn try_single(store: &StoreInner, requests: &[SettleRequest]) -> Option<Self> {
        let [SettleRequest { claim, verb: Transition::Complete { result }, .. }, rest @ ..] = requests else {
            return None;
        };
        let next = match rest {
            [] => None,
            [SettleRequest { claim: next, verb: Transition::Started, .. }]
                if next.rules == claim.rules && !next.alone =>
            {
                Some(ClaimProof::new(next))
            }
            _ => return None,
        };
        // Behind a pooler, the upsert would be planned on every call. A retention shorter than the lease makes the
        // record expire earlier than planned, so its purge time must be moved.
        if store.connections.pooler || claim.rules.retention < claim.rules.lease {
            return None;
        }
        let (data, too_long) = encode_result(result, store.limits.result_bytes.min(claim.rules.max_result));
        let retention = micros(claim.rules.retention);
        let lease = micros(claim.rules.lease);
        let attempts = count_to_sql(claim.attempt());
        let flags = if too_long { TOO_LONG } else { 0 };
        Some(Self::Single {
            completed: ClaimProof::new(claim),
            retention,
            attempts,
            flags,
            data,
            next,
            lease,
        })
    }

    pub(crate) fn sql_and_params<'a>(&'a self, sql: &'a CommitStatements) -> (&'a str, Vec<Param<'a>>) {
        match self {
            Self::Many(arguments) => (&sql.many, arguments.params().into()),
            Self::Single { completed, retention, attempts, flags, data, next, lease } => {
                let mut params = Vec::from(completed.params());
                params.extend_from_slice(&[
                    (retention, Type::INT8),
                    (attempts, Type::INT4),
                    (flags, Type::INT2),
                    (data, Type::BYTEA),
                ]);
                let Some(next) = next else { return (&sql.one, params) };
                params.extend(next.params());
                params.extend_from_slice(&[(lease, Type::INT8), (&STARTED, Type::INT2)]);
                (&sql.one_and_next, params)
            }
        }
    }
}

/// Returns the arguments of `settle`, sorted by key, which is the order in which renewals lock the rows.
pub(crate) fn arguments(store: &StoreInner, requests: &[SettleRequest]) -> SettleArguments {
    let mut sorted: Vec<_> = requests.iter().collect();
    sorted.sort_by_cached_key(|request| request.claim.key.encode());
    SettleArguments::new(store, sorted)
}

/// Checks a transaction's refusal of `requests` against the store.
///
/// Fails if the store would accept all of them. In that case the transaction ran on a different server than the
/// claims, and running the handler again there would never succeed.
pub(crate) async fn confirm_refusal(
    store: &PostgresStore,
    requests: &[SettleRequest],
) -> Result<(), StoreError> {
    for SettleRequest { claim, verb: transition, .. } in requests {
        let Some((record, now)) = store.read(&claim.key).await? else { return Ok(()) };
        if let (Change::Keep, _) =
            state::settle(Some(&record), claim, transition, now, store.inner.limits.result_bytes)
        {
            return Ok(());
        }
    }
    let Some(first) = requests.first() else { return Ok(()) };
    store.inner.connections.reconnect_all();
    let problem = "the handler's transaction was rolled back, because its server is read-only or lacks a claim that the \
        store holds: it is probably no longer the primary, so the store reconnects";
    Err(StoreError::new(StoreErrorKind::Unavailable, problem).with_key(&first.claim.key))
}

/// Commits a single outcome as a batch of one. If nothing was written, the record in `store` determines the reason.
pub(crate) async fn single_outcome<I: TransactionalStore>(
    inbox: &I,
    store: &PostgresStore,
    tx: I::Tx,
    claim: &Claim,
    result: Option<Bytes>,
) -> Result<TxAnswer, StoreError> {
    let transition = Transition::Complete { result };
    if inbox
        .commit_many(tx, vec![SettleRequest { claim: claim.clone(), verb: transition.clone(), group: None }])
        .await?
    {
        return Ok(TxAnswer::Settled(SettleAnswer::Applied(Standing::Completed)));
    }
    let Some((record, now)) = store.read(&claim.key).await? else {
        return Ok(TxAnswer::Settled(SettleAnswer::Refused(Refusal::Superseded)));
    };
    Ok(match state::settle(Some(&record), claim, &transition, now, store.inner.limits.result_bytes) {
        // The write is refused, or an earlier transaction already applied it together with the handler's writes.
        (Change::Keep, response) => TxAnswer::Settled(response),
        _ => TxAnswer::Conflict,
    })
}
