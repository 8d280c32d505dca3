//! The checks that the server is recent enough, and that the schema has the right version and all migrations.

use std::cmp::Ordering;

use einmal::StoreErrorKind;
use einmal::check::Finding;

use super::{MIGRATE, MIGRATIONS, additive};
use crate::config::{Names, PostgresConfig};
use crate::error::{CallError, Cause};
use crate::pool::Connections;
use crate::row_security;

const OLDEST_SERVER: i32 = 14;

/// Runs the checks for a store that is connecting, and fails at the first that does.
pub(crate) async fn require(connections: &Connections, config: &PostgresConfig) -> Result<(), CallError> {
    let refuse_failure = |finding: Finding| {
        if finding.is_failure() {
            return Err(CallError::new(StoreErrorKind::Misuse, Cause::Refused, finding.to_string()));
        }
        Ok(())
    };
    refuse_failure(server_version(connections).await?)?;
    row_security::finding(connections, &config.names).await?.map_or(Ok(()), refuse_failure)?;
    refuse_failure(schema_version(connections, &config.names).await?)?;
    missing_migrations(connections, &config.names).await?.map_or(Ok(()), refuse_failure)?;
    scope_counts(connections, config).await?.map_or(Ok(()), refuse_failure)?;
    Ok(())
}

pub(crate) async fn server_version(connections: &Connections) -> Result<Finding, CallError> {
    let version: i32 =
        connections.value("SELECT current_setting('server_version_num')::integer / 10000").await?;
    let found = format!("PostgreSQL has version {version}");
    Ok(if version < OLDEST_SERVER {
        Finding::failed("version", found, format!("upgrade it to version {OLDEST_SERVER} or later"))
    } else {
        Finding::passed("version", found)
    })
}

pub(crate) async fn has_table(
    connections: &Connections,
    names: &Names,
    table: &str,
) -> Result<bool, CallError> {
    connections.value(&names.render(&format!("SELECT to_regclass('@@{table}') IS NOT NULL"))).await
}

pub(crate) async fn schema_version(connections: &Connections, names: &Names) -> Result<Finding, CallError> {
    let subject = format!("the schema {:?}", names.schema);
    if !has_table(connections, names, "meta").await? {
        // The `einmal` command recognizes this error by its text.
        return Ok(Finding::failed("schema", format!("{subject} has no tables of Einmal"), MIGRATE));
    }
    let Some(version): Option<i32> = connections.value(&names.render("SELECT version FROM @@meta")).await?
    else {
        return Ok(row_security::missing_version(names, "meta"));
    };
    let supported = i32::try_from(MIGRATIONS.len()).unwrap_or(i32::MAX);
    let found = format!("{subject} has version {version}");
    Ok(match version.cmp(&supported) {
        Ordering::Less => {
            Finding::failed("schema", format!("{found}, but this release needs {supported}"), MIGRATE)
        }
        Ordering::Equal => Finding::passed("schema", found),
        Ordering::Greater => Finding::failed(
            "schema",
            format!("{found}, but this release only supports {supported}"),
            "upgrade this program",
        ),
    })
}

/// Reports the migrations that the schema's version does not show. It reads only the catalog, so it needs no privilege
/// on the tables, and works on a standby.
pub(crate) async fn missing_migrations(
    connections: &Connections,
    names: &Names,
) -> Result<Option<Finding>, CallError> {
    let missing = if has_table(connections, names, "queue_meta").await? {
        let steps = additive::pending(connections, names).await?;
        if steps.is_empty() {
            return Ok(None);
        }
        format!("additive migrations ({})", steps.join(", "))
    } else {
        "the queue's migrations".to_owned()
    };
    Ok(Some(Finding::failed("schema", format!("the schema {:?} lacks {missing}", names.schema), MIGRATE)))
}

/// Reports a limit per scope that the schema can't enforce yet.
pub(crate) async fn scope_counts(
    connections: &Connections,
    config: &PostgresConfig,
) -> Result<Option<Finding>, CallError> {
    let names = &config.names;
    if !config.limits.counts_scopes()
        || connections.value(&names.render("SELECT by_scope FROM @@meta")).await?
    {
        return Ok(None);
    }
    Ok(Some(Finding::failed(
        "schema",
        format!(
            "max_keys_per_scope is below max_keys, and the schema {:?} does not count by scope yet",
            names.schema
        ),
        names.render(
            "call `einmal_postgres::migrate` with this configuration, or run `SELECT @@recount(true)`",
        ),
    )))
}
