//! Detects a server that came back with older data: from a snapshot, a truncated log, or a replica that was behind.
//!
//! A server persists and replicates its writes in order. So if it has lost any write that it confirmed to this process,
//! it has lost the last one. That record is read again when the server has changed. Nothing extra is written.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use einmal::DedupKey;
use einmal::claim::{Claim, Fence, Phase, Record};
use redis::cmd;
use tokio::time::Instant;

use super::Client;
use super::check::lock;
use super::connection::Connection;
use super::error::{CallError, Cause};
use super::settings::Settings;
use super::topology::Topology;
use crate::address::Endpoint;
use crate::record;

/// How long an accepted key is assumed to exist, so that its absence counts as a loss. Its real retention starts at
/// its outcome, and is not known here.
const ACCEPTED_VALID_FOR: Duration = Duration::from_secs(3600);

/// A write that a server has confirmed.
#[derive(Clone, Debug)]
struct Write {
    key: DedupKey,
    generation: Fence,
    /// The fencing token of the outcome; `None` for a key that was only accepted.
    outcome: Option<Fence>,
    at: Instant,
    valid_for: Duration,
}

impl Write {
    /// Returns whether `record` contains this write. If another process has already run a lost ID again, the
    /// generation or the fencing token differs.
    fn is_in(&self, record: &Record) -> bool {
        let has_outcome = matches!(record.phase, Phase::Completed(_) | Phase::Failed(_));
        record.generation == self.generation
            && self.outcome.is_none_or(|fence| has_outcome && record.fence == fence)
    }
}

/// The last confirmed write of each slot.
#[derive(Debug, Default)]
pub(super) struct LastWrites(Mutex<HashMap<u16, Write>>);

impl Client {
    /// Remembers that the outcome of `claim` was confirmed.
    pub(crate) fn remember_outcome(&self, claim: &Claim) {
        // Only 90% of the retention counts, so that a record that has just expired does not look lost.
        self.remember_write(&claim.key, claim.generation, Some(claim.fence), claim.rules.retention / 10 * 9);
    }

    /// Remembers that `key` was accepted.
    pub(crate) fn remember_acceptance(&self, key: &DedupKey, generation: Fence) {
        self.remember_write(key, generation, None, ACCEPTED_VALID_FOR);
    }

    fn remember_write(&self, key: &DedupKey, generation: Fence, outcome: Option<Fence>, valid_for: Duration) {
        let slot = if self.is_cluster { self.slot(&self.keys.record(key)) } else { 0 };
        let write = Write { key: key.clone(), generation, outcome, at: Instant::now(), valid_for };
        lock(&self.last_writes.0).insert(slot, write);
    }
}

impl LastWrites {
    /// Forgets the writes of a server whose loss has been reported.
    pub(super) fn forget(&self, endpoint: &Endpoint, topology: &Topology) {
        lock(&self.0).retain(|slot, _| !topology.is_primary(endpoint, *slot));
    }

    fn latest(&self, endpoint: &Endpoint, topology: &Topology) -> Option<(u16, Write)> {
        let writes = lock(&self.0);
        let now = Instant::now();
        let valid = writes.iter().filter(|(slot, write)| {
            topology.is_primary(endpoint, **slot) && now - write.at < write.valid_for
        });
        valid.max_by_key(|(_, write)| write.at).map(|(slot, write)| (*slot, write.clone()))
    }
}

/// Reports a loss if the server has restarted or been replaced, and lacks the last write.
pub(super) async fn check(
    client: &Client,
    connection: &Connection,
    topology: &Topology,
    settings: &Settings,
    is_new_connection: bool,
) -> Result<(), CallError> {
    let endpoint = &connection.endpoint;
    let identity =
        settings.info("run_id").map(|run| [run, settings.info("master_replid").unwrap_or_default()].concat());
    let has_changed = match &identity {
        Some(identity) => {
            client.monitor.server(endpoint, |server| server.identity.as_ref() != Some(identity))
        }
        None => is_new_connection,
    };
    if let Some((slot, write)) = client.last_writes.latest(endpoint, topology) {
        let is_there =
            match connection.query::<Option<Vec<u8>>>(cmd("GET").arg(client.keys.record(&write.key))).await {
                Ok(found) => {
                    found.and_then(|bytes| record::read(&bytes)).is_some_and(|record| write.is_in(&record))
                }
                Err(failure) if matches!(failure.cause, Cause::Disconnected | Cause::Timeout) => {
                    return Err(failure);
                }
                // Other errors, such as a migrating slot, do not indicate a loss.
                Err(_) => true,
            };
        if !is_there && has_changed {
            client.last_writes.forget(endpoint, topology);
            let problem = format!(
                "Redis at {endpoint} has come back with older data after a restart or a failover: the record of {} is lost, \
                 and recently completed IDs will run again if they are redelivered. To prevent this, use `appendonly yes`, \
                 `appendfsync always` and `wait_for_replicas`",
                write.key
            );
            client.monitor.data_lost("recent", problem);
        } else if !is_there {
            // The server is the same, so an operator has removed or forced the key.
            lock(&client.last_writes.0).retain(|other, last| *other != slot || last.at != write.at);
        }
    }
    if identity.is_some() {
        client.monitor.server(endpoint, |server| server.identity = identity);
    }
    Ok(())
}
