//! Asks a primary's replicas whether they sync, because `WAITAOF` never counts one that does not.
//!
//! The primary can't tell: on a connection that has written nothing, its `WAITAOF` counts every replica.

use einmal::check::Finding;
use futures_util::future::join_all;

use crate::address::Endpoint;
use crate::client::connection::Connection;
use crate::client::settings::{Readable, Settings};
use crate::config::RedisConfig;

const FIX: &str = "make sure that it has `appendonly yes` and `appendfsync always`";

/// Returns a finding for each replica that `primary` lists.
pub(super) async fn check(config: &RedisConfig, primary: &Settings) -> Vec<Finding> {
    let listed: Vec<_> = primary.replicas().collect();
    let replicas: Vec<_> = listed.iter().copied().filter_map(parse_endpoint).collect();
    let results = join_all(replicas.iter().map(|replica| syncs(config, primary, replica))).await;
    let usable = listed.len() - results.iter().filter(|result| matches!(result, Ok(false))).count();
    let has_too_few = u32::try_from(usable).is_ok_and(|usable| usable < config.wait_for_replicas);
    let findings = replicas.iter().zip(results).map(|(replica, result)| match result {
        Ok(true) => {
            Finding::passed("replication", format!("the replica at {replica} has an append-only file"))
        }
        Ok(false) => {
            let found = format!("the replica at {replica} has no append-only file, or never syncs it");
            match has_too_few {
                true => Finding::failed("replication", format!("{found}, so no write is confirmed"), FIX),
                false => Finding::warning("replication", found, FIX),
            }
        }
        Err(reason) => Finding::unchecked(
            "replication",
            format!("the replica at {replica} can't be checked: {reason}"),
            FIX,
        ),
    });
    findings.collect()
}

/// Parses a line such as `ip=10.0.0.2,port=6379,state=online`.
fn parse_endpoint(line: &str) -> Option<Endpoint> {
    let field = |name: &str| line.split(',').find_map(|field| field.strip_prefix(name));
    Some(Endpoint { host: field("ip=")?.to_owned(), port: field("port=")?.parse().ok()? })
}

/// Returns whether the replica syncs an append-only file, or why that is unknown.
async fn syncs(config: &RedisConfig, primary: &Settings, replica: &Endpoint) -> Result<bool, String> {
    let (connection, _) = Connection::open(config, replica).await.map_err(|failure| failure.message())?;
    let settings = Settings::read(&connection, Readable { info: true, config: true }).await;
    let settings = settings.map_err(|failure| failure.message())?;
    // Behind NAT the address can lead to another server, and a replica turns its file off during a full sync.
    if settings.info("master_replid") != primary.info("master_replid")
        || settings.info("master_link_status") != Some("up")
    {
        return Err("it does not report that it is in sync with this primary".to_owned());
    }
    let enabled = settings.info("aof_enabled").ok_or("it does not report its persistence")?;
    Ok(enabled != "0"
        && settings.config("appendfsync").ok_or("it does not report its `appendfsync`")? != "no")
}
