//! The `synchronous_commit` level of Einmal's writes: `on`, unless the user has chosen the stronger `remote_apply`.

use crate::record::DEFERRED;

/// An SQL expression for that level.
pub const COMMIT_LEVEL: &str =
    "CASE current_setting('synchronous_commit') WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END";

/// Returns an SQL expression for a statement that reads outcomes. If the column `flags` marks one as [`DEFERRED`], the
/// statement ends only when everything that it has read is durable.
///
/// A commit waits for all earlier commits if it is synchronous and its transaction wrote WAL. Adding one to the key
/// count and subtracting it again writes WAL, without locking a record. The subquery runs at most once per statement.
pub(crate) fn flush_if_deferred(flags: &str) -> String {
    format!(
        "CASE WHEN {flags} & {DEFERRED} <> 0 THEN (SELECT concat(
            @@count('{{einmal}}', '{{1}}'), @@count('{{einmal}}', '{{-1}}'), set_config('synchronous_commit', {COMMIT_LEVEL}, true)
        )) END"
    )
}

/// Wraps a `SELECT` that calls a function of the schema, and adds one column at the end of its rows.
///
/// The schema's functions set the level to `on`, and cannot be changed, because they are part of schema version 1. So
/// the level is read before the call, which the lateral reference enforces, and is set again with each row that the
/// call returns.
pub(crate) fn preserve_commit_level(select: &str) -> String {
    format!(
        "SELECT called.*, set_config('synchronous_commit', wanted.level, true) FROM (SELECT {COMMIT_LEVEL} OFFSET 0) wanted (level),
        LATERAL (SELECT * FROM ({select}) result WHERE wanted.level IS NOT NULL OFFSET 0) called"
    )
}
