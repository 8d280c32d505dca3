//! The manual's listing for work with several parts and a last step.

use einmal_app::extract::Prepared;
use einmal_app::{Job, Jobs, Json, Sender, State};
use sqlx::PgTransaction;

// The state has the job queue of each vendor.
pub(crate) async fn start_deletion(
    Json(id): Json<String>,
    State(vendors): State<Vec<Jobs>>,
    out: Sender,
    tx: &mut PgTransaction<'static>,
) -> anyhow::Result<()> {
    let sql = "INSERT INTO deletions (id, parts_left) VALUES ($1, $2) ON CONFLICT (id) DO NOTHING";
    let insert = sqlx::query(sql).bind(&id).bind(i64::try_from(vendors.len())?);
    if insert.execute(&mut **tx).await?.rows_affected() == 1 {
        for vendor in &vendors {
            out.send(vendor.message(Job::json(&id, &id)?)?)?;
        }
    }
    Ok(())
}

// Consume each vendor's queue with `handler(count_part).prepare(call_vendor).with_state(last_step.clone())`.
pub(crate) async fn count_part(
    _: Prepared<()>,
    Json(id): Json<String>,
    State(last_step): State<Jobs>,
    out: Sender,
    tx: &mut PgTransaction<'static>,
) -> anyhow::Result<()> {
    let sql = "UPDATE deletions SET parts_left = parts_left - 1 WHERE id = $1 RETURNING parts_left";
    let parts_left: i64 = sqlx::query_scalar(sql).bind(&id).fetch_one(&mut **tx).await?;
    if parts_left == 0 {
        out.send(last_step.message(Job::json(&id, &id)?)?)?;
    }
    Ok(())
}
