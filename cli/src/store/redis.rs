//! Connects to an existing Redis store. Unless flags give the workers' `placement` and `wait_for_disk` settings, their
//! possible values are tried in turn.

use anyhow::{Result, bail};
use einmal::check::Finding;
use einmal_redis::{Placement, RedisConfig, RedisConfigBuilder as Builder, RedisStore};

use super::Store;
use super::connection::{Backend, ConnectionArgs, PlacementArg, check_flags};
use crate::args::GlobalArgs;

pub(super) async fn open(address: &str, global: &GlobalArgs) -> Result<Store> {
    check_flags(global, Backend::Redis)?;
    let args = &global.connection;
    let config = config(address, global)?.must_exist(true).allow_read_only(true);
    let connect = async |placement| connect(config.clone().placement(placement), args).await;
    // A user's key pattern can cover only the store's real placement.
    let may_be_by_id = |error: &anyhow::Error| {
        ["there is no store", "on the keys"].iter().any(|phrase| format!("{error:#}").contains(phrase))
    };
    match args.placement {
        Some(PlacementArg::OneNode) => connect(Placement::OneNode).await,
        Some(PlacementArg::ById) => connect(Placement::ById).await,
        None => match connect(Placement::OneNode).await {
            Err(first) if may_be_by_id(&first) => connect(Placement::ById)
                .await
                .map_err(|second| if may_be_by_id(&second) { first } else { second }),
            opened => opened,
        },
    }
}

/// Checks the servers with a worker's settings. Returns the store's name and the findings.
pub(super) async fn check(address: &str, global: &GlobalArgs) -> Result<(String, Vec<Finding>)> {
    check_flags(global, Backend::Redis)?;
    let args = &global.connection;
    let config = args.wait_for_disk.into_iter().fold(config(address, global)?, Builder::wait_for_disk);
    let config = match args.placement {
        Some(PlacementArg::OneNode) => config.placement(Placement::OneNode),
        Some(PlacementArg::ById) => config.placement(Placement::ById),
        None => config,
    };
    let config = config.build().map_err(|error| args.open_error("the store", error))?;
    Ok((config.to_string(), einmal_redis::check(&config).await))
}

async fn connect(config: Builder, args: &ConnectionArgs) -> Result<Store> {
    let mut wait_for_disk = args.wait_for_disk;
    loop {
        let config = config.clone().wait_for_disk(wait_for_disk.unwrap_or(true)).build();
        let config = config.map_err(|error| args.open_error("the store", error))?;
        let name = config.to_string();
        // The store's errors name the setting that prevents the connection.
        match RedisStore::connect(config).await {
            Ok(store) => {
                let read_only_reason = store
                    .read_only_reason()
                    .map(|reason| format!("this user lacks a worker's permissions ({reason})"));
                return Ok(Store { read_only_reason, ..Store::new(store, &name) });
            }
            Err(error) if wait_for_disk.is_none() && error.to_string().contains("`wait_for_disk(false)`") => {
                wait_for_disk = Some(false);
            }
            Err(error) if error.to_string().contains("`must_exist`") => {
                bail!("there is no store at {name}: check the database number, --prefix and --placement")
            }
            Err(error) => return Err(args.open_error(&name, error)),
        }
    }
}

fn config(address: &str, global: &GlobalArgs) -> Result<Builder> {
    let args = &global.connection;
    let credentials = global.connection.credentials();
    let config = RedisConfig::builder(address)
        .tls(credentials.tls()?)
        .aof_on_replicas(args.aof_on_replicas)
        .continue_after_data_loss(args.continue_after_data_loss);
    let config = args.tls_server_name.iter().fold(config, Builder::tls_server_name);
    let config = global.prefix.iter().fold(config, Builder::prefix);
    let config = args.store_user.iter().fold(config, Builder::user);
    let config = credentials.password()?.into_iter().fold(config, Builder::password);
    let config = args.sentinel_user.iter().fold(config, Builder::sentinel_user);
    let config = args.sentinel_credentials().password()?.into_iter().fold(config, Builder::sentinel_password);
    let config = args.store_timeout.into_iter().fold(config, Builder::timeout);
    Ok(args.wait_for_replicas.into_iter().fold(config, Builder::wait_for_replicas))
}
