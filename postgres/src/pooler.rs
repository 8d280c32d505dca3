//! Detects a connection pooler, and checks the settings that matter behind one.
//!
//! PostgreSQL always applies startup options, so whatever refuses or ignores them is a pooler. Its mode can't be
//! determined, and the store's behavior with `pooler` is correct in every mode.

use std::pin::pin;

use einmal::check::Finding;

use crate::config::PostgresConfig;
use crate::error::{CallError, refuses_options};
use crate::isolation::Isolation;
use crate::pool::Connections;

const HAS_STORE_OPTIONS: &str =
    "SELECT WHERE current_setting('einmal.store', true) = 'on' AND current_setting('lock_timeout') = '100ms'";

/// Creates the pools and opens one connection. It turns `pooler` on if the address leads to one.
pub(crate) async fn connect(config: &PostgresConfig) -> Result<Connections, CallError> {
    crate::tls::refuse_needless_plain_text(config).await?;
    if !config.pooler {
        let connections = Connections::new(config)?;
        if is_direct(&connections).await? {
            return Ok(connections);
        }
        tracing::info!("the address leads to a connection pooler, so `pooler` is turned on");
    }
    let connections = Connections::new(&PostgresConfig { pooler: true, ..config.clone() })?;
    drop(connections.for_store().await?);
    Ok(connections)
}

async fn is_direct(connections: &Connections) -> Result<bool, CallError> {
    let client = match connections.for_store().await {
        Ok(client) => client,
        Err(failure) => {
            let error = failure.source.as_ref().and_then(tokio_postgres::Error::as_db_error);
            let is_pooler = error.is_some_and(|error| refuses_options(error.code().code(), error.message()));
            return if is_pooler { Ok(false) } else { Err(failure) };
        }
    };
    // A named statement would stay behind on one of the pooler's server connections.
    let rows = connections.with_timeout(pin!(client.query_typed(HAS_STORE_OPTIONS, &[]))).await?;
    Ok(!rows.is_empty())
}

/// Reports whether there is a pooler, and the settings that don't work through it.
pub(crate) async fn findings(
    connections: &Connections,
    config: &PostgresConfig,
) -> Result<Vec<Finding>, CallError> {
    if !connections.pooler {
        return Ok(vec![Finding::passed("pooler", "no connection pooler was detected")]);
    }
    let cause = if config.pooler { "`pooler` is set" } else { "a connection pooler was detected" };
    let mut findings =
        vec![Finding::passed("pooler", format!("{cause}, so the store keeps no session state"))];
    // Options without a dash, such as Neon's `endpoint=…`, are meant for the provider's proxy.
    if config.server.get_options().is_some_and(|options| options.split(' ').any(|word| word.starts_with('-')))
    {
        findings.push(Finding::warning(
            "pooler",
            "the address has `options` or `schema`, which a pooler may ignore",
            "use ALTER ROLE … SET instead",
        ));
    }
    let client = connections.for_store().await?;
    let default = &client.server.default_isolation;
    if Isolation::from_setting(default) > Isolation::ReadCommitted {
        findings.push(Finding::warning(
            "pooler",
            format!(
                "the store can't override the default isolation level, {default}, through a pooler, so concurrent \
                 claims conflict, and the outbox and jobs don't work"
            ),
            "connect directly, or run ALTER ROLE … SET default_transaction_isolation = 'read committed'",
        ));
    }
    Ok(findings)
}
