//! Makes a PostgreSQL database refuse the functions and views that Einmal uses only to warn, measure or report, as a
//! hosted service may. Imitations in the schema `hosted` precede the catalog in the database's search path.

/// The name, the parameters and the result type of each function.
const FUNCTIONS: [(&str, &str, &str); 8] = [
    ("pg_current_wal_lsn", "", "pg_lsn"),
    ("pg_walfile_name", "pg_lsn", "text"),
    ("pg_relation_size", "regclass", "bigint"),
    ("pg_total_relation_size", "regclass", "bigint"),
    ("pg_stat_get_tuples_inserted", "oid", "bigint"),
    ("pg_stat_get_dead_tuples", "oid", "bigint"),
    ("to_regprocedure", "text", "regprocedure"),
    ("current_schemas", "boolean", "name[]"),
];
const CONTROL_FILE: &str = "pg_control_system";
const VIEWS: [&str; 3] = ["pg_stat_activity", "pg_stat_replication", "pg_stat_ssl"];

/// Makes a call never respond, in place of an SQLSTATE.
pub const HANG: &str = "hang";
/// Selects how many calls were refused since the last [`refuse`].
pub const REFUSALS: &str = "SELECT last_value::text FROM hosted.refusals";

/// Returns the names of the functions and views.
pub fn optional_calls() -> impl Iterator<Item = &'static str> {
    FUNCTIONS.into_iter().map(|(name, ..)| name).chain([CONTROL_FILE]).chain(VIEWS)
}

/// Returns the SQL that prepares `database`. It affects the sessions that begin afterwards.
#[must_use]
pub fn install(database: &str) -> String {
    let functions = FUNCTIONS.map(|(name, parameter, result)| {
        let argument = if parameter.is_empty() { "" } else { "$1" };
        format!(
            "CREATE FUNCTION hosted.{name}({parameter}) RETURNS {result} LANGUAGE plpgsql AS $$
             BEGIN PERFORM hosted.allow('{name}'); RETURN pg_catalog.{name}({argument}); END $$;"
        )
    });
    let views = VIEWS.map(|name| {
        format!("CREATE VIEW hosted.{name} AS SELECT * FROM pg_catalog.{name} WHERE hosted.allow('{name}');")
    });
    // `allow` is immutable, so that it runs when a statement is planned, even if no row of a view is read.
    format!(
        "CREATE SCHEMA hosted; CREATE TABLE hosted.refused (name text, state text);
         CREATE SEQUENCE hosted.refusals MINVALUE 0;
         CREATE FUNCTION hosted.allow(wanted text) RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS $$
         DECLARE refusal text := (SELECT state FROM hosted.refused WHERE name = wanted);
         BEGIN
             IF refusal IS NULL THEN RETURN true; END IF;
             PERFORM nextval('hosted.refusals');
             IF refusal = '{HANG}' THEN PERFORM pg_sleep(600); END IF;
             RAISE '% is not supported', wanted USING ERRCODE = refusal;
         END $$;
         CREATE FUNCTION hosted.{CONTROL_FILE}() RETURNS TABLE (system_identifier bigint) LANGUAGE sql AS $$
             SELECT system_identifier FROM pg_catalog.{CONTROL_FILE}() WHERE hosted.allow('{CONTROL_FILE}') $$;
         {} {}
         ALTER DATABASE {database} SET search_path = public, hosted, pg_catalog",
        functions.concat(),
        views.concat()
    )
}

/// Returns the SQL that makes exactly `calls` fail with the SQLSTATE `state`, or [`HANG`].
pub fn refuse<'a>(calls: impl IntoIterator<Item = &'a str>, state: &str) -> String {
    let calls = Vec::from_iter(calls).join(",");
    format!(
        "DELETE FROM hosted.refused; SELECT setval('hosted.refusals', 0);
         INSERT INTO hosted.refused SELECT unnest('{{{calls}}}'::text[]), '{state}'"
    )
}
