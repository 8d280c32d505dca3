//! Makes a statement check in its own SQL that it runs on the expected server.
//!
//! A pooler can move to another server without closing a connection, so the identity that was read on that connection
//! proves nothing about its next statement. A direct connection needs no guard, because it ends with its server.

use std::sync::Arc;

use tokio_postgres::error::SqlState;

use crate::config::Names;
use crate::error::CallError;
use crate::server;

/// A setting that does not exist. Plain SQL can't raise an error, but reading this setting does, unless the read is
/// told to tolerate that.
const SETTING: &str = "einmal.the_server_has_changed";
/// How a statement names a table that it writes. Names begin with their quoted schema.
const WRITES: [&str; 3] = ["INSERT INTO \"", "UPDATE \"", "DELETE FROM \""];

#[derive(Clone, Debug)]
pub(crate) struct ServerGuard {
    records: Arc<str>,
}

impl ServerGuard {
    pub(crate) fn new(names: &Names) -> Self {
        Self { records: names.render("@@records").into() }
    }

    /// Returns a statement that works like `sql`, but fails unless its parameter number `param` is the server's
    /// [identity](server::identity). The condition refers to no row, so it is evaluated once even if there are none.
    pub(crate) fn add_to(&self, sql: &str, param: usize) -> String {
        let check = format!("current_setting('{SETTING}', {} = ${param})", server::identity());
        if !WRITES.iter().any(|write| sql.contains(write)) {
            return format!("SELECT * FROM ({sql}) guarded WHERE {check} IS NULL");
        }
        // A write can't be a subquery, and the server skips an unused `WITH` query unless that writes too. This one
        // deletes nothing, and its error rolls the whole statement back.
        let guard = format!("guard AS (DELETE FROM {} WHERE key = '' AND {check} IS NOT NULL)", self.records);
        match sql.strip_prefix("WITH ") {
            Some(rest) => format!("WITH {guard}, {rest}"),
            None => format!("WITH {guard} {sql}"),
        }
    }
}

/// Returns whether a guard has refused the statement.
pub(crate) fn is_refusal(failure: &CallError) -> bool {
    let error = failure.source.as_ref().and_then(tokio_postgres::Error::as_db_error);
    error
        .is_some_and(|error| *error.code() == SqlState::UNDEFINED_OBJECT && error.message().contains(SETTING))
}

/// Returns the error of a call that may not go to the current server.
pub(crate) fn other_server() -> CallError {
    CallError::unavailable("the server has restarted or failed over since this call was prepared")
}
