//! The listing of `docs/guides/batches.md` that avoids deadlocks.

use einmal_app::Json;
use sqlx::PgTransaction;

#[derive(serde::Deserialize)]
pub(crate) struct Order {
    pub(crate) item: i32,
}

pub(crate) async fn reserve(batch: Vec<Json<Order>>, tx: &mut PgTransaction<'static>) -> anyhow::Result<()> {
    let items: Vec<i32> = batch.iter().map(|Json(order)| order.item).collect();
    let lock = "SELECT FROM stock WHERE item = ANY($1) ORDER BY item FOR NO KEY UPDATE";
    sqlx::query(lock).bind(&items).execute(&mut **tx).await?;
    for item in items {
        let update = "UPDATE stock SET reserved = reserved + 1 WHERE item = $1";
        sqlx::query(update).bind(item).execute(&mut **tx).await?;
    }
    Ok(())
}
