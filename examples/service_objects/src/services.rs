//! The data layer, which does not depend on Einmal. Each method writes once for each key.

use sqlx::{PgPool, PgTransaction, query, query_scalar};

pub(crate) const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS public.entries (id bigserial, account text, cents bigint);
    CREATE TABLE IF NOT EXISTS public.points (account text PRIMARY KEY, total bigint);
    CREATE TABLE IF NOT EXISTS public.calls (key text PRIMARY KEY, result bigint, at timestamptz DEFAULT now())";

/// Inserts `key`, or returns its saved result. The insert waits for a concurrent transaction with the same key.
async fn earlier_result(tx: &mut PgTransaction<'_>, key: &str) -> sqlx::Result<Option<i64>> {
    let sql = "INSERT INTO calls (key) VALUES ($1) ON CONFLICT (key) DO UPDATE SET key = $1 RETURNING result";
    query_scalar(sql).bind(key).fetch_one(&mut **tx).await
}

async fn commit_result(mut tx: PgTransaction<'_>, key: &str, result: i64) -> sqlx::Result<i64> {
    query("UPDATE calls SET result = $2 WHERE key = $1").bind(key).bind(result).execute(&mut *tx).await?;
    tx.commit().await?;
    Ok(result)
}

#[derive(Clone)]
pub(crate) struct Ledger(pub(crate) PgPool);

impl Ledger {
    /// Returns the ID of the entry.
    pub(crate) async fn book(&self, key: &str, account: &str, cents: i64) -> sqlx::Result<i64> {
        let mut tx = self.0.begin().await?;
        if let Some(entry) = earlier_result(&mut tx, key).await? {
            return Ok(entry);
        }
        let sql = "INSERT INTO entries (account, cents) VALUES ($1, $2) RETURNING id";
        let entry = query_scalar(sql).bind(account).bind(cents).fetch_one(&mut *tx).await?;
        commit_result(tx, key, entry).await
    }
}

#[derive(Clone)]
pub(crate) struct Loyalty(pub(crate) PgPool);

impl Loyalty {
    /// Returns the account's total after the award.
    pub(crate) async fn award(&self, key: &str, account: &str, points: i64) -> sqlx::Result<i64> {
        let mut tx = self.0.begin().await?;
        if let Some(total) = earlier_result(&mut tx, key).await? {
            return Ok(total);
        }
        let sql = "INSERT INTO points VALUES ($1, $2)
            ON CONFLICT (account) DO UPDATE SET total = points.total + $2 RETURNING total";
        let total = query_scalar(sql).bind(account).bind(points).fetch_one(&mut *tx).await?;
        commit_result(tx, key, total).await
    }
}
