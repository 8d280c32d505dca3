//! The SQL of each database, and the reading of its results.
//!
//! An error or the step's function can end the transaction, and later statements then succeed outside of it. A savepoint
//! detects that, because it ends with the transaction. On PostgreSQL, where savepoints are costly, a setting does.
//!
//! The function can also switch to a tenant's schema, so the statement that follows it names the schema of the table.

use std::time::Duration;

use einmal::StepRow;
use einmal_postgres::__private::{
    CLIENT_CHECK_INTERVAL, COMMIT_LEVEL, NEEDS_CLIENT_CHECK, find_hanging_commit, has_older_statements,
};

pub(super) const PROBE: &str = "SELECT id FROM einmal_step_results WHERE 1 = 0";
pub(super) const SAVEPOINT: &str = "SAVEPOINT einmal_step";
pub(super) const RELEASE: &str = "RELEASE SAVEPOINT einmal_step";
/// Fails with this SQLSTATE if PostgreSQL has no open transaction.
pub(super) const CHAINED_ROLLBACK: (&str, &str) = ("ROLLBACK AND CHAIN", "25P01");
/// The first warnings are those of the failed statement, which may have rolled back by itself.
pub(super) const MYSQL_ROLLBACK: &str = "SHOW WARNINGS; ROLLBACK; SHOW WARNINGS";
/// The first row is the main database, and its last column is the absolute path.
pub(super) const SQLITE_FILES: &str = "PRAGMA database_list";
/// Selects the settings of each file, including the attached ones.
pub(super) const SQLITE_SETTINGS: &str = "SELECT name, synchronous, journal_mode, fullfsync \
    FROM pragma_database_list, pragma_synchronous(name), pragma_journal_mode(name), pragma_fullfsync WHERE file <> ''";

/// The rows that statements have returned, as text.
pub(super) type Rows = Vec<Vec<String>>;

/// Returns whether the result of [`MYSQL_ROLLBACK`] says that some writes remain.
pub(super) fn has_incomplete_rollback(warnings: &Rows) -> bool {
    warnings.iter().any(|warning| warning.get(1).is_some_and(|code| code == "1196"))
}

/// How to make a commit of SQLite durable, which must be done before `BEGIN`.
#[derive(Default)]
pub(super) struct SqliteSync {
    pub(super) raise: String,
    pub(super) restore: String,
    pub(super) durability_problem: Option<&'static str>,
}

impl SqliteSync {
    /// Takes the result of [`SQLITE_SETTINGS`].
    pub(super) fn new(files: &Rows) -> Self {
        let mut sync = Self::default();
        for file in files {
            let [name, level, journal, full_fsync] = file.as_slice() else { continue };
            // Without a write-ahead log, FULL does not sync the removal of the journal, which is the commit.
            let wanted = if journal == "wal" { "2" } else { "3" };
            if level.as_str() < wanted {
                sync.change(&format!("\"{}\".synchronous", name.replace('"', "\"\"")), level, wanted);
            }
            // There, a plain fsync leaves the data in the drive's cache.
            if cfg!(target_os = "macos") && full_fsync == "0" {
                sync.change("fullfsync", "0", "1");
            }
            if journal == "off" || journal == "memory" {
                sync.durability_problem = Some("SQLite has no journal on disk; set `journal_mode` to WAL");
            }
        }
        sync
    }

    fn change(&mut self, pragma: &str, from: &str, to: &str) {
        self.raise += &format!("PRAGMA {pragma} = {to};");
        self.restore += &format!("PRAGMA {pragma} = {from};");
    }
}

/// The result of [`Dialect::lock`].
pub(super) struct Locked {
    pub(super) value: Vec<u8>,
    /// The quoted schema of the table.
    pub(super) schema: String,
    pub(super) durability_problem: Option<&'static str>,
    pub(super) has_stale_statements: bool,
}

impl Locked {
    pub(super) fn new(mut rows: Rows) -> Self {
        let mut columns = rows.pop().unwrap_or_default().into_iter();
        let [value, schema, setting, is_stale] = std::array::from_fn(|_| columns.next().unwrap_or_default());
        let durability_problem = match setting.as_str() {
            "redo" => Some("MySQL does not sync its commits; set `innodb_flush_log_at_trx_commit = 1`"),
            "binlog" => {
                Some("MySQL rolls back what its binary log lacks after a power loss; set `sync_binlog = 1`")
            }
            "fsync" => Some("PostgreSQL runs with `fsync = off`; turn it on"),
            _ => None,
        };
        Self {
            value: hex::decode(value).unwrap_or_default(),
            schema,
            durability_problem,
            has_stale_statements: is_stale == "t",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    Sqlite,
    MySql,
    Postgres,
}

impl Dialect {
    /// Takes sqlx's name of a driver. Naming its type would need its feature, and SQLite's conflicts with rusqlite.
    pub(super) fn from_name(name: &str) -> Result<Self, String> {
        match name {
            "SQLite" => Ok(Self::Sqlite),
            "MySQL" => Ok(Self::MySql),
            "PostgreSQL" => Ok(Self::Postgres),
            _ => Err(format!(
                "steps don't support the driver {name:?}: use a `SqlitePool`, `MySqlPool` or `PgPool`"
            )),
        }
    }

    pub(super) fn create(self) -> String {
        match self {
            Self::Sqlite => super::SQLITE.to_owned(),
            Self::MySql => super::MYSQL.to_owned(),
            // `IF NOT EXISTS` fails if another session is creating the table.
            Self::Postgres => {
                format!(
                    "DO $$ BEGIN PERFORM pg_advisory_xact_lock(hashtext('einmal_step_results')); END $$; {}",
                    super::POSTGRES
                )
            }
        }
    }

    /// Returns the statements that insert or lock `row`. Their result is a [`Locked`]. Prepared statements that are
    /// older than `stale_age` count as stale.
    ///
    /// They have no parameters, so that they take one round trip. The user's own timeouts apply if they are shorter.
    pub(super) fn lock(self, row: &StepRow, stale_age: Option<Duration>) -> String {
        let (id, hex) = literals(row);
        let insert = format!(
            "INSERT INTO einmal_step_results (id, keep_until, value) VALUES ('{id}', {}",
            row.keep_until
        );
        let from = format!("FROM einmal_step_results WHERE id = '{id}'");
        let lock = seconds(row.lock_timeout);
        let idle = seconds(row.idle_timeout);
        match self {
            Self::Sqlite => {
                format!(
                    "{insert}, x'{hex}') ON CONFLICT (id) DO NOTHING; {SAVEPOINT}; SELECT hex(value) {from}"
                )
            }
            // Without autocommit, the statements that follow an ignored deadlock can still be rolled back.
            // The flush level 3 is MariaDB's, and needs no synced binary log.
            Self::MySql => format!(
                "SET @einmal_autocommit = @@autocommit, @einmal_lock_timeout = @@innodb_lock_wait_timeout, \
                     @einmal_idle_timeout = @@wait_timeout; \
                 SET autocommit = 0, \
                     innodb_lock_wait_timeout = CAST(LEAST(@@innodb_lock_wait_timeout, {lock}) AS UNSIGNED), \
                     wait_timeout = CAST(LEAST(@@wait_timeout, {idle}) AS UNSIGNED); \
                 {insert}, x'{hex}') ON DUPLICATE KEY UPDATE id = id; {SAVEPOINT}; \
                 SELECT HEX(value), CONCAT('`', REPLACE(DATABASE(), '`', '``'), '`'), CASE \
                     WHEN @@innodb_flush_log_at_trx_commit IN (0, 2) THEN 'redo' \
                     WHEN @@innodb_flush_log_at_trx_commit = 1 AND @@log_bin AND @@sync_binlog <> 1 THEN 'binlog' END \
                 {from} FOR UPDATE"
            ),
            Self::Postgres => format!(
                "SELECT set_config('einmal.step', 'open', true), \
                     set_config('einmal.search_path', current_setting('search_path'), true), \
                     CASE WHEN {NEEDS_CLIENT_CHECK} THEN \
                         set_config('client_connection_check_interval', '{CLIENT_CHECK_INTERVAL}', true) END; \
                 SELECT set_config(name, limited, true) \
                 FROM (VALUES ('lock_timeout', '{lock}s'), ('idle_in_transaction_session_timeout', '{idle}s')) \
                     AS timeouts (name, limited) \
                 WHERE current_setting(name)::interval NOT BETWEEN '1ms' AND limited::interval; \
                 {insert}, decode('{hex}', 'hex')) ON CONFLICT (id) DO UPDATE SET id = excluded.id \
                 RETURNING encode(value, 'hex'), \
                     (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = 'einmal_step_results'::regclass), \
                     CASE current_setting('fsync') WHEN 'off' THEN 'fsync' END, {}",
                stale_age.map_or_else(|| "false".to_owned(), |age| has_older_statements(age.as_micros()))
            ),
        }
    }

    /// Returns the statement that saves the result. The value is a parameter, because sqlx and servers log the text of
    /// statements.
    pub(super) fn update(self, schema: &str) -> String {
        match self {
            Self::Sqlite => {
                "UPDATE einmal_step_results SET value = ?, keep_until = ? WHERE id = ?".to_owned()
            }
            Self::MySql => {
                format!("UPDATE {schema}.einmal_step_results SET value = ?, keep_until = ? WHERE id = ?")
            }
            // The session gets its search path back, or its next step would miss the table. Deferred triggers still see
            // the function's.
            Self::Postgres => format!(
                "UPDATE {schema}.einmal_step_results SET value = $1, keep_until = $2 \
                 WHERE id = $3 AND current_setting('einmal.step', true) = 'open' \
                 RETURNING set_config('synchronous_commit', {COMMIT_LEVEL}, true), ( \
                     SELECT set_config('search_path', own, false) || set_config('search_path', changed, true) \
                     FROM (SELECT current_setting('einmal.search_path'), current_setting('search_path') OFFSET 0) \
                         AS paths (own, changed) \
                     WHERE own <> changed)"
            ),
        }
    }

    /// Returns a query that selects a row if a commit on the server has been running for a good part of `limit`.
    pub(super) fn find_hanging_commit(self, limit: Duration) -> String {
        match self {
            Self::MySql => format!(
                "SELECT 1 FROM information_schema.processlist WHERE info LIKE 'COMMIT%' AND time >= {}",
                limit.as_secs() / 2
            ),
            Self::Postgres | Self::Sqlite => find_hanging_commit(limit),
        }
    }

    pub(super) fn purge(self, before: i64, limit: u32) -> String {
        let old =
            format!("FROM einmal_step_results WHERE keep_until < {before} ORDER BY keep_until LIMIT {limit}");
        match self {
            Self::Sqlite => format!("DELETE FROM einmal_step_results WHERE id IN (SELECT id {old})"),
            Self::MySql => format!("DELETE {old}"),
            Self::Postgres => {
                format!(
                    "DELETE FROM einmal_step_results WHERE id = ANY (ARRAY (SELECT id {old} FOR UPDATE SKIP LOCKED))"
                )
            }
        }
    }
}

/// Returns the statements that undo the settings of [`Dialect::lock`], because MySQL has none that end with the
/// transaction. They also return to `schema`, or the connection's next step would miss the table.
pub(super) fn restore_mysql(schema: &str) -> String {
    format!(
        "SET autocommit = @einmal_autocommit, innodb_lock_wait_timeout = @einmal_lock_timeout, \
         wait_timeout = @einmal_idle_timeout; USE {schema}"
    )
}

/// Returns the statements that check the savepoint, commit, and restore the settings. The first error stops the rest.
pub(super) fn commit_mysql(schema: &str) -> String {
    format!("{RELEASE}; COMMIT; {}", restore_mysql(schema))
}

/// Returns [`Dialect::update`] without parameters, so that it can share a request with the commit. Returns `None` unless
/// the result is `null`, as for `()`, because any other result must stay out of the text of a statement.
pub(super) fn update_mysql_without_result(schema: &str, inserted: &[u8], row: &StepRow) -> Option<String> {
    // A row's value ends with its optional result, which is JSON with a length in front.
    let has_no_result = row.value.strip_suffix(b"\x01\x04null")? == inserted.strip_suffix(b"\0")?;
    has_no_result.then(|| {
        let (id, hex) = literals(row);
        let keep_until = row.keep_until;
        format!("UPDATE {schema}.einmal_step_results SET value = x'{hex}', keep_until = {keep_until} WHERE id = '{id}'")
    })
}

/// The statements that end a step on MySQL: the update of its row, and then those of [`commit_mysql`].
#[derive(Clone, Copy)]
pub(super) enum MysqlStage {
    Update,
    Release,
    Commit,
    Restore,
}

impl MysqlStage {
    /// Returns the stage that is `statements` later.
    pub(super) const fn after(self, statements: usize) -> Self {
        match self as usize + statements {
            0 => Self::Update,
            1 => Self::Release,
            2 => Self::Commit,
            _ => Self::Restore,
        }
    }
}

/// Returns the ID and the value of `row` as hexadecimal digits, which need no escaping.
fn literals(row: &StepRow) -> (String, String) {
    (row.id.chars().filter(char::is_ascii_hexdigit).collect(), hex::encode(&row.value))
}

/// Rounds up to whole seconds, within the range that every server accepts.
fn seconds(timeout: Duration) -> u128 {
    timeout.as_millis().div_ceil(1000).clamp(1, 2_000_000)
}
