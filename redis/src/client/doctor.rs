//! Runs the startup checks without starting a store, and collects all their findings.

mod replicas;

use std::collections::{BTreeMap, BTreeSet};

use einmal::check::{Finding, with_skipped};
use einmal::store::LocalState;
use futures_util::future::join_all;
use redis::cmd;

use super::check::{read_markers, version};
use super::connection::Connection;
use super::error::{CallError, Cause};
use super::memory::MemoryUse;
use super::sentinel::session::{Session, unwatched};
use super::settings::Settings;
use super::topology::Topology;
use super::{Client, access, monitor};
use crate::address::Endpoint;
use crate::config::RedisConfig;

const CHECKS: [&str; 10] = [
    "connection",
    "version",
    "scripts",
    "permissions",
    "eviction",
    "durability",
    "replication",
    "memory",
    "writes",
    "schema",
];

/// Checks what [`RedisStore::connect`](crate::RedisStore::connect) checks for a worker, and returns every finding
/// instead of the first error. It writes no key and changes no setting.
///
/// ```no_run
/// # async fn example(config: einmal_redis::RedisConfig) {
/// for finding in einmal_redis::check(&config).await {
///     println!("{:?}: {finding}", finding.severity);
/// }
/// # }
/// ```
pub async fn check(config: &RedisConfig) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Err(failure) = Box::pin(check_store(config, &mut findings)).await {
        findings.push(connection_finding(&failure));
    }
    let mut findings = with_skipped(findings, &CHECKS);
    findings.push(Finding::unchecked(
        "storage",
        "the server's disk and the memory of its machine are not visible from here",
        "make sure that the disk is persistent and has space, and that `maxmemory` is set below the available memory",
    ));
    findings
}

fn connection_finding(failure: &CallError) -> Finding {
    match failure.cause {
        Cause::Replica => Finding::failed("connection", failure.message(), ""),
        _ => Finding::from_store_error("connection", &failure.error),
    }
}

async fn check_store(config: &RedisConfig, findings: &mut Vec<Finding>) -> Result<(), CallError> {
    let topology = Topology::discover(config, &[]).await?;
    let client = Client::new(config.clone(), LocalState::default(), topology);
    let topology = client.topology().await?;
    let client = &client;
    let topology = &*topology;
    let checks = client.primaries(topology)?.into_iter().map(|endpoint| async move {
        let mut findings = Vec::new();
        (check_primary(client, &endpoint, topology, &mut findings).await, findings)
    });
    let mut connections = BTreeMap::new();
    for (result, found) in join_all(checks).await {
        findings.extend(found);
        match result {
            Ok(connection) => _ = connections.insert(connection.endpoint.clone(), connection),
            Err(failure) => findings.push(connection_finding(&failure)),
        }
    }
    if let Topology::Sentinel { name, .. } = topology {
        check_sentinels(config, name, findings).await;
    }
    if config.continue_after_data_loss {
        let found = "workers continue on a server that has lost all data, and completed IDs then run again";
        findings.push(Finding::warning("durability", found, "turn `continue_after_data_loss` off"));
    }
    if connections.len() == client.primaries(topology)?.len() {
        findings.push(check_markers(client, topology, &connections).await);
    }
    Ok(())
}

async fn check_primary(
    client: &Client,
    endpoint: &Endpoint,
    topology: &Topology,
    findings: &mut Vec<Finding>,
) -> Result<Connection, CallError> {
    let config = &client.config;
    let (connection, hello) = Connection::to_primary(config, endpoint).await?;
    findings.push(Finding::passed("connection", format!("connected to the primary at {endpoint}")));
    findings.push(version(endpoint, &hello));
    findings.extend(access::check_scripts(client, &connection, topology).await?);
    let (settings, wait, probes) = Settings::probe(config, &connection).await?;
    findings.extend(probes);
    findings.extend(settings.findings(config, endpoint, wait));

    // A worker reports the rest through its health or its capabilities.
    if !config.wait_for_disk {
        let found =
            format!("`wait_for_disk` is off, so IDs that Redis at {endpoint} loses in a restart run again");
        findings.push(Finding::warning(
            "durability",
            found,
            "turn it on if the server can have an append-only file",
        ));
    }
    let hidden = |check, subject: &str, fix: &str| {
        Finding::unchecked(
            check,
            format!("Redis at {endpoint} does not report its {subject} through `INFO`"),
            fix,
        )
    };
    findings.push(settings.replication(endpoint, wait).unwrap_or_else(|| {
        match settings.number("connected_slaves") {
            Some(_) => Finding::passed(
                "replication",
                format!("Redis at {endpoint} has no replica, and outcomes wait for none"),
            ),
            None => hidden("replication", "replicas", "compare their number with `wait_for_replicas`"),
        }
    }));
    if wait.disk && wait.replicas > 0 {
        findings.extend(replicas::check(config, &settings).await);
    }
    findings
        .extend(settings.number("evicted_keys").and_then(|total| monitor::past_evictions(endpoint, total)));
    let shortage = monitor::memory_shortage(endpoint, &settings, &mut MemoryUse::default());
    findings.push(shortage.unwrap_or_else(|| {
        match settings.number("used_memory").zip(settings.number("maxmemory")) {
            Some((_, 0)) => {
                Finding::passed("memory", format!("Redis at {endpoint} has no `maxmemory` to reach"))
            }
            Some((used, max)) => Finding::passed(
                "memory",
                format!("Redis at {endpoint} uses {} of {} MiB", used >> 20, max >> 20),
            ),
            None => hidden("memory", "memory", "make sure that it is well below its `maxmemory`"),
        }
    }));
    findings.push(check_writes(client, &connection, topology).await?);
    Ok(connection)
}

/// Runs an empty script that is declared as writing. The server refuses to start it whenever it refuses writes.
async fn check_writes(
    client: &Client,
    connection: &Connection,
    topology: &Topology,
) -> Result<Finding, CallError> {
    let endpoint = &connection.endpoint;
    let key = access::key_on(client, endpoint, topology);
    let Err(failure) = connection.query::<u8>(cmd("EVAL").arg("#!lua\nreturn 1").arg(1).arg(key)).await
    else {
        return Ok(Finding::passed("writes", format!("Redis at {endpoint} accepts writes")));
    };
    let message = failure.message();
    let fix = match failure.cause {
        Cause::NoMemory => "raise `maxmemory`, or remove old IDs with `einmal expire`",
        _ if message.contains("NOREPLICAS") => "restore the replicas, or lower `min-replicas-to-write`",
        _ if message.contains("MISCONF") => "repair its disk or directory, and run BGSAVE",
        _ if failure.is_rejection
            || failure.moved_to.is_some()
            || matches!(failure.cause, Cause::Denied | Cause::Ask(_)) =>
        {
            return Ok(Finding::unchecked("writes", message, ""));
        }
        _ => return Err(failure),
    };
    Ok(Finding::failed("writes", message, fix))
}

/// Checks the Sentinels in the address, and then those that they know.
async fn check_sentinels(config: &RedisConfig, name: &str, findings: &mut Vec<Finding>) {
    let mut known: BTreeSet<_> = config.address.endpoints.iter().cloned().collect();
    let mut next: Vec<_> = known.iter().cloned().collect();
    while !next.is_empty() {
        let sessions = join_all(next.iter().map(|sentinel| Session::open(config, sentinel, name))).await;
        for (sentinel, opened) in std::mem::take(&mut next).iter().zip(sessions) {
            match opened {
                Ok((session, report)) => {
                    findings.push(session.finding());
                    next.extend(report.peers.into_iter().filter(|peer| known.insert(peer.clone())));
                }
                Err(failure) => findings.push(unwatched(sentinel, &failure)),
            }
        }
    }
}

async fn check_markers(
    client: &Client,
    topology: &Topology,
    connections: &BTreeMap<Endpoint, Connection>,
) -> Finding {
    let read = |marker: String| async move {
        let endpoint = topology.primary(client.slot(marker.as_bytes()))?;
        let connection = match connections.get(endpoint) {
            Some(connection) => connection.clone(),
            // The marker of the other placement can be on any node.
            None => Connection::to_primary(&client.config, endpoint).await?.0,
        };
        connection.query(cmd("GET").arg(marker)).await
    };
    match read_markers(client, read).await {
        Ok((finding, _)) => finding,
        Err(failure) => {
            Finding::unchecked("schema", format!("the store can't be read: {}", failure.message()), "")
        }
    }
}
