//! Finds changes to the store's objects that its schema version does not show. It reads only the catalog.

use einmal::check::Finding;
use tokio_postgres::types::Type;

use crate::config::PostgresConfig;
use crate::error::CallError;
use crate::pool::{Connections, Param};
use crate::{migrations, queue_migrations, row_security};

/// Lists, among the objects `$2` of the schema `$1`, those that are missing, those whose rows are all hidden, those
/// whose rows are filtered, and those that a publication makes read-only. It returns no row if the table `$3` does not
/// exist, because the migration is then pending. The owner of `meta` sets its replica identity when it migrates, and
/// `queue_meta` is never updated.
const FAULTS: &str = "SELECT
    string_agg(o.name, ', ') FILTER (WHERE c.oid IS NULL
        AND NOT EXISTS (SELECT FROM pg_proc WHERE pronamespace = n.oid AND proname = o.name)),
    string_agg(o.name, ', ') FILTER (WHERE row_security_active(c.oid) AND c.oid NOT IN (SELECT polrelid FROM pg_policy)),
    string_agg(o.name, ', ') FILTER (WHERE row_security_active(c.oid) AND c.oid IN (SELECT polrelid FROM pg_policy)),
    string_agg(o.name, ', ') FILTER (WHERE o.name <> '@+queue_meta' AND c.relkind = 'r'
        AND NOT (o.name = '@+meta' AND pg_has_role(c.relowner, 'USAGE'))
        AND (c.relreplident = 'n'
            OR c.relreplident = 'd' AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary))
        AND EXISTS (SELECT FROM pg_publication_tables t JOIN pg_publication p USING (pubname)
            WHERE t.schemaname = $1 AND t.tablename = o.name AND p.pubupdate))
FROM pg_namespace n CROSS JOIN unnest($2) o (name) LEFT JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = o.name
WHERE n.nspname = $1 AND EXISTS (SELECT FROM pg_class WHERE relnamespace = n.oid AND relname = $3)
GROUP BY n.oid";

pub(super) async fn findings(
    connections: &Connections,
    config: &PostgresConfig,
) -> Result<Vec<Finding>, CallError> {
    let names = &config.names;
    let mut findings = Vec::new();
    for (meta, steps) in [("@+meta", migrations(config)), ("@+queue_meta", queue_migrations(config))] {
        let sql: String = steps.into_iter().map(|step| step.sql).collect();
        let created = created_objects(&sql, &names.schema);
        let meta = names.render(meta);
        let params: [Param<'_>; 3] =
            [(&names.schema, Type::TEXT), (&created, Type::TEXT_ARRAY), (&meta, Type::TEXT)];
        for row in connections.query(&names.render(FAULTS), &params).await? {
            let [missing, hidden, filtered, published] =
                [0_usize, 1, 2, 3].map(|column| row.try_get::<_, &str>(column).ok());
            findings.extend(missing.map(|list| {
                Finding::failed(
                    "schema",
                    format!("the schema lacks {list}"),
                    "restore the whole schema from a backup",
                )
            }));
            findings.extend(hidden.map(row_security::hidden_tables));
            findings.extend(filtered.map(|list| {
                let found = format!("row-level security policies apply to {list}");
                Finding::unchecked(
                    "permissions",
                    found,
                    "make sure that they let this role read and write every row",
                )
            }));
            findings.extend(published.map(|list| {
                let found = format!(
                    "a publication includes {list}, which can't be updated without a replica identity"
                );
                Finding::failed("schema", found, "have the owner run ALTER TABLE … REPLICA IDENTITY FULL")
            }));
        }
    }
    Ok(findings)
}

pub(super) fn created_objects(sql: &str, schema: &str) -> Vec<String> {
    let name = |text: &str| text.chars().take_while(|c| c.is_ascii_alphanumeric() || *c == '_').collect();
    let starts = ["TABLE", "UNLOGGED TABLE", "SEQUENCE", "FUNCTION"]
        .map(|kind| format!("CREATE {kind} \"{schema}\"."));
    starts.iter().flat_map(|start| sql.split(start.as_str()).skip(1).map(name)).collect()
}
