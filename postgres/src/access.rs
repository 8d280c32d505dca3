//! Opens a store's connections, including those of operator tools whose role or server may only read.

use tokio_postgres::config::TargetSessionAttrs;

use crate::config::PostgresConfig;
use crate::error::CallError;
use crate::pool::Connections;
use crate::pooler;
use crate::schema::probe;

/// Selects the reason why this session can't write, or NULL. A role with any write privilege is not read-only, and the
/// server's errors name what else it lacks.
const READ_ONLY_REASON: &str = "SELECT CASE
    WHEN pg_is_in_recovery() THEN 'the server is a standby: connect to the primary'
    WHEN NOT has_table_privilege('@@records', 'INSERT, UPDATE, DELETE')
        AND NOT has_table_privilege('@@queue_dead', 'INSERT, UPDATE, DELETE')
        THEN format('the role %s lacks INSERT, UPDATE and DELETE on its tables: use a role that has them', current_user)
    WHEN current_setting('transaction_read_only') = 'on'
        THEN 'default_transaction_read_only is on: use a role and a server for which it is off'
    END";

/// Connects and checks the schema. A session that accepts writes is always preferred.
pub(crate) async fn connect(config: &PostgresConfig) -> Result<Connections, CallError> {
    let mut connections = if config.allow_read_only {
        connect_to_any_host(config).await?
    } else {
        pooler::connect(config).await?
    };
    probe::require(&connections, config).await?;
    if config.allow_read_only {
        let reason: Option<String> = connections.value(&config.names.render(READ_ONLY_REASON)).await?;
        connections.read_only_reason = reason.map(Into::into);
    }
    Ok(connections)
}

/// Connects to a host that accepts writes, or to a read-only one if there is none.
pub(crate) async fn connect_to_any_host(config: &PostgresConfig) -> Result<Connections, CallError> {
    match pooler::connect(config).await {
        Err(failure) if may_have_read_only_host(config, &failure) => {
            let mut config = config.clone();
            config.server.target_session_attrs(TargetSessionAttrs::Any);
            pooler::connect(&config).await
        }
        connections => connections,
    }
}

/// The client reports only the error of the last host that it has tried.
fn may_have_read_only_host(config: &PostgresConfig, failure: &CallError) -> bool {
    failure.error.to_string().contains("does not allow writes")
        || failure.error.is_retryable() && config.server.get_hosts().len() > 1
}
