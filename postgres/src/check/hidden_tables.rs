//! Finds the user's tables that a twin in Einmal's schema hides.
//!
//! The default `search_path` begins with the role's name. If Einmal's schema has that name, an application's
//! `CREATE TABLE IF NOT EXISTS` creates an empty twin there at its second start, and its statements then use the twin.

use einmal::check::Finding;
use tokio_postgres::types::Type;

use super::objects::created_objects;
use crate::config::PostgresConfig;
use crate::error::CallError;
use crate::pool::Connections;
use crate::schema::all_sql;

/// The maximum number of tables that the warning names.
const MAX_NAMED: usize = 5;

/// Selects each table of the schema `$1`, and a table of that name later in the search path, if the role is named `$1`.
const TWINS: &str =
    "WITH path AS (SELECT * FROM unnest(current_schemas(false)) WITH ORDINALITY p (name, place)),
    tables AS (
        SELECT path.name AS schema, path.place, c.relname AS name FROM path
        JOIN pg_namespace n ON n.nspname = path.name
        JOIN pg_class c ON c.relnamespace = n.oid AND c.relkind IN ('r', 'p')
    )
    SELECT twin.name::text, format('%I.%I', hidden.schema, hidden.name)
    FROM tables twin JOIN tables hidden ON hidden.name = twin.name AND hidden.place > twin.place
    WHERE twin.schema = $1 AND current_user = $1 ORDER BY 2";

pub(crate) async fn finding(
    connections: &Connections,
    config: &PostgresConfig,
) -> Result<Option<Finding>, CallError> {
    let schema = &config.names.schema;
    let rows = connections.query(TWINS, &[(schema, Type::TEXT)]).await?;
    let own_objects = created_objects(&all_sql(config), schema);
    let hidden: Vec<String> = rows
        .iter()
        .filter(|row| row.try_get(0).is_ok_and(|twin| !own_objects.contains(&twin)))
        .filter_map(|row| row.try_get(1).ok())
        .collect();
    if hidden.is_empty() {
        return Ok(None);
    }
    let mut list = hidden.iter().take(MAX_NAMED).map(String::as_str).collect::<Vec<_>>().join(", ");
    if hidden.len() > MAX_NAMED {
        list += &format!(" and {} more", hidden.len() - MAX_NAMED);
    }
    Ok(Some(Finding::warning(
        "schema",
        format!(
            "the role has the name of Einmal's schema {schema}, so your statements use tables in that schema instead \
             of {list}"
        ),
        format!(
            "merge their rows into your own tables, and remove the schema from the role's search path, as in `ALTER \
             ROLE \"{schema}\" SET search_path = public`"
        ),
    )))
}
