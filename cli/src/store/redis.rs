//! Connects to an existing Redis store. The workers' `placement` and `wait_for_disk` settings are unknown here, so
//! their possible values are tried in turn.

use anyhow::{Context, Result, bail};
use einmal_redis::{Placement, RedisConfig, RedisStore};

use super::Store;
use crate::args::GlobalArgs;

pub(super) async fn open(address: &str, global: &GlobalArgs) -> Result<Store> {
    if global.schema.is_some() {
        bail!("--schema is for PostgreSQL; a store on Redis has a --prefix");
    }
    let mut config = RedisConfig::builder(address).must_exist(true);
    if let Some(prefix) = &global.prefix {
        config = config.prefix(prefix);
    }
    let (mut placement, mut wait_for_disk) = (Placement::OneNode, true);
    loop {
        let config = config.clone().placement(placement).wait_for_disk(wait_for_disk).build()?;
        let name = config.to_string();
        // The store's errors name the setting that prevents the connection.
        match RedisStore::connect(config).await {
            Ok(store) => return Ok(Store::new(store, &name)),
            Err(error) if wait_for_disk && error.to_string().contains("`wait_for_disk(false)`") => {
                wait_for_disk = false
            }
            Err(error) if error.to_string().contains("`must_exist`") => match placement {
                Placement::OneNode => placement = Placement::ById,
                Placement::ById => {
                    bail!("there is no store at {name}: check the database number and --prefix")
                }
            },
            Err(error) => return Err(error).with_context(|| format!("failed to open {name}")),
        }
    }
}
