//! Removes quoted values, as in MySQL's `Duplicate entry '…'`, from the text of a transactional step's error. Only the
//! text changes, so handlers and classifiers can still inspect the error.

use std::any::Any;
use std::borrow::Cow;
use std::error::Error;
use std::fmt;

type DynError = dyn Error + Send + Sync;

/// Redacts the `sqlx::Error` in an `Option<E>`, if `E` is that error or an `anyhow::Error` or a box around it.
pub(crate) fn redact(error: &mut dyn Any) {
    // A program may classify the errors of ordinary steps by their text.
    if !einmal::__private::is_in_transactional_step() {
        return;
    }
    #[cfg(feature = "sqlx")]
    find(error).into_iter().for_each(redact_0_8);
    #[cfg(feature = "sqlx-0_9")]
    find(error).into_iter().for_each(redact_0_9);
}

fn find<E: Error + Send + Sync + 'static>(error: &mut dyn Any) -> Option<&mut E> {
    if error.is::<Option<E>>() {
        error.downcast_mut::<Option<E>>()?.as_mut()
    } else if error.is::<Option<anyhow::Error>>() {
        error.downcast_mut::<Option<anyhow::Error>>()?.as_mut()?.downcast_mut()
    } else {
        error.downcast_mut::<Option<Box<DynError>>>()?.as_mut()?.downcast_mut()
    }
}

/// A value can contain quotes, so everything from its start is removed, except for a closing name.
fn without_values(text: &str) -> String {
    const BEFORE_NAMES: [&str; 7] = ["column", "constraint", "field", "file", "key", "table", "user"];
    let is_value = |&(at, _): &(usize, &str)| {
        let (before, quoted) = text.split_at(at);
        let word = before.rsplit(' ').next().unwrap_or_default();
        !quoted.starts_with(" 'max_allowed_packet'")
            && !BEFORE_NAMES.iter().any(|known| known.eq_ignore_ascii_case(word))
    };
    let Some((at, _)) = text.match_indices(" '").find(is_value) else { return text.to_owned() };
    let (before, quoted) = text.split_at(at);
    let name = quoted.rfind("' for key ").max(quoted.rfind("' for column "));
    format!("{before} '…{}", name.map_or("'", |at| quoted.split_at(at).1))
}

#[derive(thiserror::Error)]
#[error("{text}")]
struct Redacted<E> {
    text: String,
    /// `None` for PostgreSQL, whose message is redacted wherever Einmal reads it.
    message: Option<String>,
    inner: E,
}

impl<E> fmt::Debug for Redacted<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

macro_rules! implement {
    ($name:ident, $sqlx:ident) => {
        fn $name(error: &mut $sqlx::Error) {
            let postgres = einmal_postgres::__private::redacted_text(error);
            *error = match std::mem::replace(error, $sqlx::Error::PoolClosed) {
                $sqlx::Error::Database(inner) => {
                    let (text, message) = match postgres
                        .filter(|_| inner.as_error().is::<$sqlx::postgres::PgDatabaseError>())
                    {
                        Some(text) => {
                            (text.trim_start_matches("error returned from database: ").to_owned(), None)
                        }
                        None => (without_values(&inner.to_string()), Some(without_values(inner.message()))),
                    };
                    Redacted { text, message, inner }.into()
                }
                other => other,
            };
        }

        impl $sqlx::error::DatabaseError for Redacted<Box<dyn $sqlx::error::DatabaseError>> {
            fn message(&self) -> &str {
                self.message.as_deref().unwrap_or(self.inner.message())
            }
            fn code(&self) -> Option<Cow<'_, str>> {
                self.inner.code()
            }
            fn constraint(&self) -> Option<&str> {
                self.inner.constraint()
            }
            fn table(&self) -> Option<&str> {
                self.inner.table()
            }
            fn kind(&self) -> $sqlx::error::ErrorKind {
                self.inner.kind()
            }
            fn as_error(&self) -> &DynError {
                self.inner.as_error()
            }
            fn as_error_mut(&mut self) -> &mut DynError {
                self.inner.as_error_mut()
            }
            fn into_error(self: Box<Self>) -> Box<DynError> {
                self.inner.into_error()
            }
        }
    };
}

#[cfg(feature = "sqlx")]
implement!(redact_0_8, sqlx);
#[cfg(feature = "sqlx-0_9")]
implement!(redact_0_9, sqlx_0_9);
