//! Reports the state of the schema, and whether this role may apply the migrations that are pending.

use einmal::check::Finding;

use crate::config::{Names, PostgresConfig};
use crate::error::CallError;
use crate::pool::Connections;
use crate::schema::{QUEUE_VERSION, additive, probe};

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
    findings.extend(queue(connections, names, grant.is_none()).await?);
    findings.extend(additive_steps(connections, names, grant.is_none()).await?);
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

async fn queue(
    connections: &Connections,
    names: &Names,
    may_create: bool,
) -> Result<Option<Finding>, CallError> {
    if !probe::has_table(connections, names, "queue_meta").await? {
        let found = "the tables for the outbox, jobs, steps and stored dead letters are missing";
        return Ok(Some(pending(found, may_create, "queue_migrations")));
    }
    // The check of privileges reports a table that this role can't read.
    if !connections
        .value::<bool>(&names.render("SELECT has_table_privilege('@@queue_meta', 'SELECT')"))
        .await?
    {
        return Ok(None);
    }
    let version: i32 = connections.value(&names.render("SELECT version FROM @@queue_meta")).await?;
    let found = format!("the queue's tables have version {version}, but this release needs {QUEUE_VERSION}");
    let fix =
        if version > QUEUE_VERSION { "upgrade this program" } else { "run the SQL of `queue_migrations`" };
    Ok((version != QUEUE_VERSION).then(|| Finding::failed("schema", found, fix)))
}

async fn additive_steps(
    connections: &Connections,
    names: &Names,
    may_create: bool,
) -> Result<Option<Finding>, CallError> {
    let steps = additive::pending(connections, names).await?;
    if steps.is_empty() {
        return Ok(None);
    }
    let is_owner =
        names.render("SELECT pg_has_role(relowner, 'USAGE') FROM pg_class WHERE oid = '@@meta'::regclass");
    let mut found = format!("optional schema steps are not applied ({})", steps.join(", "));
    if steps.contains(&"queue_in_order") {
        found.push_str(", which durable retries and ordered jobs need");
    }
    Ok(Some(pending(&found, may_create && connections.value(&is_owner).await?, "additive_migrations")))
}

/// Reports optional migrations, whose SQL the public `function` returns.
fn pending(found: &str, may_migrate: bool, function: &str) -> Finding {
    if may_migrate {
        Finding::passed("schema", format!("{found}, and this role may add them: {WHEN_MIGRATING}"))
    } else {
        Finding::warning("schema", found, format!("have the owner of the tables run the SQL of `{function}`"))
    }
}
