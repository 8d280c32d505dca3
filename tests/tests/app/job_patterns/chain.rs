//! The manual's listing for work that must resume.

use einmal_app::{Job, Jobs, Json, Sender, State};
use sqlx::PgTransaction;

#[derive(serde::Deserialize, serde::Serialize)]
pub(crate) struct Chunk {
    pub(crate) upload: String,
    pub(crate) after_line: i64,
}

// Consume `imports` with `handler(import_chunk).with_state(imports.clone())`, and enqueue the first chunk.
pub(crate) async fn import_chunk(
    Json(chunk): Json<Chunk>,
    State(imports): State<Jobs>,
    out: Sender,
    tx: &mut PgTransaction<'static>,
) -> anyhow::Result<()> {
    let sql = "WITH copied AS (
        INSERT INTO contacts (line, email)
        SELECT line, email FROM uploaded_lines WHERE upload = $1 AND line > $2 ORDER BY line LIMIT 1000
        RETURNING line
    ) SELECT max(line) FROM copied";
    let copy = sqlx::query_scalar(sql).bind(&chunk.upload).bind(chunk.after_line);
    let last_line: Option<i64> = copy.fetch_one(&mut **tx).await?;
    if let Some(after_line) = last_line {
        let id = format!("{}/{after_line}", chunk.upload);
        let next = Chunk { upload: chunk.upload, after_line };
        out.send(imports.message(Job::json(id, &next)?)?)?;
    }
    Ok(())
}
