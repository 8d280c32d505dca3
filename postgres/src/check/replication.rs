//! Compares `synchronous_standby_names` with the standbys that are connected.

use einmal::check::Finding;

use crate::error::CallError;
use crate::monitor::ServerState;
use crate::pool::Connections;

const CHECK: &str = "replication";

/// The sender of a logical subscriber, such as Debezium, is connected to a database. That of a standby is not.
const HAS_STANDBY: &str = "SELECT EXISTS (
    SELECT FROM pg_stat_replication r JOIN pg_stat_activity a USING (pid)
    WHERE a.datid IS NULL AND r.application_name NOT IN ('pg_basebackup', 'pg_receivewal')
)";

/// Selects whether enough standbys are synchronous, or NULL if that depends on states that this role may not see.
const HAS_ENOUGH: &str = r"SELECT CASE WHEN synchronous >= needed THEN true WHEN synchronous + hidden < needed THEN false END
FROM (
    SELECT count(*) FILTER (WHERE sync_state IN ('sync', 'quorum')), count(*) FILTER (WHERE sync_state IS NULL),
        coalesce(substring(lower(current_setting('synchronous_standby_names')), '^\s*(?:any|first)?\s*(\d+)\s*\(')::int8, 1)
    FROM pg_stat_replication
) s (synchronous, hidden, needed)";

pub(super) async fn finding(connections: &Connections, state: &ServerState) -> Result<Finding, CallError> {
    if let Some(service) = &state.storage_service {
        return Ok(Finding::passed(CHECK, format!("{service} replicates each commit in its storage layer")));
    }
    if connections.value("SELECT pg_is_in_recovery()").await? {
        return Ok(Finding::unchecked(CHECK, "skipped because this server is a standby", ""));
    }
    if state.standby_names.is_empty() {
        return Ok(match connections.value(HAS_STANDBY).await? {
            true => Finding::warning(
                CHECK,
                "commits do not wait for the server's standbys, so promoting one can lose the latest outcomes",
                "list the standbys that may be promoted in `synchronous_standby_names`",
            ),
            false => Finding::passed(CHECK, "no standby is connected, and commits wait for none"),
        });
    }
    let found = format!("`synchronous_standby_names` is '{}'", state.standby_names);
    Ok(match connections.value::<Option<bool>>(HAS_ENOUGH).await? {
        Some(true) => Finding::passed(CHECK, format!("{found}, and enough of them are connected")),
        Some(false) => state.missing_standby(),
        None => Finding::unchecked(
            CHECK,
            format!("{found}, but this role can't see whether the connected standbys are synchronous"),
            "read `pg_stat_replication` as a member of `pg_monitor`",
        ),
    })
}
