//! Connects to an existing PostgreSQL store or checks its server, without changing the database.

use anyhow::{Result, bail};
use einmal::check::Finding;
use einmal_postgres::{PostgresConfig, PostgresConfigBuilder as Builder, PostgresStore};

use super::Store;
use super::connection::{Backend, check_flags};
use crate::args::GlobalArgs;

pub(super) async fn open(address: &str, global: &GlobalArgs) -> Result<Store> {
    // The key limit is a setting of each process, and is not stored. Use a very high one, because the workers' limit
    // can exceed the default.
    let config = with_flags(
        PostgresConfig::builder(address).max_keys(1_000_000_000_000).allow_read_only(true),
        global,
    )?;
    let name = config.to_string();
    match PostgresStore::connect(config).await {
        Ok(store) => Ok(Store {
            read_only_reason: store.read_only_reason().map(Into::into),
            ..Store::new(store, &name)
        }),
        // The store's own error suggests a migration, but an operator has more likely named the wrong store.
        Err(error) if error.to_string().contains("has no tables of Einmal") => {
            bail!("there is no store at {name}: check the database, --schema and --prefix")
        }
        Err(error) if error.to_string().contains("error 42501") => {
            bail!(
                "failed to open {name}: {error}; to read, a role needs USAGE on the schema and SELECT on its tables and sequences"
            )
        }
        Err(error) => Err(global.connection.open_error(&name, error)),
    }
}

/// Returns the store's name, and the findings for a worker with these flags.
pub(super) async fn check(address: &str, global: &GlobalArgs) -> Result<(String, Vec<Finding>)> {
    let config = with_flags(PostgresConfig::builder(address), global)?;
    Ok((config.to_string(), einmal_postgres::check(&config).await))
}

fn with_flags(config: Builder, global: &GlobalArgs) -> Result<PostgresConfig> {
    check_flags(global, Backend::Postgres)?;
    let args = &global.connection;
    let credentials = global.connection.credentials();
    let config = config.pooler(args.pooler).tls(credentials.tls()?);
    let config = global.schema.iter().fold(config, Builder::schema);
    let config = global.prefix.iter().fold(config, Builder::prefix);
    let config = args.store_user.iter().fold(config, Builder::user);
    let config = credentials.password()?.into_iter().fold(config, Builder::password);
    let config = args.store_timeout.into_iter().fold(config, Builder::timeout);
    let config = args.store_connections.into_iter().fold(config, Builder::store_connections);
    config.build().map_err(|error| args.open_error("the store", error))
}
