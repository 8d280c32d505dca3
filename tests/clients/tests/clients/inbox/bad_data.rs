//! The listing of `docs/guides/existing-application.md` that rejects bad data.

use std::error::Error;

use einmal_app::{Failure, IntoHandler, Json, handler, postgres::Inbox};
use sqlx::{PgPool, PgTransaction};

#[derive(serde::Deserialize)]
struct User {
    id: i64,
    email: String,
}

async fn register(Json(user): Json<User>, tx: &mut PgTransaction<'static>) -> anyhow::Result<()> {
    // The old consumer may have written this row before the switch.
    let insert = sqlx::query("INSERT INTO users (id, email) VALUES ($1, $2) ON CONFLICT (id) DO NOTHING");
    insert.bind(user.id).bind(user.email).execute(&mut **tx).await?;
    Ok(())
}

fn reject_bad_data(error: &(dyn Error + 'static)) -> Option<Failure> {
    let error = error.downcast_ref::<sqlx::Error>()?.as_database_error()?;
    // SQLSTATE class 22 includes a NUL character, a text that is too long and a number that is out of range.
    let is_bad = error.code()?.starts_with("22") || error.is_unique_violation();
    is_bad.then(|| Failure::reject("the database refuses this data"))
}

pub(crate) fn registrations() -> impl IntoHandler<Inbox<PgPool>> {
    handler(register).classify(reject_bad_data)
}
