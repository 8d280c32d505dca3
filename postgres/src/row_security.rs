//! Recognizes that row-level security hides the store's own rows. The tables then look empty, which the other checks
//! would report as lost data, or as a schema without a version.

use einmal::check::Finding;
use tokio_postgres::types::Type;

use crate::config::Names;
use crate::error::CallError;
use crate::monitor::durable_objects;
use crate::pool::{Connections, Param};

const EXEMPT: &str = "disable it on these tables, or give the role BYPASSRLS";

/// Lists those of the tables `$2` in the schema `$1` of which the role sees no row, because they have no policy.
const HIDDEN: &str = "SELECT string_agg(c.relname, ', ' ORDER BY c.relname)
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE n.nspname = $1 AND c.relname = ANY ($2::name[]) AND c.relrowsecurity AND row_security_active(c.oid)
        AND c.oid NOT IN (SELECT polrelid FROM pg_policy)";

pub(crate) async fn finding(connections: &Connections, names: &Names) -> Result<Option<Finding>, CallError> {
    let tables = durable_objects(names);
    let params: [Param<'_>; 2] = [(&names.schema, Type::TEXT), (&tables, Type::TEXT_ARRAY)];
    let rows = connections.query(HIDDEN, &params).await?;
    Ok(rows.first().and_then(|row| row.try_get(0).ok()).map(hidden_tables))
}

pub(crate) fn hidden_tables(list: &str) -> Finding {
    Finding::failed("permissions", format!("row-level security hides all rows of {list}"), EXEMPT)
}

/// Returns the finding for a table of versions in which the role sees no row.
pub(crate) fn missing_version(names: &Names, table: &str) -> Finding {
    let found = format!(
        "the table {}{table} of the schema {:?} shows no row, so row-level security hides it, or it was emptied",
        names.prefix, names.schema
    );
    Finding::failed(
        "permissions",
        found,
        "disable row-level security on Einmal's tables, or restore the schema",
    )
}
