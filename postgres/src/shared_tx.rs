//! Keeps a handler from committing a transaction that it shares with other messages.
//!
//! A commit runs the query of each cursor `WITH HOLD`. This cursor's query raises an error, so every `COMMIT` fails and
//! rolls back until the cursor is closed. The cursor therefore never outlives its transaction, and its absence shows
//! that a handler has ended the transaction.
//!
//! Invariant: A handler's `COMMIT` commits no other message's writes or outcome.
//! Tested by `commit_in_a_shared_transaction_loses_and_doubles_nothing`.

use einmal::__private::REFUSED_COMMIT;
use tokio_postgres::error::SqlState;

pub(crate) const REMOVE_GUARD: &str = "CLOSE einmal_guard";
/// The error of [`REMOVE_GUARD`] if the transaction has ended.
pub(crate) const NO_GUARD: SqlState = SqlState::INVALID_CURSOR_NAME;

pub(crate) fn add_guard() -> String {
    format!("DECLARE einmal_guard NO SCROLL CURSOR WITH HOLD FOR SELECT current_setting('{REFUSED_COMMIT}')")
}
