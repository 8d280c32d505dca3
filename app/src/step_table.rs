//! The table that [transactional steps](einmal::Steps::transaction) need in a database of sqlx.
//!
//! Call [`create`] when your program starts, or copy [`SQLITE`], [`MYSQL`] or [`POSTGRES`] into a migration. Steps need
//! the privileges `SELECT`, `INSERT`, `UPDATE` and `DELETE` on the table.

mod dialect;
mod errors;
mod pool;
pub(crate) mod redact;
mod silence;
mod stale;
mod turns;

use self::pool::StepPool;

/// The SQL that creates the table on SQLite.
pub const SQLITE: &str = "\
CREATE TABLE IF NOT EXISTS einmal_step_results (
    id TEXT NOT NULL PRIMARY KEY, value BLOB NOT NULL, keep_until INTEGER NOT NULL
);
CREATE INDEX IF NOT EXISTS einmal_step_results_keep_until ON einmal_step_results (keep_until);";

/// The SQL that creates the table on MySQL and MariaDB.
pub const MYSQL: &str = "\
CREATE TABLE IF NOT EXISTS einmal_step_results (
    id BINARY(32) PRIMARY KEY, value MEDIUMBLOB NOT NULL, keep_until BIGINT NOT NULL, INDEX (keep_until)
) ENGINE = InnoDB;";

/// The SQL that creates the table on PostgreSQL.
pub const POSTGRES: &str = "\
CREATE TABLE IF NOT EXISTS einmal_step_results (
    id text COLLATE \"C\" PRIMARY KEY, value bytea NOT NULL, keep_until bigint NOT NULL
);
CREATE INDEX IF NOT EXISTS einmal_step_results_keep_until ON einmal_step_results (keep_until);";

/// Creates the table `einmal_step_results` in the database of a `sqlx::Pool`, unless it exists. Several replicas can
/// call this concurrently.
///
/// # Errors
/// Returns a `sqlx::Error` if the database is unavailable or refuses to create the table.
pub async fn create<P: StepPool>(pool: &P) -> Result<(), P::Error> {
    pool.create_table().await
}
