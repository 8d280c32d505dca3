//! Checks of a server's version, permissions, settings and marker keys.
//!
//! They run for every new connection, because a failover can lead to a server with different settings. A marker is a
//! key that never expires, so a missing marker shows that the server has lost the store's data.

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use einmal::StoreErrorKind;
use einmal::check::{Finding, Severity};
use einmal::claim::Token;
use futures_util::future::try_join_all;
use rand::seq::IndexedRandom;
use redis::cmd;

use super::connection::{Connection, Hello};
use super::error::{CallError, Cause};
use super::pipeline::DurabilityWait;
use super::settings::{Readable, Settings};
use super::topology::Topology;
use super::{Call, Client, access, loss_record, monitor, rollback};
use crate::address::Endpoint;
use crate::config::Placement;
use crate::keys::Keys;
use crate::scripts::MARKER;

/// Whether a confirmed write survives a crash or power loss of the server.
pub(super) type IsDurable = bool;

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

/// Logs each warning that this client has not logged before. Returns the text of all failures, if there are any.
pub(super) fn log_warnings(client: &Client, findings: &[Finding]) -> Option<String> {
    let mut failures = Vec::new();
    for finding in findings.iter().filter(|finding| finding.severity != Severity::Passed) {
        if finding.is_failure() {
            failures.push(finding.to_string());
        } else if lock(&client.markers.warned).insert(finding.found.clone()) {
            einmal::log_finding!(finding);
        }
    }
    (!failures.is_empty()).then(|| failures.join("; "))
}

/// Logs the warnings, and turns failures into an error that is not retryable.
fn require(client: &Client, findings: &[Finding]) -> Result<(), CallError> {
    let Some(message) = log_warnings(client, findings) else { return Ok(()) };
    let is_denied = findings.iter().all(|finding| !finding.is_failure() || finding.check == "permissions");
    Err(CallError::new(if is_denied { Cause::Denied } else { Cause::Other }, StoreErrorKind::Misuse, message))
}

/// Turns the error for a denied, unknown or disabled command into `None`. Any other error may be temporary.
pub(super) fn unless_rejected<T>(response: Result<T, CallError>) -> Result<Option<T>, CallError> {
    match response {
        Err(failure) if failure.cause == Cause::Denied || failure.is_unsupported() => Ok(None),
        response => response.map(Some),
    }
}

pub(super) fn version(endpoint: &Endpoint, hello: &Hello) -> Finding {
    let numbers: Vec<u32> = hello.version.split('.').map_while(|part| part.parse().ok()).collect();
    let found = format!("Redis at {endpoint} has version {}", hello.version);
    if hello.is_dragonfly {
        let found = format!("the server at {endpoint} is Dragonfly, which can't run the store's scripts");
        Finding::failed("version", found, access::SUPPORTED_SERVERS)
    } else if numbers.is_empty() {
        let found = format!("Redis at {endpoint} does not report its version");
        Finding::unchecked("version", found, "make sure that it is Redis 7.2 or Valkey 8 or later")
    } else if numbers < vec![7, 2] {
        Finding::failed("version", format!("{found}, but Redis 7.2 or Valkey 8 is required"), "upgrade it")
    } else {
        Finding::passed("version", found)
    }
}

/// Checks the server of a new connection. Returns whether it is durable, how to wait for its writes, and which of its
/// settings can be read.
pub(super) async fn server(
    client: &Client,
    connection: &Connection,
    hello: &Hello,
    topology: &Topology,
) -> Result<(IsDurable, DurabilityWait, Readable), CallError> {
    let config = &client.config;
    let endpoint = &connection.endpoint;
    require(client, &[version(endpoint, hello)])?;
    require(client, &access::check_scripts(client, connection, topology).await?)?;
    if client.is_read_only() {
        // The remaining checks protect writes.
        let wait = DurabilityWait { disk: false, local: false, replicas: 0, timeout: config.timeout };
        return Ok((false, wait, Readable { info: false, config: false }));
    }

    let number = client.local.write_checks().begin();
    let (settings, wait, probes) = Settings::probe(config, connection).await?;
    require(client, &probes)?;
    let is_durable = settings.evaluate(client, endpoint, wait)?;
    monitor::report_safe_writes(client, endpoint, number, &settings, wait);

    let seen = lock(&client.markers.seen).clone();
    for (marker, value) in seen.iter().filter(|(marker, _)| is_marker_on(client, marker, endpoint, topology))
    {
        match connection.query::<Option<Vec<u8>>>(cmd("GET").arg(marker)).await {
            // The marker's slot is migrating to another node.
            Err(CallError { cause: Cause::Ask(_), .. }) => {}
            found => {
                if found?.as_ref() != Some(value) {
                    if !client.config.continue_after_data_loss {
                        let _ = connection.query::<()>(&loss_record::command(client, marker)).await;
                    }
                    handle_missing_marker(client, marker, endpoint, topology)?;
                    break;
                }
            }
        }
    }
    rollback::check(client, connection, topology, &settings, true).await?;
    // A durable store could run `INFO` and `CONFIG GET` at startup, so it keeps trying both to notice when they work
    // again.
    let readable = if client.is_durable { Readable { info: true, config: true } } else { settings.readable };
    Ok((is_durable, wait, readable))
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
    if client.config.continue_after_data_loss {
        client.last_writes.forget(endpoint, topology);
        let mut seen = lock(&client.markers.seen);
        // A new connection and the periodic check can find the same loss.
        if seen.contains_key(marker) {
            seen.retain(|other, _| !is_marker_on(client, other, endpoint, topology));
            let problem = format!(
                "{problem} (the key {marker} is gone); the store continues, because `continue_after_data_loss` is on"
            );
            client.monitor.data_lost("all", problem);
        }
        return Ok(());
    }
    let lost = client.markers.lost.get_or_init(|| {
        let restart = match client.config.must_exist {
            true => "because `must_exist` refuses a start without it",
            false => "because a restart creates an empty store",
        };
        client.monitor.store_gone(&format!(
            "{problem} (the key {marker} is gone): restore the data before you restart, {restart}"
        ));
        // Every part of a program logs this error, so it does not repeat the remedy.
        let failure =
            CallError::new(Cause::Other, StoreErrorKind::Poisoned, "Redis has lost this store's data");
        CallError { error: failure.error.without_advice(), ..failure }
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
        if !client.config.continue_after_data_loss {
            let _ = client.command::<()>(marker, &loss_record::command(client, marker)).await;
        }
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

/// Reads the markers through `read`. Returns what they show about the store, and their values.
pub(super) async fn read_markers<F: Future<Output = Result<Option<Vec<u8>>, CallError>>>(
    client: &Client,
    read: impl Fn(String) -> F,
) -> Result<(Finding, Vec<Option<Vec<u8>>>), CallError> {
    let prefix = &client.config.prefix;
    let mut values = try_join_all(client.keys.markers().into_iter().map(&read)).await?;
    // A script that touches a missing marker leaves an empty one behind.
    values.iter_mut().for_each(|value| _ = value.take_if(|value| value.is_empty()));
    let missing = values.iter().filter(|value| value.is_none()).count();
    let other = if client.keys.placement == Placement::ById { Placement::OneNode } else { Placement::ById };
    let other_marker = Keys::new(prefix, other).markers().into_iter().next().unwrap_or_default();
    let finding = if missing == 0 {
        Finding::passed("schema", format!("the store {prefix:?} exists"))
    } else if client.config.must_exist {
        let found = format!("the store {prefix:?} must exist, but Redis has lost it or never had it");
        Finding::failed("schema", found, "restore it, or connect once without `must_exist`")
    } else if missing < values.len() {
        let found = format!("part of the store is missing ({missing} markers of {prefix:?})");
        Finding::warning(
            "schema",
            found,
            "unless another process is creating it right now, a node has lost its data",
        )
    } else if unless_rejected(read(other_marker).await)?.flatten().is_some() {
        let found = format!("the store {prefix:?} was created with `Placement::{other:?}`");
        Finding::failed("schema", found, "set that placement, or use another prefix")
    } else {
        Finding::passed(
            "schema",
            format!("the store {prefix:?} does not exist yet, and the first worker creates it"),
        )
    };
    Ok((finding, values))
}

/// Reads or creates the markers at startup, and returns whether all primaries are durable.
pub(super) async fn at_start(client: &Client) -> Result<IsDurable, CallError> {
    let links = client.links_to_primaries().await?;
    let prefix = &client.config.prefix;
    let markers = client.keys.markers();
    let read = |marker: String| async move { client.command(&marker, cmd("GET").arg(&marker)).await };
    let (finding, found) = read_markers(client, read).await?;
    require(client, &[finding])?;
    if found.iter().all(Option::is_none) {
        const CREATED: &str = "Redis has no store with this prefix, so a new one is created; if one existed before, its completed IDs will run again";
        tracing::warn!(prefix, placement = ?client.keys.placement, "{CREATED}");
        // A service does not repeat this as a warning, because its first start is no mistake.
        einmal::__private::retain_early_line(
            tracing::Level::INFO,
            &format_args!("{CREATED} prefix={prefix:?}"),
        );
    }
    let (present, missing): (Vec<_>, Vec<_>) =
        markers.iter().zip(found).partition(|(_, value)| value.is_some());
    lock(&client.markers.seen)
        .extend(present.into_iter().filter_map(|(marker, value)| Some((marker.clone(), value?))));
    try_join_all(missing.into_iter().map(|(marker, _)| create_marker(client, marker))).await?;
    loss_record::report(client).await?;
    Ok(links.iter().all(|link| link.is_durable))
}
