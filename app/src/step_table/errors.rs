//! The error codes of each database, and the errors of a step that has misused its transaction.

use std::time::Duration;

use einmal::Failure;
use einmal_postgres::__private::{ErrorClass, error_class_of_sqlstate, may_be_stale};

use super::dialect::Dialect;

pub(super) const MISSING_TABLE: &str = "the table `einmal_step_results` does not exist: call \
    `einmal_app::step_table::create`, or add the SQL in that module to your migrations";
pub(super) const CHANGED_ROLE: &str = "the step can't save its result, because its function has switched to a role \
    without access to `einmal_step_results`: end the function with `SET CONSTRAINTS ALL IMMEDIATE; RESET ROLE`, so \
    that its deferred triggers still run in that role";

pub(super) const IGNORED_ERROR: &str = "the step can't commit, because its function has ignored the error of a \
    statement, which aborts a PostgreSQL transaction: return that error, or run the statement in a nested transaction";
pub(super) const NO_CONNECTION: &str = "the pool has timed out while waiting for a connection";

/// The server's transaction has ended, although the step's function has returned no error.
#[derive(Debug, thiserror::Error)]
#[error("its transaction has already ended, because its function committed, rolled back or ignored an error")]
pub(super) struct EndedEarly;

pub(super) fn may_have_written() -> Failure {
    Failure::park(format!("{EndedEarly}; undo the writes that it has left before you redrive"))
}

pub(super) fn incomplete_rollback() -> Failure {
    Failure::park(
        "it has written to a table without transactions, such as MyISAM (warning 1196); convert the table to InnoDB, \
         even if it is temporary, and undo these writes before you redrive",
    )
}

pub(super) fn long_turn(timeout: Duration) -> Failure {
    Failure::unavailable(format!(
        "another step of this process has held SQLite's write lock, or waited for it, for more than {timeout:?}: \
         keep slow calls out of transactions"
    ))
}

/// What is at fault for an error that follows a successful `begin`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    Message,
    /// The server or another transaction.
    Server,
    /// The message is at fault if the error recurs. The text says what to check then.
    Ambiguous(&'static str),
}

impl Cause {
    const BUSY: Self = Self::Ambiguous(
        "make the step's function use its transaction, and not the pool, and set `journal_mode` to WAL, so that readers \
         can't block its commit",
    );
    pub(super) const CONNECTION: Self = Self::Ambiguous(
        "check whether the step breaks its connection, as with a huge statement or a long pause",
    );
    pub(super) const ENDED_EARLY: Self = Self::Ambiguous(
        "remove any ROLLBACK or DDL from the step and its procedures, and return their errors",
    );
    pub(super) const POOL: Self =
        Self::Ambiguous("make the step's function use its transaction, and not the pool");
    pub(super) const STALE: Self = Self::Ambiguous("check that the step's statements match the schema");
    pub(super) const STATEMENT: Self = Self::Ambiguous("check whether a statement of the step causes it");
}

/// An error that the server has reported.
pub(super) struct ServerError {
    pub(super) code: String,
    pub(super) text: String,
}

impl ServerError {
    pub(super) fn cause(&self, dialect: Dialect) -> Cause {
        match dialect {
            // The low byte is the primary code.
            Dialect::Sqlite => match self.code.parse::<u32>().map(|code| code & 255) {
                // BUSY and LOCKED. The step holds the write lock, so no other writer is in its way.
                Ok(5 | 6) => Cause::BUSY,
                // NOMEM, READONLY and CANTOPEN.
                Ok(7 | 8 | 14) => Cause::STATEMENT,
                // IOERR, FULL and PROTOCOL.
                Ok(10 | 13 | 15) => Cause::Server,
                _ => Cause::Message,
            },
            // Most errors share one SQLSTATE, and only the text has their number.
            Dialect::MySql => match self.text.split([' ', ':']).next().and_then(|number| number.parse().ok())
            {
                // Conflicts and lock timeouts.
                Some(1020_u16 | 1205 | 1213 | 1412 | 3101 | 3572) => Cause::Server,
                // A statement has filled its own temporary table.
                Some(1114) if self.text.contains("(temporary)") || self.text.contains("#sql") => {
                    Cause::STATEMENT
                }
                // A full disk, too many connections, and a server that is not ready or shuts down.
                Some(1021 | 1114 | 1040 | 1203 | 1047 | 1053) => Cause::Server,
                Some(1152 | 1158..=1161 | 1927 | 2006 | 2013 | 4031) => Cause::CONNECTION,
                // No memory, a killed statement, and a forbidden or read-only operation.
                Some(1041 | 1317 | 1290 | 1792 | 1836) => Cause::STATEMENT,
                _ => Cause::Message,
            },
            // After a shutdown, `begin` fails. A session that is ended twice was singled out.
            Dialect::Postgres if self.code.starts_with("57P") || self.code == "25P03" => Cause::CONNECTION,
            Dialect::Postgres if may_be_stale(&self.code) => Cause::STALE,
            Dialect::Postgres => match error_class_of_sqlstate(&self.code) {
                ErrorClass::Message => Cause::Message,
                ErrorClass::Server => Cause::Server,
                ErrorClass::Ambiguous => Cause::STATEMENT,
            },
        }
    }

    pub(super) fn is_missing_table(&self, dialect: Dialect) -> bool {
        match dialect {
            Dialect::Sqlite => self.text.contains("no such table"),
            Dialect::MySql => self.code == "42S02",
            Dialect::Postgres => self.code == "42P01",
        }
    }
}
