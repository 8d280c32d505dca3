//! Checks of a server's version, permissions, settings and marker keys.
//!
//! They run for every new connection, because a failover can lead to a server with different settings. A marker is a
//! key that never expires, so a missing marker shows that the server has lost the store's data.

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use einmal::StoreErrorKind;
use einmal::claim::Token;
use futures_util::future::try_join_all;
use rand::seq::IndexedRandom;
use redis::cmd;

use super::connection::{Connection, Hello};
use super::error::{CallError, Cause};
use super::pipeline::DurabilityWait;
use super::settings::{Readable, Settings};
use super::topology::{Topology, replica_error};
use super::{Call, Client, access, rollback};
use crate::address::Endpoint;
use crate::config::Placement;
use crate::keys::Keys;
use crate::scripts::MARKER;

/// The kinds of failure that a confirmed write survives.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Guarantees {
    /// A crash or power loss of the server.
    pub(crate) crash: bool,
    /// The promotion of any replica.
    pub(crate) failover: bool,
}

#[derive(Debug, Default)]
pub(super) struct Markers {
    /// The value of each marker when this process last read it.
    seen: Mutex<HashMap<String, Vec<u8>>>,
    /// Set once a marker is found missing. All later calls fail with this error.
    pub(super) lost: OnceLock<CallError>,
    /// The warnings that were already logged, so that each is logged once.
    warned: Mutex<HashSet<String>>,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Logs a warning, unless this client has already logged the same one.
pub(super) fn warn(client: &Client, problem: String) {
    if lock(&client.markers.warned).insert(problem.clone()) {
        tracing::warn!("{problem}");
    }
}

/// Turns the error for a denied or unknown command into `None`.
pub(super) fn unless_denied<T>(response: Result<T, CallError>) -> Result<Option<T>, CallError> {
    match response {
        Err(CallError { cause: Cause::Denied, .. }) => Ok(None),
        response => response.map(Some),
    }
}

/// Checks the server of a new connection. Returns its guarantees, how to wait for its writes, and which of its
/// settings can be read.
pub(super) async fn server(
    client: &Client,
    connection: &Connection,
    hello: &Hello,
    topology: &Topology,
) -> Result<(Guarantees, DurabilityWait, Readable), CallError> {
    let (config, endpoint) = (&client.config, &connection.endpoint);
    if hello.role == "replica" {
        return Err(replica_error(endpoint));
    }
    let version: Vec<u32> = hello.version.split('.').map_while(|part| part.parse().ok()).collect();
    if !version.is_empty() && version < vec![7, 2] {
        return Err(CallError::misuse(format!(
            "Redis at {endpoint} has version {}, but Redis 7.2 or Valkey 8 is required",
            hello.version
        )));
    }
    access::check_permissions(client, connection).await?;
    if client.is_read_only() {
        // The remaining checks protect writes.
        let wait = DurabilityWait { disk: false, replicas: 0, timeout: config.timeout };
        return Ok((
            Guarantees { crash: false, failover: false },
            wait,
            Readable { info: false, config: false },
        ));
    }

    let mut settings =
        Settings::read(connection, Readable { info: true, config: config.wait_for_disk }).await?;
    let mut wait = DurabilityWait {
        disk: config.wait_for_disk,
        replicas: config.wait_for_replicas,
        timeout: config.timeout,
    };
    if wait.disk {
        // Probe the command: wait for 1 local sync and 0 replicas, for at most 1 ms.
        match connection.query::<(u32, u32)>(cmd("WAITAOF").arg(&[1, 0, 1])).await {
            Ok(_) => {}
            Err(failure) if failure.error.to_string().contains("appendonly") => settings.has_no_aof = true,
            Err(failure)
                if failure.cause == Cause::Denied && !failure.error.to_string().contains("NOPERM") =>
            {
                warn(
                    client,
                    format!(
                        "Redis at {endpoint} has no `WAITAOF`, so outcomes are confirmed before they are on disk"
                    ),
                );
                wait.disk = false;
            }
            Err(failure) => return Err(failure),
        }
    }
    let guarantees = settings.evaluate(client, endpoint, wait)?;

    let seen = lock(&client.markers.seen).clone();
    for (marker, value) in seen.iter().filter(|(marker, _)| is_marker_on(client, marker, endpoint, topology))
    {
        match connection.query::<Option<Vec<u8>>>(cmd("GET").arg(marker)).await {
            // The marker's slot is migrating to another node.
            Err(CallError { cause: Cause::Ask(_), .. }) => {}
            found => {
                if found?.as_ref() != Some(value) {
                    handle_missing_marker(client, marker, endpoint, topology)?;
                    break;
                }
            }
        }
    }
    rollback::check(client, connection, topology, &settings, true).await?;
    // A durable store could run `INFO` and `CONFIG GET` at startup, so it keeps trying both to notice when they work
    // again.
    let readable =
        if client.is_durable { Readable { info: true, config: true } } else { settings.readable() };
    Ok((guarantees, wait, readable))
}

fn is_marker_on(client: &Client, marker: &str, endpoint: &Endpoint, topology: &Topology) -> bool {
    topology.is_primary(endpoint, client.slot(marker.as_bytes()))
}

/// Handles a missing marker. A server that has lost its data would treat every ID as new.
fn handle_missing_marker(
    client: &Client,
    marker: &str,
    endpoint: &Endpoint,
    topology: &Topology,
) -> Result<(), CallError> {
    let problem = "Redis has lost this store's data, so completed IDs would run again";
    if !client.config.wait_for_disk && client.config.wait_for_replicas == 0 {
        client.last_writes.forget(endpoint, topology);
        let mut seen = lock(&client.markers.seen);
        // A new connection and the periodic check can find the same loss.
        if seen.contains_key(marker) {
            seen.retain(|other, _| !is_marker_on(client, other, endpoint, topology));
            let problem = format!(
                "{problem} (the key {marker} is gone); the store continues, because `wait_for_disk` is off"
            );
            client.monitor.data_lost("all", problem);
        }
        return Ok(());
    }
    let lost = client.markers.lost.get_or_init(|| {
        let message = format!(
            "{problem} (the key {marker} is gone): restore the data, or restart without `must_exist` to create a new store"
        );
        client.monitor.store_gone(&message);
        CallError::new(Cause::Other, StoreErrorKind::Poisoned, message)
    });
    Err(lost.clone())
}

/// Detects a server that was flushed while its connections stayed open. Each call reads one of the server's markers.
pub(super) async fn verify_markers(
    client: &Client,
    endpoint: &Endpoint,
    topology: &Topology,
) -> Result<(), CallError> {
    let mut markers = client.keys.markers();
    markers.retain(|marker| is_marker_on(client, marker, endpoint, topology));
    let Some(marker) = markers.choose(&mut rand::rng()) else { return Ok(()) };
    let value = lock(&client.markers.seen).get(marker).cloned();
    if value.is_some() && value != client.command(marker, cmd("GET").arg(marker)).await? {
        handle_missing_marker(client, marker, endpoint, topology)?;
    }
    markers.retain(|marker| !lock(&client.markers.seen).contains_key(marker));
    try_join_all(markers.iter().map(|marker| create_marker(client, marker))).await.map(drop)
}

/// Creates a marker with a durable write, because the marker must survive any crash that the first record survives.
async fn create_marker(client: &Client, marker: &str) -> Result<(), CallError> {
    let mut call = Call::new(&MARKER, true);
    call.key(marker);
    call.argument(Token::random().as_bytes());
    let reply = client.call(call).await?;
    let Some(redis::Value::BulkString(value)) = reply.values.into_iter().next() else {
        return Err(CallError::unexpected_reply());
    };
    lock(&client.markers.seen).insert(marker.to_owned(), value);
    Ok(())
}

/// Reads or creates the markers at startup, and returns the guarantees that all primaries provide.
pub(super) async fn at_start(client: &Client) -> Result<Guarantees, CallError> {
    let (links, prefix, markers) =
        (client.links_to_primaries().await?, &client.config.prefix, client.keys.markers());
    let read =
        async |marker: &String| client.command::<Option<Vec<u8>>>(marker, cmd("GET").arg(marker)).await;
    let mut found = try_join_all(markers.iter().map(read)).await?;
    // A script that touches a missing marker leaves an empty one behind.
    found.iter_mut().for_each(|value| _ = value.take_if(|value| value.is_empty()));
    let missing = found.iter().filter(|value| value.is_none()).count();
    if missing > 0 && client.config.must_exist {
        return Err(CallError::misuse(format!(
            "the store {prefix:?} must exist, but Redis has lost it or never had it: restore it, or connect once without `must_exist`"
        )));
    }
    if missing == markers.len() {
        let other =
            if client.keys.placement == Placement::ById { Placement::OneNode } else { Placement::ById };
        for marker in Keys::new(prefix, other).markers().iter().take(1) {
            if unless_denied(read(marker).await)?.flatten().is_some() {
                return Err(CallError::misuse(format!(
                    "the store {prefix:?} was created with `Placement::{other:?}`: set that placement, or use another prefix"
                )));
            }
        }
        tracing::warn!(prefix, placement = ?client.keys.placement, "Redis has no store with this prefix, so a new one is created; if one existed before, its completed IDs will run again");
    } else if missing > 0 {
        tracing::warn!(
            prefix,
            missing,
            "part of the store is missing; unless another process is creating it right now, a node has lost its data"
        );
    }
    let (present, missing): (Vec<_>, Vec<_>) =
        markers.iter().zip(found).partition(|(_, value)| value.is_some());
    lock(&client.markers.seen)
        .extend(present.into_iter().filter_map(|(marker, value)| Some((marker.clone(), value?))));
    try_join_all(missing.into_iter().map(|(marker, _)| create_marker(client, marker))).await?;
    Ok(Guarantees {
        crash: links.iter().all(|link| link.guarantees.crash),
        failover: links.iter().all(|link| link.guarantees.failover),
    })
}
