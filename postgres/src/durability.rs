//! The `synchronous_commit` level of Einmal's writes: `on`, unless the user has chosen the stronger `remote_apply`.

/// An SQL expression for that level.
pub const COMMIT_LEVEL: &str =
    "CASE current_setting('synchronous_commit') WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END";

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
