//! The SQL and the error codes of each database.
//!
//! An error or the step's function can end the transaction, and later statements then succeed outside of it. A savepoint
//! detects that, because it ends with the transaction. On PostgreSQL, where savepoints are costly, a setting does.

use std::time::Duration;

use einmal::StepRow;

pub(super) const PROBE: &str = "SELECT id FROM einmal_step_results WHERE 1 = 0";
pub(super) const SAVEPOINT: &str = "SAVEPOINT einmal_step";
pub(super) const RELEASE: &str = "RELEASE SAVEPOINT einmal_step";
/// MySQL has no settings that end with the transaction.
pub(super) const RESTORE_MYSQL: &str = "SET autocommit = @einmal_autocommit, \
    innodb_lock_wait_timeout = @einmal_lock_timeout, wait_timeout = @einmal_idle_timeout";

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

    /// Returns the statements that insert or lock `row`. The last row of their results has its value.
    ///
    /// They have no parameters, so that they take one round trip. The user's own timeouts apply if they are shorter.
    pub(super) fn lock(self, row: &StepRow) -> String {
        let id: String = row.id.chars().filter(char::is_ascii_hexdigit).collect();
        let digits = row.value.iter().flat_map(|byte| [byte >> 4, byte & 15]);
        let hex: String = digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect();
        let insert = format!(
            "INSERT INTO einmal_step_results (id, keep_until, value) VALUES ('{id}', {}",
            row.keep_until
        );
        let select = format!("SELECT value FROM einmal_step_results WHERE id = '{id}'");
        let (lock, idle) = (seconds(row.lock_timeout), seconds(row.idle_timeout));
        match self {
            Self::Sqlite => format!("{insert}, x'{hex}') ON CONFLICT (id) DO NOTHING; {SAVEPOINT}; {select}"),
            // Without autocommit, the statements that follow an ignored deadlock can still be rolled back.
            Self::MySql => format!(
                "SET @einmal_autocommit = @@autocommit, @einmal_lock_timeout = @@innodb_lock_wait_timeout, \
                     @einmal_idle_timeout = @@wait_timeout; \
                 SET autocommit = 0, \
                     innodb_lock_wait_timeout = CAST(LEAST(@@innodb_lock_wait_timeout, {lock}) AS UNSIGNED), \
                     wait_timeout = CAST(LEAST(@@wait_timeout, {idle}) AS UNSIGNED); \
                 {insert}, x'{hex}') ON DUPLICATE KEY UPDATE id = id; {SAVEPOINT}; {select} FOR UPDATE"
            ),
            // sqlx reads only the hex format, which `bytea_output` can change.
            Self::Postgres => format!(
                "SET LOCAL einmal.step = 'open'; \
                 SELECT set_config(name, limited, true) \
                 FROM (VALUES ('lock_timeout', '{lock}s'), ('idle_in_transaction_session_timeout', '{idle}s')) \
                     AS timeouts (name, limited) \
                 WHERE current_setting(name)::interval NOT BETWEEN '1ms' AND limited::interval; \
                 {insert}, decode('{hex}', 'hex')) ON CONFLICT (id) DO UPDATE SET id = excluded.id \
                 RETURNING chr(92) || 'x' || encode(value, 'hex')"
            ),
        }
    }

    /// The value is a parameter, because sqlx and servers log the text of statements.
    pub(super) const fn update(self) -> &'static str {
        match self {
            Self::Postgres => {
                "UPDATE einmal_step_results SET value = $1, keep_until = $2 \
                 WHERE id = $3 AND current_setting('einmal.step', true) = 'open' RETURNING id"
            }
            _ => "UPDATE einmal_step_results SET value = ?, keep_until = ? WHERE id = ?",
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

    /// Returns whether a server's error with this `code` and `text` says nothing about the message.
    pub(super) fn is_transient(self, code: &str, text: &str) -> bool {
        match self {
            // BUSY, LOCKED, NOMEM, READONLY, IOERR, FULL, CANTOPEN and PROTOCOL, with their extended codes.
            Self::Sqlite => code.parse::<u32>().is_ok_and(|code| matches!(code & 255, 5..=8 | 10 | 13..=15)),
            // Most errors share one SQLSTATE, and only the text has their number.
            Self::MySql => matches!(
                text.split([' ', ':']).next().and_then(|number| number.parse::<u16>().ok()),
                Some(
                    1020 | 1205 | 1213 | 1412 | 3101 | 3572 // Conflicts and lock timeouts.
                    | 1021 | 1040 | 1041 | 1114 | 1203 // Exhausted resources.
                    | 1047 | 1053 | 1152 | 1158
                        ..=1161 | 1317 | 1927 | 2006 | 2013 | 4031 // Shutdowns and disconnects.
                    | 1290 | 1792 | 1836 // A read-only server, as after a failover.
                )
            ),
            // The same four groups.
            Self::Postgres => ["40001", "40P01", "55P03", "53100", "53300", "080", "25P03", "57P", "25006"]
                .iter()
                .any(|prefix| code.starts_with(prefix)),
        }
    }

    pub(super) fn is_missing_table(self, code: &str, text: &str) -> bool {
        match self {
            Self::Sqlite => text.contains("no such table"),
            Self::MySql => code == "42S02",
            Self::Postgres => code == "42P01",
        }
    }
}

/// Rounds up to whole seconds, within the range that every server accepts.
fn seconds(timeout: Duration) -> u128 {
    timeout.as_millis().div_ceil(1000).clamp(1, 2_000_000)
}
