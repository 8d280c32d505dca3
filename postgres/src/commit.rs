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
use einmal::{StoreError, StoreErrorKind, TxAnswer};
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
pub(crate) const NOT_HELD_MESSAGE: &str =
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
const UPSERT: &str = "INSERT INTO @@records AS t @NAMES VALUES @ROWS ON CONFLICT (key) DO UPDATE SET
    expires_at = excluded.expires_at, until = excluded.until, attempts = excluded.attempts, state = excluded.state,
    look_at = least(t.look_at, excluded.expires_at), flags = excluded.flags, token = excluded.token, data = excluded.data,
    ended_fence = coalesce(excluded.ended_fence, t.ended_fence), ended_by = coalesce(excluded.ended_by, t.ended_by),
    ended_token = coalesce(excluded.ended_token, t.ended_token)
WHERE CASE WHEN t.token = coalesce(excluded.token, excluded.ended_token) AND t.fence = excluded.fence
        AND t.generation = excluded.generation AND t.state = @STATE_RUNNING AND t.expires_at > @@now() AND @MAY_COMMIT
    THEN true ELSE (@MESSAGE || t.state)::boolean END
RETURNING set_config('synchronous_commit', @LEVEL, CASE WHEN t.first_at >= 0 THEN true ELSE (@MESSAGE || t.first_at)::boolean END)";

/// The column list `@NAMES` and the `@ROWS` of [`UPSERT`], in the order of the table's columns.
/// [`Statement::sql_and_params`] lists the parameters.
const COLUMNS: [Column; 19] = [
    Column { name: "generation", completed: "$1", next_claim: "$9" },
    Column { name: "fence", completed: "$2", next_claim: "$10" },
    // Makes the statement fail if the row is inserted.
    Column { name: "first_at", completed: "-1", next_claim: "-1" },
    // `$5` is the retention.
    Column { name: "expires_at", completed: "@@now() + $5", next_claim: "@@now() + $5" },
    Column { name: "look_at", completed: "0", next_claim: "0" },
    // The time of the outcome, and the end of the lease (`$13`).
    Column { name: "until", completed: "@@now()", next_claim: "@@now() + $13" },
    Column { name: "ended_fence", completed: "$2", next_claim: "NULL" },
    Column { name: "failures", completed: "0", next_claim: "0" },
    Column { name: "interruptions", completed: "0", next_claim: "0" },
    Column { name: "crashes", completed: "0", next_claim: "0" },
    Column { name: "attempts", completed: "$6", next_claim: "0" },
    Column { name: "state", completed: "@STATE_COMPLETED", next_claim: "@STATE_RUNNING" },
    Column { name: "flags", completed: "$7", next_claim: "$14" },
    Column { name: "ended_by", completed: "@ENDED_BY_COMPLETION", next_claim: "NULL" },
    Column { name: "key", completed: "$3", next_claim: "$11" },
    Column { name: "token", completed: "NULL", next_claim: "$12" },
    Column { name: "ended_token", completed: "$4", next_claim: "NULL" },
    Column { name: "print", completed: "NULL", next_claim: "NULL" },
    Column { name: "data", completed: "$8", next_claim: "NULL" },
];

/// The values of one column in the two rows of [`UPSERT`].
struct Column {
    name: &'static str,
    completed: &'static str,
    next_claim: &'static str,
}

fn row(value: fn(&Column) -> &'static str) -> String {
    let values: Vec<_> = COLUMNS.iter().map(value).collect();
    format!("({})", values.join(", "))
}

/// The parameter with the transaction's number, which follows all others, in each of the three statements.
const TX_NUMBER_IN_MANY: usize = 13;
const TX_NUMBER_IN_ONE: usize = 9;
const TX_NUMBER_IN_ONE_AND_NEXT: usize = 15;

#[derive(Debug)]
pub(crate) struct CommitStatements {
    many: String,
    one: String,
    one_and_next: String,
}

impl CommitStatements {
    pub(crate) fn new(names: &Names) -> Self {
        let render = |sql: &str, tx_number_param: usize| {
            let is_not_rolled_back = assert_not_rolled_back(tx_number_param);
            let may_commit = format!("({IS_PRIMARY} AND {is_not_rolled_back} IS NOT NULL)");
            let sql = sql
                .replace("@MESSAGE", NOT_HELD_MESSAGE)
                .replace("@MAY_COMMIT", &may_commit)
                .replace("@LEVEL", COMMIT_LEVEL);
            names.render(&sql)
        };
        let completed = row(|column| column.completed);
        let next_claim = row(|column| column.next_claim);
        let upsert = UPSERT.replace("@NAMES", &row(|column| column.name));
        let one = upsert.replace("@ROWS", &completed);
        let one_and_next = upsert.replace("@ROWS", &format!("{completed}, {next_claim}"));
        Self {
            many: preserve_commit_level(&render(MANY, TX_NUMBER_IN_MANY)),
            one: render(&one, TX_NUMBER_IN_ONE),
            one_and_next: render(&one_and_next, TX_NUMBER_IN_ONE_AND_NEXT),
        }
    }
}

/// The commit statement chosen for a set of requests, with its arguments.
pub(crate) enum Statement {
    Many(SettleArguments),
    Single {
        completed: ClaimProof,
        /// In microseconds, as is `lease`.
        retention: i64,
        attempts: i32,
        flags: i16,
        /// The encoded result.
        data: Option<Vec<u8>>,
        /// The claim that is marked as started.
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
        let max_result = store.limits.result_bytes.min(claim.rules.max_result);
        let (data, is_too_long) = encode_result(result, max_result);
        Some(Self::Single {
            completed: ClaimProof::new(claim),
            retention: micros(claim.rules.retention),
            attempts: count_to_sql(claim.attempt()),
            flags: if is_too_long { TOO_LONG } else { 0 },
            data,
            next,
            lease: micros(claim.rules.lease),
        })
    }

    pub(crate) fn sql_and_params<'a>(&'a self, sql: &'a CommitStatements) -> (&'a str, Vec<Param<'a>>) {
        match self {
            Self::Many(arguments) => (&sql.many, arguments.params().into()),
            Self::Single { completed, retention, attempts, flags, data, next, lease } => {
                // `$1` to `$4`, and then `$5` to `$8`.
                let mut params = Vec::from(completed.params());
                params.extend_from_slice(&[
                    (retention, Type::INT8),
                    (attempts, Type::INT4),
                    (flags, Type::INT2),
                    (data, Type::BYTEA),
                ]);
                let Some(next) = next else { return (&sql.one, params) };
                // `$9` to `$12`, and then `$13` and `$14`.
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
        let (change, _) =
            state::settle(Some(&record), claim, transition, now, store.inner.limits.result_bytes);
        if matches!(change, Change::Keep) {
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
pub(crate) async fn single_outcome<F: Future<Output = Result<bool, StoreError>>>(
    store: &PostgresStore,
    claim: &Claim,
    result: Option<Bytes>,
    commit_many: impl FnOnce(Vec<SettleRequest>) -> F,
) -> Result<TxAnswer, StoreError> {
    let transition = Transition::Complete { result };
    let request = SettleRequest { claim: claim.clone(), verb: transition.clone(), group: None };
    let is_committed = commit_many(vec![request]).await?;
    if is_committed {
        return Ok(TxAnswer::Settled(SettleAnswer::Applied(Standing::Completed)));
    }
    let Some((record, now)) = store.read(&claim.key).await? else {
        return Ok(TxAnswer::Settled(SettleAnswer::Refused(Refusal::Superseded)));
    };
    let (change, response) =
        state::settle(Some(&record), claim, &transition, now, store.inner.limits.result_bytes);
    Ok(match change {
        // The write is refused, or an earlier transaction already applied it together with the handler's writes.
        Change::Keep => TxAnswer::Settled(response),
        _ => TxAnswer::Conflict,
    })
}

#[cfg(test)]
mod tests {
    use super::COLUMNS;

    #[test]
    fn upsert_lists_the_columns_in_the_order_of_the_table() {
        let (_, table) = include_str!("sql/1_tables.sql").split_once("CREATE TABLE @@records (\n").unwrap();
        let lines = table.lines().take_while(|line| !line.starts_with(')'));
        let first_words = lines.filter_map(|line| line.split_whitespace().next());
        let names: Vec<_> = first_words.filter(|word| *word != "--").collect();
        assert_eq!(names, COLUMNS.map(|column| column.name));
    }
}
