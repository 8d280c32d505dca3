//! The SQL functions that an inbox calls in the request of a commit, which `sql/additive/inbox_calls.sql` defines.
//!
//! Their checks are those of the plain statements, so that each is written once. A database keeps the functions that it
//! has, so a change of a check needs a new schema step.
//!
//! Invariant: The functions' text is the published one.
//! Tested by `published_steps_never_change`.

use einmal::claim::{SettleRequest, Transition};
use einmal::store::queue::QueueChanges;
use einmal::store::single_write::Begin;

use super::single_write::{bytea, insert_params};
use super::spares::MAX_WAIT;
use super::statements::{FirstStatements, IS_STILL_WRITABLE, is_writable, literal};
use super::{IS_OPEN, Inbox, TxPool};
use crate::begin::TimeLimits;
use crate::config::Names;
use crate::durability::COMMIT_LEVEL;
use crate::record::{TOO_LONG, fence_to_sql, micros};
use crate::settle::encode_result;
use crate::single_write::Statements;
use crate::single_write::arguments::InsertArguments;
use crate::store::StoreInner;

const FUNCTIONS: &str = "@@complete, @@finish_writes, @@begin_write";
const MAY_EXECUTE: &str = "SELECT 1 WHERE true = ALL (
    SELECT has_function_privilege(to_regproc(name), 'EXECUTE')
    FROM unnest(ARRAY['@@complete', '@@finish_writes', '@@begin_write']) name
)";

/// The call of `complete`, and the types of its parameters.
pub(super) const COMPLETE: &str = "SELECT @@complete($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)";
pub(super) const COMPLETE_TYPES: [&str; 11] =
    ["bytea", "bytea", "int8", "int8", "int8", "int2", "bool", "bytea", "text", "int8", "int8"];

/// Fills the checks into the functions' definitions.
pub(crate) fn with_checks(sql: &str, names: &Names) -> String {
    // The first statement keeps the user's own lock timeout, so it must find that one again.
    let is_usable =
        format!("set_config('lock_timeout', own_lock_timeout, true) IS NOT NULL AND {}", is_writable(true));
    let [first, first_if_stale] = FirstStatements::both(names, &is_usable, "convert_from($5::bytea, 'UTF8')");
    let parts = [
        ("@FIRST_STATEMENT", first.insert_one.as_str()),
        ("@FIRST_IF_STALE", &first_if_stale.insert_one),
        ("@PREPARE_COMMIT", &Statements::with_guard(names, IS_OPEN).prepare_commit),
        ("@IS_STILL_WRITABLE", IS_STILL_WRITABLE),
        ("@LEVEL", COMMIT_LEVEL),
        ("@OPEN", IS_OPEN),
    ];
    parts.iter().fold(sql.to_owned(), |sql, (name, part)| sql.replace(name, part))
}

/// Returns the parameters of [`COMPLETE`], if there is one completion and at most one removal.
pub(super) fn complete_params(
    store: &StoreInner,
    requests: &[SettleRequest],
    removals: &[QueueChanges],
) -> Option<Vec<String>> {
    let [SettleRequest { claim, verb: Transition::Complete { result }, .. }] = requests else { return None };
    let (queue, order, number) = match removals {
        [] => ("", 0, 0),
        [QueueChanges { done: Some((queue, entry)), .. }] => (queue.as_str(), entry.order, entry.number),
        _ => return None,
    };
    let (data, is_too_long) = encode_result(result, store.limits.result_bytes.min(claim.rules.max_result));
    Some(vec![
        bytea(&claim.key.encode()),
        bytea(claim.token.as_bytes()),
        fence_to_sql(claim.fence).to_string(),
        fence_to_sql(claim.generation).to_string(),
        micros(claim.rules.retention).to_string(),
        (if is_too_long { TOO_LONG } else { 0 }).to_string(),
        data.is_some().to_string(),
        bytea(&data.unwrap_or_default()),
        queue.to_owned(),
        order.cast_signed().to_string(),
        number.cast_signed().to_string(),
    ])
}

impl<P: TxPool> Inbox<P> {
    /// Returns the grant that the pool's role lacks for these functions, if any.
    pub(super) async fn missing_grant(&self, tx: &mut P::Tx) -> Option<String> {
        let names = &self.store.inner.names;
        let is_missing = matches!(P::execute(tx, &names.render(MAY_EXECUTE), &[]).await, Ok(0));
        is_missing.then(|| names.render(&format!("GRANT EXECUTE ON FUNCTION {FUNCTIONS} TO <role>")))
    }

    /// Returns the statement that inserts the only outcome of `next` after a commit. It selects a row if it has.
    pub(super) fn begin_write(&self, next: &Begin<'_>) -> Option<String> {
        let [new] = next.keys else { return None };
        let (_, mut limits) =
            self.first_statements(TimeLimits::new(new.claim, next.time_limit).never_paused());
        let [.., database, _] = &mut limits;
        *database = bytea(database.as_bytes());
        let params = limits.into_iter().chain(insert_params(&InsertArguments::new(new.claim, next)));
        let literals = Vec::from_iter(params.map(|param| literal(&param))).join(", ");
        Some(format!("SELECT WHERE {}({literals}, {})", self.sql.begin_write, MAX_WAIT.as_micros()))
    }
}
