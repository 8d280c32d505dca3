//! Removes quoted values, as in MySQL's `Duplicate entry '…'`, from the text of a step's error. Only the text changes, so
//! handlers and classifiers can still inspect the error.

use std::any::Any;
use std::borrow::Cow;
use std::error::Error;
use std::fmt;

type DynError = dyn Error + Send + Sync;

/// Redacts the `sqlx::Error` in an `Option<E>`, if `E` is that error or an `anyhow::Error` or a box around it.
pub(crate) fn redact(error: &mut dyn Any) {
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

fn without_values(text: String, code: &str) -> String {
    match text.split_once('\'') {
        // This class has unknown tables and columns.
        Some((before, _)) if !code.starts_with("42S") => format!("{before}'…'"),
        _ => text,
    }
}

#[derive(thiserror::Error)]
#[error("{text}")]
struct Redacted<E> {
    text: String,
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
                    let text = match postgres
                        .filter(|_| inner.as_error().is::<$sqlx::postgres::PgDatabaseError>())
                    {
                        Some(text) => text.trim_start_matches("error returned from database: ").to_owned(),
                        None => without_values(inner.to_string(), &inner.code().unwrap_or_default()),
                    };
                    Redacted { text, inner }.into()
                }
                other => other,
            };
        }

        impl $sqlx::error::DatabaseError for Redacted<Box<dyn $sqlx::error::DatabaseError>> {
            fn message(&self) -> &str {
                self.inner.message()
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
