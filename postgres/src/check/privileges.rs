//! Finds the privileges that the role lacks. It reads only the catalog, so it needs none of them.

use std::collections::BTreeSet;

use einmal::check::Finding;
use tokio_postgres::types::Type;

use crate::config::PostgresConfig;
use crate::error::CallError;
use crate::pool::{Connections, Param};
use crate::schema::all_sql;

/// Selects the `GRANT` statements that are missing for the schema `$1` and its objects `$2`.
const MISSING_GRANTS: &str = "WITH missing (kind, name, privilege) AS (
    SELECT 'SCHEMA', quote_ident(nspname), 'USAGE' FROM pg_namespace
    WHERE nspname = $1 AND NOT has_schema_privilege(oid, 'USAGE')
    UNION ALL
    SELECT CASE c.relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END, format('%I.%I', $1, c.relname), p
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace, unnest(CASE
        WHEN c.relkind = 'S' THEN ARRAY['SELECT', 'USAGE', 'UPDATE']
        WHEN c.relname = '@+meta' THEN ARRAY['SELECT', 'UPDATE']
        WHEN c.relname = '@+queue_meta' THEN ARRAY['SELECT']
        ELSE ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']
    END) p
    WHERE n.nspname = $1 AND c.relname = ANY ($2)
        AND NOT CASE c.relkind WHEN 'S' THEN has_sequence_privilege(c.oid, p) WHEN 'r' THEN has_table_privilege(c.oid, p) END
    UNION ALL
    SELECT 'FUNCTION', format('%I.%I', $1, f.proname), 'EXECUTE' FROM pg_proc f JOIN pg_namespace n ON n.oid = f.pronamespace
    WHERE n.nspname = $1 AND f.proname = ANY ($2) AND NOT has_function_privilege(f.oid, 'EXECUTE')
)
SELECT format('GRANT %s ON %s %s TO %I', o.list, o.kind, string_agg(o.name, ', ' ORDER BY o.name), current_user)
FROM (SELECT kind, name, string_agg(privilege, ', ' ORDER BY privilege) FROM missing GROUP BY kind, name) o (kind, name, list)
GROUP BY o.kind, o.list ORDER BY o.kind, o.list";

pub(super) async fn finding(
    connections: &Connections,
    config: &PostgresConfig,
) -> Result<Finding, CallError> {
    let objects = Vec::from_iter(object_names(config));
    let params: [Param<'_>; 2] = [(&config.names.schema, Type::TEXT), (&objects, Type::TEXT_ARRAY)];
    let rows = connections.query(&config.names.render(MISSING_GRANTS), &params).await?;
    let grants: Vec<&str> = rows.iter().filter_map(|row| row.try_get(0).ok()).collect();
    if grants.is_empty() {
        return Ok(Finding::passed(
            "permissions",
            "this role lacks no privilege on the store's existing tables",
        ));
    }
    let fix = format!("have an administrator run `{}`", grants.join("; "));
    Ok(Finding::failed("permissions", "this role lacks privileges that the store needs", fix))
}

/// Returns the tables, sequences and functions that migrations mention. A shared schema has other objects too.
fn object_names(config: &PostgresConfig) -> BTreeSet<String> {
    let name = |text: &str| text.chars().take_while(|c| c.is_ascii_alphanumeric() || *c == '_').collect();
    let sql = all_sql(config);
    let start = format!("\"{}\".", config.names.schema);
    // The functions that mark additive steps are never called.
    let marker = config.names.render("@+step_");
    sql.split(&start).skip(1).filter(|text| !text.starts_with(&marker)).map(name).collect()
}
