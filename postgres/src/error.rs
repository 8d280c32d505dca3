//! What an error of the server means: to the store, and to a handler's transaction.

use std::error::Error;
use std::io;

use einmal::{ErrorChain, StoreError, StoreErrorKind};

/// A call that failed.
#[derive(Debug)]
pub(crate) struct CallError {
    pub(crate) error: StoreError,
    pub(crate) cause: Cause,
    /// What the client said, if it was asked.
    pub(crate) source: Option<tokio_postgres::Error>,
}

/// As much as matters of what went wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// Another transaction was in the way: nothing was written, and the same once more can succeed at once.
    Contended,
    /// The server refused the statement, and the connection is as good as before.
    Refused,
    /// The connection is not to be used again.
    Connection,
}

impl CallError {
    pub(crate) fn new(kind: StoreErrorKind, cause: Cause, message: impl Into<String>) -> Self {
        Self { error: StoreError::new(kind, message), cause, source: None }
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StoreErrorKind::Unavailable, Cause::Connection, message)
    }
}

/// What an SQLSTATE says of the statement that got it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SqlStateClass {
    /// Another transaction was in the way.
    Contended,
    /// It took, or stood idle for, longer than it may.
    Timeout,
    /// It, or its values, or what it found are wrong: the same again ends the same. So does what the user's own functions
    /// and triggers raise.
    Invalid,
    /// The server or the session is in trouble as a rule. But a statement can bring this upon itself, each time.
    Ambiguous,
    /// What is stored is damaged.
    Corrupt,
    /// The server is in trouble, or goes away.
    Server,
}

/// Judged by the SQLSTATE, as the words depend on the server's language.
fn sqlstate_class(state: &str) -> SqlStateClass {
    match state {
        // Serialization, a deadlock, a lock that is not free.
        "40001" | "40P01" | "55P03" => SqlStateClass::Contended,
        // The time-outs of a statement, of an idle transaction, and of any transaction.
        "57014" | "25P03" | "25P04" => SqlStateClass::Timeout,
        "XX001" | "XX002" => SqlStateClass::Corrupt,
        // A full disk, no connection left.
        "53100" | "53300" => SqlStateClass::Server,
        // A transaction that takes no writes; a statement that a pooler has prepared for another; a function whose plan is
        // older than a table.
        "25006" | "42P05" | "42804" => SqlStateClass::Ambiguous,
        _ => match state.get(..2) {
            // Shutting down.
            Some("57") => SqlStateClass::Server,
            // A connection, also one of the server's to another; not supported, or a plan that is older than a table; a
            // statement that the session does not know; out of something; not in this state; files; the server's own faults.
            Some("08" | "0A" | "26" | "40" | "53" | "55" | "58" | "XX") => SqlStateClass::Ambiguous,
            _ => SqlStateClass::Invalid,
        },
    }
}

/// What an error of the store's own calls means.
pub(crate) fn classify(error: tokio_postgres::Error) -> CallError {
    if error.as_db_error().and_then(|db| db.routine()) == Some("CheckCmdReplicaIdentity") {
        let message = format!(
            "{}; call `einmal_postgres::migrate` as the owner of the tables, or run the SQL of `additive_migrations`",
            describe(&error)
        );
        return CallError {
            source: Some(error),
            ..CallError::new(StoreErrorKind::Unavailable, Cause::Refused, message)
        };
    }
    let (kind, cause) = match error.as_db_error().map(|db| sqlstate_class(db.code().code())) {
        Some(SqlStateClass::Contended) => (StoreErrorKind::Unavailable, Cause::Contended),
        Some(SqlStateClass::Timeout) => (StoreErrorKind::Unavailable, Cause::Refused),
        Some(SqlStateClass::Invalid) => (StoreErrorKind::Misuse, Cause::Refused),
        Some(SqlStateClass::Corrupt) => (StoreErrorKind::Corrupt, Cause::Connection),
        Some(SqlStateClass::Ambiguous | SqlStateClass::Server) | None => (StoreErrorKind::Unavailable, Cause::Connection),
    };
    CallError { error: StoreError::new(kind, describe(&error)), cause, source: Some(error) }
}

/// What it means that no connection is made. Settings that `has_connected` are not wrong: a password is being changed,
/// say, and no message is to blame for that.
pub(crate) fn connect_error(error: tokio_postgres::Error, has_connected: bool) -> CallError {
    if has_connected { CallError::unavailable(describe(&error)) } else { classify(error) }
}

/// Whose fault it is when a handler's statement fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorClass {
    /// The message's: it would be so at each attempt.
    Message,
    /// That of the server, or of another transaction.
    Server,
    /// The message's if it comes again on a new connection.
    Ambiguous,
}

pub(crate) fn error_class_of_sqlstate(state: &str) -> ErrorClass {
    match sqlstate_class(state) {
        SqlStateClass::Timeout | SqlStateClass::Invalid => ErrorClass::Message,
        SqlStateClass::Ambiguous | SqlStateClass::Corrupt => ErrorClass::Ambiguous,
        SqlStateClass::Contended | SqlStateClass::Server => ErrorClass::Server,
    }
}

pub(crate) fn is_contended(state: &str) -> bool {
    sqlstate_class(state) == SqlStateClass::Contended
}

pub(crate) fn error_class(error: &tokio_postgres::Error) -> ErrorClass {
    match error.code() {
        Some(state) => error_class_of_sqlstate(state.code()),
        None if is_unreachable(error) => ErrorClass::Server,
        // The client refuses it: values of other types, or more of them than the statement has.
        None => ErrorClass::Message,
    }
}

/// A handler's error, charged to its message or not.
pub(crate) fn handler_store_error(error: &tokio_postgres::Error, counts_as_attempt: bool) -> StoreError {
    let kind = if counts_as_attempt { StoreErrorKind::Misuse } else { StoreErrorKind::Unavailable };
    StoreError::new(kind, describe(error))
}

/// What an error in a handler's transaction means, where [`PostgresTx::store_error`](crate::PostgresTx::store_error) can't
/// be asked: passed on, it charges the message unless the server is clearly to blame, or another transaction.
#[must_use]
pub fn store_error(error: &tokio_postgres::Error) -> StoreError {
    handler_store_error(error, error_class(error) != ErrorClass::Server)
}

fn is_unreachable(error: &tokio_postgres::Error) -> bool {
    let io = error.source().and_then(|source| source.downcast_ref::<io::Error>());
    // That kind is a value that can't be sent, as a text with a zero in it.
    error.is_closed() || io.is_some_and(|io| io.kind() != io::ErrorKind::InvalidInput)
}

/// The server's own, without its details: those repeat values.
fn describe(error: &tokio_postgres::Error) -> String {
    let Some(db) = error.as_db_error() else {
        let prefix =
            if is_unreachable(error) { "PostgreSQL can't be reached" } else { "PostgreSQL's client says" };
        let text = error_chain(error);
        let remedy = match () {
            () if text.contains("UnknownIssuer") => "; name the server's root certificate by `sslrootcert`",
            () if text.contains("not valid for name") => {
                "; use that name, or `sslmode=verify-ca` with `sslrootcert`"
            }
            () if text.contains("CaUsedAsEndEntity") => "; the server's own certificate must have `CA:FALSE`",
            () => "",
        };
        return format!("{prefix}: {text}{remedy}");
    };
    describe_server_error(db.code().code(), db.message())
}

pub(crate) const IDLE_REMEDY: &str = "set a longer lease, or make slow calls before the first statement (with sqlx or \
    a custom `TxPool`, the time before the first statement counts too)";

pub(crate) fn describe_server_error(state: &str, message: &str) -> String {
    let remedy = match state {
        "25P03" => &format!(
            "; unless a stricter idle_in_transaction_session_timeout of your own ended it, {IDLE_REMEDY}"
        ),
        "25P04" => {
            "; raise the server's transaction_timeout, or make slow calls before the first statement (with sqlx or a \
             custom `TxPool`, the time before the first statement counts too)"
        }
        "08P01" if message.contains("startup parameter") => {
            "; behind a pooler add `pgbouncer=true` to the address"
        }
        "28000" if message.contains("no encryption") => "; it may want `sslmode=require`",
        _ => "",
    };
    // Only of values that don't fit does the message itself repeat them.
    let message = if state.starts_with("22") { &without_quotes(message) } else { message };
    format!("PostgreSQL says {state}: {message}{remedy}")
}

/// Each language has its own quotation marks.
fn without_quotes(message: &str) -> String {
    const MARKS: [char; 12] = ['"', '\'', '«', '»', '‹', '›', '„', '“', '”', '‘', '’', '「'];
    match message.split_once(MARKS) {
        Some((before, quoted)) => {
            let after = quoted.rsplit_once(MARKS).map_or("", |(_, after)| after);
            format!("{before}\"…\"{after}")
        }
        None => message.to_owned(),
    }
}

pub(crate) fn error_chain(error: &dyn Error) -> String {
    ErrorChain::new(error).to_string()
}

#[cfg(test)]
mod tests {
    use super::SqlStateClass::{Contended, Corrupt, Server, Timeout, Ambiguous, Invalid};
    use super::*;

    #[test]
    fn sqlstates_map_to_their_classes() {
        let table = [
            (Contended, "40001 40P01 55P03"),
            (Timeout, "57014 25P03 25P04"),
            // Of values, constraints, transactions, rights, syntax and limits; and what functions raise.
            (
                Invalid,
                "21000 22012 22P02 23505 23514 25001 25P02 2D000 38000 42501 42601 42P01 54001 HV000 P0001 P0002",
            ),
            (
                Ambiguous,
                "08001 08P01 0A000 25006 26000 40002 42804 42P05 53000 53200 53400 55000 55006 58030 58P01 XX000",
            ),
            (Corrupt, "XX001 XX002"),
            (Server, "53100 53300 57000 57P01 57P02 57P03 57P04 57P05"),
        ];
        for (expected, states) in table {
            for state in states.split(' ') {
                assert_eq!(sqlstate_class(state), expected, "{state}");
            }
        }
    }

    #[test]
    fn quoted_values_are_redacted_in_any_language() {
        for (text, shown) in [
            (
                "invalid input syntax for type integer: \"4\"2\"",
                "invalid input syntax for type integer: \"…\"",
            ),
            (
                "ungültige Eingabesyntax für Typ integer: »42«",
                "ungültige Eingabesyntax für Typ integer: \"…\"",
            ),
            (
                "value \"99\" is out of range for type smallint",
                "value \"…\" is out of range for type smallint",
            ),
            ("division by zero", "division by zero"),
        ] {
            assert_eq!(without_quotes(text), shown);
        }
    }
}
