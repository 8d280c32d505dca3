//! Recognizes the errors with which the server refuses a message's data.

use std::error::Error;
use std::fmt;

use einmal::Failure;
use tokio_postgres::error::{DbError, SqlState};

use crate::handler_error::causes;

/// Returns a classifier that dead-letters a message immediately if PostgreSQL refuses its data. Pass it to a handler's
/// `classify` in `einmal-app`, as in `handler(f).classify(reject_bad_data(&["known_status"]))`.
///
/// It rejects these errors, and leaves all others to be retried:
/// - SQLSTATE class 22, such as a NUL character, a text that is too long or a number that is out of range. A sequence
///   that has run out (2200H) is excepted, because it fails good messages too.
/// - An exceeded limit (54000) that names a constraint, such as a value that is too long for its index.
/// - A violation of `NOT NULL` (23502).
/// - A violation of one of `constraints`, which are names as the server reports them, without a schema.
///
/// Name only constraints that judge the message alone. A `CHECK` on a stock's level or a foreign key also depends on
/// other messages, so a retry can succeed.
///
/// It recognizes the errors of [`PostgresTx`](crate::PostgresTx) and tokio-postgres, and those of sqlx, SeaORM and
/// diesel-async if their features are on. It can't recognize an error that was converted to text, or a Diesel error
/// inside an `#[error(transparent)]` wrapper. A deferred constraint fails the commit, which no classifier sees.
///
/// ```
/// let classifier = einmal_postgres::reject_bad_data(&["known_status"]);
/// assert!(classifier(&std::io::Error::other("connection reset")).is_none());
/// ```
pub fn reject_bad_data(
    constraints: &[&str],
) -> impl Fn(&(dyn Error + 'static)) -> Option<Failure> + Clone + Send + Sync + use<> {
    let constraints: Vec<String> = constraints.iter().map(|&name| name.to_owned()).collect();
    move |error| {
        let refusal = causes(error).find_map(Refusal::from_cause)?;
        refusal.is_bad_data(&constraints).then(|| Failure::reject("the database refuses this data"))
    }
}

/// A data exception (class 22), a constraint violation (class 23) or an index's limit (54000), without the values that
/// the server has quoted.
///
/// It is also the source of such a `StoreError` from a `PostgresTx`, which otherwise has only a text.
#[derive(Clone, Debug)]
pub(crate) struct Refusal {
    state: String,
    constraint: Option<String>,
}

impl Refusal {
    fn new(state: &str, constraint: Option<&str>) -> Option<Self> {
        // Without a constraint, the limit is the server's own, such as that of its transaction IDs.
        let is_index_limit = state == SqlState::PROGRAM_LIMIT_EXCEEDED.code() && constraint.is_some();
        (is_index_limit || matches!(state.get(..2), Some("22" | "23")))
            .then(|| Self { state: state.to_owned(), constraint: constraint.map(str::to_owned) })
    }

    pub(crate) fn from_db_error(error: &DbError) -> Option<Self> {
        Self::new(error.code().code(), error.constraint())
    }

    fn from_cause(cause: &(dyn Error + 'static)) -> Option<Self> {
        #[cfg(feature = "diesel-async")]
        if let Some(diesel::result::Error::DatabaseError(_, error)) = cause.downcast_ref() {
            return Self::new(error.sqlstate()?.as_str(), error.constraint_name());
        }
        #[cfg(feature = "sqlx-0_8")]
        if let Some(error) = crate::handler_error::as_boxed::<dyn sqlx::error::DatabaseError>(cause) {
            let error = error.try_downcast_ref::<sqlx::postgres::PgDatabaseError>()?;
            return Self::new(error.code(), error.constraint());
        }
        #[cfg(feature = "sqlx-0_9")]
        if let Some(error) = crate::handler_error::as_boxed::<dyn sqlx_0_9::error::DatabaseError>(cause) {
            let error = error.try_downcast_ref::<sqlx_0_9::postgres::PgDatabaseError>()?;
            return Self::new(error.code(), error.constraint());
        }
        cause.downcast_ref().cloned().or_else(|| Self::from_db_error(cause.downcast_ref()?))
    }

    fn is_bad_data(&self, constraints: &[String]) -> bool {
        self.state.starts_with("22") && self.state != SqlState::SEQUENCE_GENERATOR_LIMIT_EXCEEDED.code()
            || self.state == SqlState::PROGRAM_LIMIT_EXCEEDED.code()
            || self.state == SqlState::NOT_NULL_VIOLATION.code()
            || self.constraint.as_ref().is_some_and(|name| constraints.contains(name))
    }
}

/// Repeats the start of the `StoreError`'s text, so that an `ErrorChain` leaves it out.
impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PostgreSQL error {}", self.state)
    }
}

impl Error for Refusal {}
