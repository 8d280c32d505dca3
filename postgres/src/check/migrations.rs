//! Reports the state of the schema, and whether this role may apply the migrations that are pending.

use einmal::check::Finding;

use crate::config::{Names, PostgresConfig};
use crate::error::CallError;
use crate::pool::Connections;
use crate::row_security;
use crate::schema::{QUEUE_VERSION, probe};

const WHEN_MIGRATING: &str = "a worker does that at startup, unless it connects without migrating";

pub(super) async fn findings(
    connections: &Connections,
    config: &PostgresConfig,
) -> Result<Vec<Finding>, CallError> {
    let names = &config.names;
    let grant = missing_create_grant(connections, names).await?;
    let version = probe::schema_version(connections, names).await?;
    if !probe::has_table(connections, names, "meta").await? {
        let found = version.found;
        return Ok(vec![match grant {
            None => Finding::passed(
                "schema",
                format!("{found} yet, and this role may create them: {WHEN_MIGRATING}"),
            ),
            Some(grant) => Finding::failed(
                "schema",
                format!("{found}, and this role may not create them"),
                format!(
                    "have an administrator run `{grant}`, or the SQL of `migrations`, `queue_migrations` and \
                     `additive_migrations`"
                ),
            ),
        }]);
    }
    if version.is_failure() {
        return Ok(vec![version]);
    }
    let mut findings = vec![version];
    // A worker that migrates turns the counting on by itself.
    let scopes = probe::scope_counts(connections, config).await?;
    findings.extend(
        scopes.map(|scopes| Finding::warning("schema", scopes.found, scopes.fix.unwrap_or_default())),
    );
    findings.extend(queue_version(connections, names).await?);
    if let Some(missing) = probe::missing_migrations(connections, names).await? {
        let is_owner = names
            .render("SELECT pg_has_role(relowner, 'USAGE') FROM pg_class WHERE oid = '@@meta'::regclass");
        findings.push(if grant.is_none() && connections.value(&is_owner).await? {
            Finding::passed(
                "schema",
                format!("{}, and this role may add them: {WHEN_MIGRATING}", missing.found),
            )
        } else {
            missing
        });
    }
    Ok(findings)
}

/// Returns the statement that would let this role create the tables, or `None` if it already may.
async fn missing_create_grant(connections: &Connections, names: &Names) -> Result<Option<String>, CallError> {
    let sql = format!(
        "SELECT CASE
            WHEN n.oid IS NULL AND NOT has_database_privilege(current_database(), 'CREATE')
                THEN format('CREATE SCHEMA %I AUTHORIZATION %I', s.name, current_user)
            WHEN NOT has_schema_privilege(n.oid, 'CREATE') THEN format('GRANT CREATE ON SCHEMA %I TO %I', s.name, current_user)
        END FROM (VALUES ('{}')) s (name) LEFT JOIN pg_namespace n ON n.nspname = s.name",
        names.schema
    );
    connections.value(&sql).await
}

async fn queue_version(connections: &Connections, names: &Names) -> Result<Option<Finding>, CallError> {
    // Other checks report a table that is missing, or that this role can't read.
    let is_readable =
        names.render("SELECT has_table_privilege(to_regclass('@@queue_meta'), 'SELECT') IS TRUE");
    if !connections.value::<bool>(&is_readable).await? {
        return Ok(None);
    }
    let Some(version): Option<i32> =
        connections.value(&names.render("SELECT version FROM @@queue_meta")).await?
    else {
        return Ok(Some(row_security::missing_version(names, "queue_meta")));
    };
    let found = format!("the queue's tables have version {version}, but this release needs {QUEUE_VERSION}");
    let fix =
        if version > QUEUE_VERSION { "upgrade this program" } else { "run the SQL of `queue_migrations`" };
    Ok((version != QUEUE_VERSION).then(|| Finding::failed("schema", found, fix)))
}
