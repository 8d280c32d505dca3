//! The check before a deployment. It runs the store's startup checks without stopping at a failure, and predicts from
//! the catalog what a worker would only learn by writing.

pub(crate) mod hidden_tables;
mod migrations;
mod objects;
mod privileges;
mod replication;

use einmal::check::{Finding, with_skipped};

use crate::config::PostgresConfig;
use crate::error::{CallError, READ_ONLY_REMEDY};
use crate::monitor::ServerState;
use crate::pool::Connections;
use crate::schema::probe;
use crate::{access, begin, identity, pooler, vacuum};

const CHECKS: [&str; 9] = [
    "connection",
    "pooler",
    "version",
    "durability",
    "replication",
    "permissions",
    "schema",
    "connection_limit",
    "isolation",
];

/// Selects how many connections this role may have. Superusers ignore the limits of roles and databases.
const CONNECTION_LIMIT: &str = "SELECT CASE WHEN r.rolsuper THEN current_setting('max_connections')::integer ELSE least(
        current_setting('max_connections')::integer - current_setting('superuser_reserved_connections')::integer,
        nullif(r.rolconnlimit, -1), nullif(d.datconnlimit, -1)
    ) END FROM pg_roles r, pg_database d WHERE r.rolname = session_user AND d.datname = current_database()";

/// Checks whether a worker could run with `config`, and returns all findings. It changes nothing on the server.
///
/// It covers the connection, a pooler, the server's version, durability and replication, the default isolation level,
/// the role's privileges, and the schema. A missing schema passes if the role may create it.
///
/// ```no_run
/// # async fn example(config: einmal_postgres::PostgresConfig) {
/// for finding in einmal_postgres::check(&config).await {
///     println!("{:?}: {finding}", finding.severity);
/// }
/// # }
/// ```
pub async fn check(config: &PostgresConfig) -> Vec<Finding> {
    let mut report = Report::default();
    if let Err(failure) = Box::pin(run(config, &mut report)).await {
        let is_certificate_error = config.certificate_advice.for_error(&failure.error).is_some();
        report.0.push(match is_certificate_error || failure.is_tls_mismatch() {
            true => Finding::failed("connection", failure.error.to_string(), ""),
            false => Finding::from_store_error("connection", &failure.error),
        });
    }
    let mut findings = with_skipped(report.0, &CHECKS);
    findings.push(Finding::unchecked(
        "storage",
        "the server's disk and the workers' `max_keys` are not visible from here",
        "make sure that the disk is persistent and has space, and compare `einmal stats` with the limit",
    ));
    findings
}

#[derive(Default)]
struct Report(Vec<Finding>);

impl Report {
    /// Adds the result of one check. It fails if the connection did, because every further check would time out too.
    fn add(
        &mut self,
        check: &'static str,
        result: Result<impl IntoIterator<Item = Finding>, CallError>,
    ) -> Result<(), CallError> {
        match result {
            Ok(findings) => self.0.extend(findings),
            Err(failure) if !failure.is_refusal() => return Err(failure),
            Err(failure) => {
                self.0.push(Finding::unchecked(
                    check,
                    failure.error.to_string(),
                    "resolve this error, and check again",
                ));
            }
        }
        Ok(())
    }
}

async fn run(config: &PostgresConfig, report: &mut Report) -> Result<(), CallError> {
    let connections = &access::connect_to_any_host(config).await?;
    report.add("connection", connection(connections, config).await.map(Some))?;
    report.add("pooler", pooler::findings(connections, config).await)?;
    report.add("version", probe::server_version(connections).await.map(Some))?;
    report.add("durability", storage(connections, config).await)?;
    report.add("permissions", privileges::finding(connections, config).await.map(Some))?;
    report.add("schema", migrations::findings(connections, config).await)?;
    report.add("schema", objects::findings(connections, config).await)?;
    report.add("schema", hidden_tables::finding(connections, config).await)?;
    report.add("connection_limit", connection_limit(connections, config).await.map(Some))?;
    let refusal = connections.for_handler().await.err();
    report.0.push(match refusal {
        Some(failure) => Finding::unchecked("isolation", failure.error.to_string(), ""),
        None => begin::check_isolation(connections).await.unwrap_or_else(|| {
            Finding::passed("isolation", "handlers run at the server's default isolation level or above")
        }),
    });
    // A standby or a missing privilege hides these values too, and has its own finding.
    if !report.0.iter().any(Finding::is_failure) {
        report.add("restore", identity::finding(connections, &config.names).await)?;
    }
    report.add("storage", vacuum::finding(connections, &config.names).await)
}

async fn connection(connections: &Connections, config: &PostgresConfig) -> Result<Finding, CallError> {
    if connections.value("SELECT current_setting('transaction_read_only') = 'on'").await? {
        return Ok(Finding::failed("connection", "the server does not allow writes", READ_ONLY_REMEDY));
    }
    let role: String = connections.value("SELECT current_user::text").await?;
    let tls = crate::tls::describe(&config.server);
    Ok(Finding::passed("connection", format!("connected as {role}, {tls}")))
}

async fn connection_limit(connections: &Connections, config: &PostgresConfig) -> Result<Finding, CallError> {
    if connections.pooler {
        let fix = "make sure that they cover `store_connections` and `tx_connections` of every process";
        return Ok(Finding::unchecked("connection_limit", "the pooler does not show its limits", fix));
    }
    let limit: i32 = connections.value(CONNECTION_LIMIT).await?;
    let store = config.store_connections;
    let handlers = config.tx_connections;
    let found = format!(
        "this role may have {limit} connections, and each process opens up to {store}, plus {handlers} for an inbox"
    );
    Ok(if usize::try_from(limit).unwrap_or(0) < store + handlers {
        Finding::warning(
            "connection_limit",
            found,
            "raise the limit, or lower `store_connections` and `tx_connections`",
        )
    } else {
        Finding::passed("connection_limit", found)
    })
}

async fn storage(connections: &Connections, config: &PostgresConfig) -> Result<Vec<Finding>, CallError> {
    let state = ServerState::read(connections, &config.names).await?;
    let mut findings = state.durability();
    if state.storage_service.is_none()
        && connections.value("SELECT current_setting('full_page_writes') = 'off'").await?
    {
        findings.push(Finding::unchecked(
            "durability",
            "`full_page_writes` is off, so a power loss can corrupt the tables",
            "turn it on, unless the file system writes whole pages atomically, as ZFS does",
        ));
    }
    findings.push(replication::finding(connections, &state).await?);
    Ok(findings)
}
