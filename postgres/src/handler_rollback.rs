//! Detects that a handler has rolled back its [`PostgresTx`](crate::PostgresTx) under an ordinary claim. The outcome
//! would otherwise be autocommitted without the handler's writes.
//!
//! The request that begins a transaction also stores its number in a session setting. A rollback restores the previous
//! number. A handler's `COMMIT` does not, so its outcome is still stored, and its writes are not repeated. A pooler
//! does not preserve the session, so nothing is detected there.
//!
//! Invariant: After a handler's `ROLLBACK`, neither its outcome nor its messages are stored.
//! Tested by `rollback_under_an_ordinary_claim_fails_the_attempt`.

use crate::config::Names;
use crate::single_write::sql::IS_MARKED;

/// Returns the statement that numbers the current transaction.
pub(crate) fn set_number(number: i64) -> String {
    format!("SET einmal.tx_number = {number}")
}

/// Returns a function call that fails if the transaction whose number is the parameter `index` was rolled back. It
/// passes if that parameter is NULL, and after a handler's `RESET ALL`.
pub(crate) fn assert_not_rolled_back(index: usize) -> String {
    format!(
        "current_setting(CASE WHEN current_setting('einmal.tx_number', true) NOT IN (${index}::text, '')
            THEN 'einmal.the_transaction_ended_in_its_handler' ELSE 'search_path' END)"
    )
}

/// Like [`assert_not_rolled_back`], for a transaction that began by inserting its outcome. The parameter `index` is
/// its key, and the next one its token. After a handler's `COMMIT`, that outcome exists.
pub(crate) fn assert_outcome_not_rolled_back(names: &Names, index: usize) -> String {
    names.render(&format!(
        "current_setting(CASE WHEN {IS_MARKED} THEN 'search_path'
            WHEN EXISTS (SELECT FROM @@records r WHERE r.key = ${index} AND r.ended_token = ${}) THEN 'search_path'
            ELSE 'einmal.the_transaction_ended_in_its_handler' END)",
        index + 1
    ))
}
