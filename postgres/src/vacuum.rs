//! Reports what keeps vacuum from reclaiming the store's deleted rows.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::__private::IssueKind;
use einmal::check::Finding;
use einmal::worker::HealthCell;
use tokio::time::Instant;
use tokio_postgres::types::Type;

use crate::config::Names;
use crate::error::CallError;
use crate::pool::Connections;

const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How long one obstacle must last before it is reported, so that an ordinary backup raises no alert.
const REPORT_AFTER: Duration = Duration::from_secs(3600);

/// The tables of the schema `$1` in which rows are deleted or updated for every message.
const TABLES: &str = "SELECT c.oid, c.relname,
        NOT current_setting('autovacuum')::boolean OR NOT current_setting('track_counts')::boolean OR EXISTS (
            SELECT FROM pg_options_to_table(c.reloptions)
            WHERE CASE option_name WHEN 'autovacuum_enabled' THEN NOT option_value::boolean END
        ) AS is_off
    FROM unnest('{records,counts,queue_ready,queue_delayed,queue_aside,queue_waits,queue_notes,queue_counts}'::text[]) t (name)
    JOIN pg_class c ON c.relname = '@+' || t.name JOIN pg_namespace n ON n.oid = c.relnamespace AND n.nspname = $1";

/// Selects a table with far more dead rows than trigger an autovacuum, their number, and the obstacle. Every role can
/// see these columns of other roles' sessions. The transaction ID tells one session's transactions apart.
///
/// Every snapshot is as old as the oldest open transaction, so `rank` prefers that transaction itself.
const OBSTACLE: &str = "SELECT t.relname::text, pg_stat_get_dead_tuples(t.oid), CASE WHEN t.is_off THEN 'autovacuum is off' ELSE (
        SELECT format('%s holds vacuum back at transaction %s', h.name, h.id) FROM (
            SELECT 'the session with pid ' || pid, backend_xid, 0 FROM pg_stat_activity
            UNION ALL SELECT 'a prepared transaction', transaction, 0 FROM pg_prepared_xacts
            UNION ALL SELECT 'the replication slot ' || slot_name, xmin, 1 FROM pg_replication_slots
            UNION ALL SELECT CASE WHEN datname IS NULL THEN 'the standby' ELSE 'the session' END || ' with pid ' || pid, backend_xmin, 2
            FROM pg_stat_activity WHERE (datname IS NULL OR datname = current_database())
                AND pid <> pg_backend_pid() AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
        ) h (name, id, rank) WHERE h.id IS NOT NULL ORDER BY age(h.id) DESC, h.rank, h.name LIMIT 1
    ) END
    FROM (@TABLES) t WHERE pg_stat_get_dead_tuples(t.oid) > 100000 + pg_stat_get_live_tuples(t.oid) / 10
    ORDER BY t.is_off DESC, 2 DESC LIMIT 1";

/// Warns of the tables that are never vacuumed automatically.
pub(crate) async fn finding(connections: &Connections, names: &Names) -> Result<Option<Finding>, CallError> {
    let sql =
        format!("SELECT string_agg(t.relname, ', ' ORDER BY t.relname) FROM ({TABLES}) t WHERE t.is_off");
    let rows = connections.query(&names.render(&sql), &[(&names.schema, Type::TEXT)]).await?;
    let tables = rows.first().and_then(|row| row.try_get::<_, &str>(0).ok());
    Ok(tables.map(|tables| {
        Finding::warning(
            "storage",
            format!("autovacuum is off for {tables}, so the space of deleted rows is never reused"),
            "turn on the server's `autovacuum` and `track_counts`, and the tables' `autovacuum_enabled`",
        )
    }))
}

#[derive(Debug, Default)]
pub(crate) struct VacuumMonitor(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    checked_at: Option<Instant>,
    /// The current obstacle, and when it was first seen.
    obstacle: Option<(String, Instant)>,
}

impl VacuumMonitor {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) async fn check(
        &self,
        connections: &Connections,
        names: &Names,
        health: &HealthCell,
    ) -> Result<(), CallError> {
        let now = Instant::now();
        if now < *self.state().checked_at.get_or_insert(now) + CHECK_INTERVAL {
            return Ok(());
        }
        self.state().checked_at = Some(now);
        let rows = connections
            .query(&names.render(&OBSTACLE.replace("@TABLES", TABLES)), &[(&names.schema, Type::TEXT)])
            .await?;
        let previous = self.state().obstacle.take();
        let problem = rows.first().and_then(|row| {
            let table: &str = row.try_get(0).ok()?;
            let dead: i64 = row.try_get(1).ok()?;
            let obstacle: &str = row.try_get(2).ok()?;
            let since = previous.filter(|(seen, _)| seen == obstacle).map_or(now, |(_, since)| since);
            self.state().obstacle = Some((obstacle.to_owned(), since));
            (now >= since + REPORT_AFTER).then(|| {
                format!(
                    "PostgreSQL has not reclaimed dead rows for over an hour, and {table} has {dead} of them, because \
                     {obstacle}: the store grows and slows down until you resolve that"
                )
            })
        });
        health.issue(IssueKind::PostgresVacuum).set_degraded(problem);
        Ok(())
    }
}
