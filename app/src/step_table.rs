//! The table that [transactional steps](einmal::Steps::transaction) need in a database of sqlx.
//!
//! Call [`create`] when your program starts, or copy [`SQLITE`], [`MYSQL`] or [`POSTGRES`] into a migration. Steps need
//! the privileges `SELECT`, `INSERT`, `UPDATE` and `DELETE` on the table.
//!
//! # Failures
//!
//! If a step's function commits, or ignores an error that ends the transaction, the step fails, and the message is parked
//! if writes may remain. On SQLite, Einmal can't detect the remaining writes if the function ignores an `OR ROLLBACK`
//! error, writes again, and then fails.
//!
//! If a worker freezes, MySQL and PostgreSQL end its transaction after the handler's time limit, but SQLite stays locked.
//!
//! # Stored rows
//!
//! Later steps purge the rows that are a day older than the retention. `einmal erase` does not reach the rows.
//!
//! | situation | what happens |
//! |---|---|
//! | You redrive a message after its row was purged | A finished step is skipped, a failed step runs, and an interrupted step parks the message. This needs the steps in Einmal's own store. |
//! | You `forget` a message, or `force` a completed one | The step writes once more. |
//! | You run `einmal expire` | The rows remain, and still prevent a second write. |
//! | The store's clock was days ahead for over ten minutes | The table records up to which date it was purged, and that date is now in the future. Until then, an interrupted step parks its message, because its row may have been purged. To end that earlier, delete the row whose ID is all zeros. |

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
