//! Connects to an existing PostgreSQL store, without changing the database.

use anyhow::{Context, Result, bail};
use einmal_postgres::{PostgresConfig, PostgresStore};

use super::Store;
use crate::args::GlobalArgs;

pub(super) async fn open(address: &str, global: &GlobalArgs) -> Result<Store> {
    // The key limit is a setting of each process, and is not stored. Use a very high one, because the workers' limit
    // can exceed the default.
    let mut config = PostgresConfig::builder(address).max_keys(1_000_000_000_000).allow_read_only(true);
    if let Some(schema) = &global.schema {
        config = config.schema(schema);
    }
    if let Some(prefix) = &global.prefix {
        config = config.prefix(prefix);
    }
    let config = config.build()?;
    let name = config.to_string();
    let store = match PostgresStore::connect(config).await {
        // The store's own error suggests a migration, but an operator has more likely named the wrong store.
        Err(error) if error.to_string().contains("has no tables of Einmal") => {
            bail!("there is no store at {name}: check the database, --schema and --prefix")
        }
        store => store.with_context(|| format!("failed to open {name}"))?,
    };
    Ok(Store::new(store, &name))
}
