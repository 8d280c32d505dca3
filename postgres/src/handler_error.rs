//! Finds the server's error inside a handler's own error type, and formats the result without the values that the
//! server has quoted.
//!
//! `#[error(transparent)]` removes the client's error from the chain, but not that error's source. If there is no such
//! source, the stores examine the transaction instead.

use std::error::Error;
use std::time::Duration;

use einmal::{ErrorChain, StoreError};
use tokio_postgres::error::DbError;

use crate::ClientError;

/// The timeout for examining a transaction, whose connection may be busy with a statement that the handler has dropped.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

type DynError = dyn Error + 'static;

/// Iterates over an error and its sources. The limit guards against a cycle.
pub(crate) fn causes(error: &DynError) -> impl Iterator<Item = &DynError> {
    std::iter::successors(Some(error), |&error| error.source()).take(256)
}

pub(crate) fn join_messages(messages: impl Iterator<Item = String>) -> String {
    messages
        .fold(ErrorChain::default(), |chain, message| chain.caused_by(&*Box::<dyn Error>::from(message)))
        .to_string()
}

/// Recognizes the types in which the clients hold a server's error.
pub(crate) fn as_server_error(error: &DynError) -> Option<ClientError> {
    let own = error.downcast_ref::<DbError>().map(|error| server(error.code().code(), error.message()));
    own.or_else(|| as_sqlx_error(error))
}

fn server(state: &str, message: &str) -> ClientError {
    ClientError::Server { state: state.into(), message: message.into() }
}

/// Recognizes the source of `sqlx::Error::Database`, also inside SeaORM's errors.
#[allow(unused_variables, reason = "sqlx is optional")]
pub(crate) fn as_sqlx_error(error: &DynError) -> Option<ClientError> {
    #[cfg(feature = "sqlx-0_8")]
    if let Some(error) = as_boxed::<dyn sqlx::error::DatabaseError>(error) {
        return Some(server(&error.code()?, error.message()));
    }
    #[cfg(feature = "sqlx-0_9")]
    if let Some(error) = as_boxed::<dyn sqlx_0_9::error::DatabaseError>(error) {
        return Some(server(&error.code()?, error.message()));
    }
    None
}

/// Returns the `T` that sqlx has boxed, if `error` is that box or one of SeaORM's errors that hide it.
#[cfg(any(feature = "sqlx-0_8", feature = "sqlx-0_9"))]
pub(crate) fn as_boxed<T: ?Sized + 'static>(error: &DynError) -> Option<&T>
where
    Box<T>: Error,
{
    #[cfg(feature = "sea-orm-1")]
    let error = crate::inbox::sea_orm::v1::hidden_source(error).unwrap_or(error);
    #[cfg(feature = "sea-orm-2")]
    let error = crate::inbox::sea_orm::v2::hidden_source(error).unwrap_or(error);
    error.downcast_ref::<Box<T>>().map(Box::as_ref)
}

/// Returns the first cause that `recognize` knows, and the redacted text of `error` with the handler's context.
pub(crate) fn find(
    error: &DynError,
    recognize: fn(&DynError) -> Option<ClientError>,
) -> Option<(ClientError, String)> {
    let (depth, cause, found) =
        causes(error).enumerate().find_map(|(depth, cause)| Some((depth, cause, recognize(cause)?)))?;
    // A context may quote the client's message, which can contain values.
    let raw = cause.to_string();
    let redacted = found.to_string();
    let redact = |text: String| if raw.is_empty() { text } else { text.replace(&raw, &redacted) };
    let contexts = causes(error).take(depth).map(|context| redact(context.to_string()));
    Some((found, join_messages(contexts.chain([redacted.clone()]))))
}

/// Returns the redacted text of `error`, if a PostgreSQL server has caused it.
#[must_use]
pub fn redacted_text(error: &DynError) -> Option<String> {
    find(error, as_server_error).map(|(_, text)| text)
}

/// Appends a likely cause if one of Einmal's statements after a handler was denied. They run in the handler's role, because
/// switching back would cost every message a statement, and would give deferred triggers the privileges of the pool.
pub(crate) fn with_role_remedy(error: StoreError) -> StoreError {
    const REMEDY: &str = "if the handler has switched roles, end it with `SET CONSTRAINTS ALL IMMEDIATE; RESET ROLE`, \
        because Einmal writes to its own tables in the same transaction, and deferred triggers must not run in the pool's \
        role; otherwise, `einmal doctor` names the privilege that the connection lacks";
    let text = error.to_string();
    // Only the text still has the SQLSTATE.
    match text.starts_with("PostgreSQL error 42501:") {
        true => StoreError::new(error.kind(), format!("{text}; {REMEDY}")),
        false => error,
    }
}

/// Redacts a text that may contain an unknown server error. Returns `None` if nothing is quoted. Apostrophes don't
/// count, because the handler's own words can have them.
pub(crate) fn without_quotations(text: &str) -> Option<String> {
    const MARKS: [char; 8] = ['"', '«', '»', '„', '“', '”', '「', '」'];
    let (before, quoted) = text.split_once(MARKS)?;
    Some(format!("{before}\"…\"{}", quoted.rsplit_once(MARKS)?.1))
}
