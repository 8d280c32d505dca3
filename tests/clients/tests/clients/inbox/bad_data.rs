//! The listing of `docs/guides/errors.md` that rejects bad data.

use std::error::Error;

use einmal_app::Failure;

pub(crate) fn reject_bad_data(error: &(dyn Error + 'static)) -> Option<Failure> {
    let code = error.downcast_ref::<sqlx::Error>()?.as_database_error()?.code()?;
    // SQLSTATE class 22 includes a NUL character, a text that is too long and a number that is out of range.
    // The other codes are violations of NOT NULL, UNIQUE and CHECK.
    let is_bad = code.starts_with("22") || matches!(&*code, "23502" | "23505" | "23514");
    is_bad.then(|| Failure::reject("the database refuses this data"))
}
