//! Waits for the transactions that keep a migration from locking a table.
//!
//! PostgreSQL queues every later request behind a conflicting one that waits, so a migration that simply waited for
//! `pg_dump` would stall all workers until the dump ends. Instead, the migration requests its lock only briefly, and
//! then watches `pg_locks` until the transactions that held the table have ended.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_postgres::Client;
use tokio_postgres::types::Type;

use crate::config::Names;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Selects an ID and a description of each transaction that locks the table `$1` in none of the modes `$2`.
const HOLDERS: &str =
    "SELECT DISTINCT l.virtualtransaction, CASE WHEN l.pid IS NULL THEN 'a prepared transaction'
        ELSE concat('process ', l.pid, ' (' || nullif(a.application_name, '') || ')') END
    FROM pg_locks l LEFT JOIN pg_stat_activity a USING (pid)
    WHERE l.granted AND l.relation = to_regclass($1) AND l.mode <> ALL ($2)
        AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())";

/// The lock that a step takes on a table that workers use.
pub(super) struct TableLock {
    table: &'static str,
    compatible_modes: &'static [&'static str],
}

impl TableLock {
    pub(super) const fn access_exclusive(table: &'static str) -> Self {
        Self { table, compatible_modes: &[] }
    }

    pub(super) const fn share(table: &'static str) -> Self {
        Self { table, compatible_modes: &["AccessShareLock", "RowShareLock", "ShareLock"] }
    }
}

struct Holder {
    transaction: String,
    description: String,
}

/// Returns once the transactions that now conflict with `lock` have ended. Later ones are not awaited, because a table
/// in constant use always has some.
pub(super) async fn wait(client: &Client, names: &Names, step: &str, lock: Option<&TableLock>) {
    let Some(lock) = lock else {
        return tracing::warn!(schema = names.schema, step, "a migration waits for another session's lock");
    };
    let table = names.render(&format!("@@{}", lock.table));
    let mut awaited = holders(client, &table, lock).await;
    let mut log_at = Instant::now();
    loop {
        if Instant::now() >= log_at {
            log_at = Instant::now() + LOG_INTERVAL;
            let held_by: Vec<_> = awaited.iter().map(|holder| holder.description.as_str()).collect();
            tracing::warn!(
                step,
                %table,
                ?held_by,
                "a migration waits for other transactions to release a table, and continues when they end"
            );
        }
        sleep(POLL_INTERVAL).await;
        let current = holders(client, &table, lock).await;
        awaited.retain(|holder| current.iter().any(|other| other.transaction == holder.transaction));
        if awaited.is_empty() {
            return;
        }
    }
}

/// Returns no holders after an error, because a hosted service may refuse these views. If the connection has failed,
/// the next try at the step reports that.
async fn holders(client: &Client, table: &str, lock: &TableLock) -> Vec<Holder> {
    let rows = client
        .query_typed(HOLDERS, &[(&table, Type::TEXT), (&lock.compatible_modes, Type::TEXT_ARRAY)])
        .await
        .unwrap_or_default();
    rows.iter()
        .filter_map(|row| {
            Some(Holder { transaction: row.try_get(0).ok()?, description: row.try_get(1).ok()? })
        })
        .collect()
}
