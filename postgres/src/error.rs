//! Classifies PostgreSQL errors, both for the store's own calls and for handlers' statements, and formats their
//! messages.

use std::error::Error;
use std::io;

use einmal::__private::ENDED_TX;
use einmal::{ErrorChain, StoreError, StoreErrorKind};
use tokio_postgres::error::{Severity, SqlState};

use crate::bad_data::Refusal;
use crate::tls::{OWN_ADDRESS, VERIFICATION};

/// A failed call to the server.
#[derive(Debug)]
pub(crate) struct CallError {
    pub(crate) error: StoreError,
    pub(crate) cause: Cause,
    /// The client's error, if the failure came from the client.
    pub(crate) source: Option<tokio_postgres::Error>,
}

/// The cause of a failure, which determines how the caller recovers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// Another transaction held a conflicting lock. Nothing was written, and an immediate retry can succeed.
    Contended,
    /// The server refused the statement. The connection is still usable.
    Refused,
    /// The connection must not be reused.
    Connection,
}

impl CallError {
    pub(crate) fn new(kind: StoreErrorKind, cause: Cause, message: impl Into<String>) -> Self {
        Self { error: StoreError::new(kind, message), cause, source: None }
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StoreErrorKind::Unavailable, Cause::Connection, message)
    }

    /// Returns whether the server has refused only this statement, whatever the SQLSTATE, and kept the session.
    pub(crate) fn is_refusal(&self) -> bool {
        let error = self.source.as_ref().and_then(tokio_postgres::Error::as_db_error);
        self.cause != Cause::Connection
            || error.is_some_and(|error| error.parsed_severity() == Some(Severity::Error))
    }

    /// Returns whether the role lacks a privilege.
    pub(crate) fn is_denied(&self) -> bool {
        self.source.as_ref().and_then(tokio_postgres::Error::code) == Some(&SqlState::INSUFFICIENT_PRIVILEGE)
    }

    /// Appends `remedy` to the message if the role lacks a privilege.
    pub(crate) fn with_remedy_if_denied(self, remedy: &str) -> Self {
        if !self.is_denied() {
            return self;
        }
        Self::new(StoreErrorKind::Misuse, self.cause, format!("{}; {remedy}", self.error))
    }

    /// Returns whether the TLS settings don't match the server's, so that retrying alone can't help.
    pub(crate) fn is_tls_mismatch(&self) -> bool {
        tls_remedy(&self.error.to_string()).is_some()
    }
}

/// The category of an SQLSTATE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SqlStateClass {
    /// The statement conflicted with another transaction.
    Contended,
    /// The statement or transaction ran, or was idle, for too long.
    Timeout,
    /// The statement, its values or the data that it found are invalid, so a retry fails the same way. This includes
    /// errors raised by the user's functions and triggers.
    Invalid,
    /// The server or the session is usually at fault, but a statement can also cause this error every time.
    Ambiguous,
    /// Stored data is corrupt.
    Corrupt,
    /// The server is out of resources or is shutting down.
    Server,
}

/// Classifies an error by its SQLSTATE, because the message text depends on the server's language.
fn sqlstate_class(state: &str) -> SqlStateClass {
    match state {
        // Serialization failure, deadlock, lock not available.
        "40001" | "40P01" | "55P03" => SqlStateClass::Contended,
        // Statement timeout, idle-in-transaction timeout, transaction timeout.
        "57014" | "25P03" | "25P04" => SqlStateClass::Timeout,
        "XX001" | "XX002" => SqlStateClass::Corrupt,
        // Disk full, too many connections.
        "53100" | "53300" => SqlStateClass::Server,
        // A read-only transaction, a statement that a pooler prepared for another client, or a function whose cached
        // plan predates a table change.
        "25006" | "42P05" | "42804" => SqlStateClass::Ambiguous,
        _ => match state.get(..2) {
            // Operator intervention, such as a shutdown.
            Some("57") => SqlStateClass::Server,
            // In order: connection errors (including the server's own outgoing connections), unsupported features or
            // stale plans, unknown prepared statements, rollbacks, insufficient resources, objects in the wrong
            // state, I/O errors, and internal errors.
            Some("08" | "0A" | "26" | "40" | "53" | "55" | "58" | "XX") => SqlStateClass::Ambiguous,
            _ => SqlStateClass::Invalid,
        },
    }
}

/// Classifies an error from one of the store's own calls.
pub(crate) fn classify(error: tokio_postgres::Error) -> CallError {
    let (kind, cause) = match error.as_db_error().map(|db| sqlstate_class(db.code().code())) {
        Some(SqlStateClass::Contended) => (StoreErrorKind::Unavailable, Cause::Contended),
        Some(SqlStateClass::Timeout) => (StoreErrorKind::Unavailable, Cause::Refused),
        Some(SqlStateClass::Invalid) => (StoreErrorKind::Misuse, Cause::Refused),
        Some(SqlStateClass::Corrupt) => (StoreErrorKind::Corrupt, Cause::Connection),
        Some(SqlStateClass::Ambiguous | SqlStateClass::Server) | None => {
            (StoreErrorKind::Unavailable, Cause::Connection)
        }
    };
    CallError { error: StoreError::new(kind, describe(&error)), cause, source: Some(error) }
}

/// Classifies a failure to connect. If the settings have worked before, the server counts as unavailable instead of
/// misconfigured: a password may be in the middle of a rotation, and no message should fail for that.
pub(crate) fn connect_error(error: tokio_postgres::Error, has_connected: bool) -> CallError {
    if has_connected {
        return CallError::unavailable(describe(&error));
    }
    // Poolers report wrong settings with the same SQLSTATEs as outages. They don't translate their messages.
    let is_misconfigured = error.as_db_error().is_some_and(|db| {
        let message = db.message();
        refuses_options(db.code().code(), message)
            || requires_tls(message)
            || ["authentication failed", "no such database", "no such user"]
                .iter()
                .any(|text| message.contains(text))
    });
    if is_misconfigured {
        let failure = CallError::new(StoreErrorKind::Misuse, Cause::Refused, describe(&error));
        return CallError { source: Some(error), ..failure };
    }
    let failure = classify(error);
    if failure.is_tls_mismatch() {
        // The kind stays `Unavailable`, on which programs rely to wait until the server is fixed.
        return CallError { error: failure.error.without_advice(), ..failure };
    }
    failure
}

/// Returns whether an error is a pooler's refusal of startup options.
pub(crate) fn refuses_options(state: &str, message: &str) -> bool {
    match state {
        "08P01" | "XX000" => message.contains("startup parameter"),
        "0A000" => {
            message.contains("command-line options")
                || message.contains("RDS Proxy") && message.contains("option")
        }
        _ => false,
    }
}

/// Returns whether the server has refused a connection because it is not encrypted.
pub(crate) fn is_tls_required(error: &tokio_postgres::Error) -> bool {
    error.as_db_error().is_some_and(|db| requires_tls(db.message()))
}

/// Returns whether the same login might work without TLS. The client does not expose the kind of its errors.
pub(crate) fn is_tls_refused(error: &tokio_postgres::Error) -> bool {
    error.code().is_some_and(|code| code.code() == "28000") || error.to_string().contains("TLS handshake")
}

/// Recognizes the messages of PostgreSQL, PgBouncer, Supavisor and Neon, in this order.
fn requires_tls(message: &str) -> bool {
    ["no encryption", "SSL required", "SSL connection is required", "connection is insecure"]
        .iter()
        .any(|text| message.contains(text))
}

/// Classifies a handler's failed statement by what is at fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorClass {
    /// The message, which would fail the same way on every attempt.
    Message,
    /// The server or another transaction.
    Server,
    /// Either the message or the server. The message is at fault if the error recurs on a new connection.
    Ambiguous,
}

/// Classifies the SQLSTATE of a handler's failed statement.
#[must_use]
pub fn error_class_of_sqlstate(state: &str) -> ErrorClass {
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
        // The client refused the statement, because the parameters have the wrong types or number.
        None => ErrorClass::Message,
    }
}

/// Converts a handler's error into a store error whose kind determines whether it counts as an attempt.
pub(crate) fn handler_store_error(error: &tokio_postgres::Error, counts_as_attempt: bool) -> StoreError {
    if error.code() == Some(&SqlState::T_R_SERIALIZATION_FAILURE) {
        return StoreError::conflict(describe(error));
    }
    if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) {
        return StoreError::lock_timeout(describe(error));
    }
    let kind = if counts_as_attempt { StoreErrorKind::Misuse } else { StoreErrorKind::Unavailable };
    let converted = StoreError::new(kind, describe(error));
    match error.as_db_error().and_then(Refusal::from_db_error) {
        Some(refusal) => converted.with_source(refusal),
        None => converted,
    }
}

/// Converts an error from a handler's transaction, for code that cannot call
/// [`PostgresTx::store_error`](crate::PostgresTx::store_error).
///
/// If the handler returns the converted error, that counts as a failed attempt, unless the server or another
/// transaction is clearly at fault.
#[must_use]
pub fn store_error(error: &tokio_postgres::Error) -> StoreError {
    handler_store_error(error, error_class(error) != ErrorClass::Server)
}

fn is_unreachable(error: &tokio_postgres::Error) -> bool {
    let io = error.source().and_then(|source| source.downcast_ref::<io::Error>());
    // `InvalidInput` means a value that cannot be sent, such as a string with a NUL byte.
    error.is_closed() || io.is_some_and(|io| io.kind() != io::ErrorKind::InvalidInput)
}

/// Formats an error. The server's `DETAIL` field is left out, because it quotes row values.
fn describe(error: &tokio_postgres::Error) -> String {
    let Some(db) = error.as_db_error() else {
        let prefix =
            if is_unreachable(error) { "PostgreSQL can't be reached" } else { "PostgreSQL client error" };
        let text = error_chain(error);
        let remedy = match tls_remedy(&text) {
            Some(remedy) => format!("; {remedy}"),
            None if text.contains("does not allow writes") => format!("; {READ_ONLY_REMEDY}"),
            None => String::new(),
        };
        return format!("{prefix}: {text}{remedy}");
    };
    describe_server_error(db.code().code(), db.message())
}

/// Returns the fix, if a client error says that the TLS settings don't match the server's.
fn tls_remedy(text: &str) -> Option<String> {
    // sqlx 0.8 with rustls checks the name even under `verify-ca`, so that mode can't go into the pool's URL.
    let other_name = format!(
        "connect by a name that is in the certificate, or use `sslmode=verify-ca` with `sslrootcert`; to leave the URL of \
         your own pool as it is, call {OWN_ADDRESS}"
    );
    let remedies = [
        ("UnknownIssuer", VERIFICATION),
        ("not valid for name", &other_name),
        (
            "CaUsedAsEndEntity",
            "the server's own certificate must have `CA:FALSE`: create it again with the OpenSSL options `-addext \
             basicConstraints=critical,CA:FALSE -addext subjectAltName=DNS:<host>` (`IP:<address>` for an IP address), and \
             name it in `sslrootcert`",
        ),
        ("certificate expired", "renew the server's certificate"),
        (
            "invalid peer certificate",
            "the server needs a current X.509 version 3 certificate with a `subjectAltName`, and `sslrootcert` must name \
             the root certificate that has signed it",
        ),
        (
            "server does not support TLS",
            "turn TLS on there, or on a trusted network use `sslmode=disable` and no certificates",
        ),
    ];
    remedies.into_iter().find_map(|(symptom, remedy)| text.contains(symptom).then(|| remedy.to_owned()))
}

pub(crate) const READ_ONLY_REMEDY: &str = "unless a failover is in progress, connect to the primary (the writer endpoint), \
    and check default_transaction_read_only, which some providers turn on when the disk is full";

pub(crate) const IDLE_REMEDY: &str = "set a longer lease, or make slow calls before the first statement (with sqlx, SeaORM or \
    a custom `TxPool`, the time before the first statement counts too)";

pub(crate) const ABORTED_REMEDY: &str = "the handler continued after a failed statement, which aborts the transaction: \
    return that error, run the statement in a savepoint, or avoid the error, for example with ON CONFLICT";

/// A shared transaction takes its locks in the order of its messages, which no handler can sort.
const DEADLOCK_REMEDY: &str = "if concurrent handlers or batches update the same rows, lock those rows first and in \
    sorted order (SELECT … ORDER BY … FOR NO KEY UPDATE), and don't use `shared_tx` for them";

/// Returns whether a statement has failed because a handler had ended its transaction.
pub(crate) fn shows_ended_transaction(state: &str, message: &str) -> bool {
    state == "25P01" || state == "42704" && message.contains("einmal.the_transaction_ended")
}

/// Formats a server error, with a suggested fix where one is known.
pub(crate) fn describe_server_error(state: &str, message: &str) -> String {
    let remedy = match state {
        "25P02" => &format!("; {ABORTED_REMEDY}"),
        "25P03" => &format!(
            "; unless a stricter idle_in_transaction_session_timeout of your own ended it, {IDLE_REMEDY}"
        ),
        "25P04" => {
            "; raise the server's transaction_timeout, or make slow calls before the first statement (with sqlx, SeaORM or a \
             custom `TxPool`, the time before the first statement counts too)"
        }
        "40P01" => &format!("; {DEADLOCK_REMEDY}"),
        _ if shows_ended_transaction(state, message) => {
            &format!("; the handler {ENDED_TX}, because a retry repeats the writes that it has committed")
        }
        _ if refuses_options(state, message) => {
            "; replace `options` and `schema` in the address with ALTER ROLE … SET, or set `pooler` if it has neither"
        }
        "28000" | "08P01" | "XX000" if requires_tls(message) => "; the server may require `sslmode=require`",
        _ => "",
    };
    // Only data exceptions (class 22) quote values in the message itself.
    let message = if state.starts_with("22") { &without_quotes(message) } else { message };
    format!("PostgreSQL error {state}: {message}{remedy}")
}

/// Redacts the quoted part of a message. The quotation marks depend on the server's language.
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
    use super::SqlStateClass::{Ambiguous, Contended, Corrupt, Invalid, Server, Timeout};
    use super::*;

    #[test]
    fn sqlstates_map_to_their_classes() {
        let table = [
            (Contended, "40001 40P01 55P03"),
            (Timeout, "57014 25P03 25P04"),
            // Errors about values, constraints, transactions, privileges, syntax and limits, and errors raised by
            // functions.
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
