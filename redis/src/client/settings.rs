//! Reads a server's settings, and evaluates whether they uphold the store's guarantees.
//!
//! A server with an unsafe setting is refused. A setting that cannot be read causes a warning, and the store then
//! does not report itself as durable.

use std::collections::HashMap;

use redis::cmd;

use super::Client;
use super::check::{Guarantees, unless_denied, warn};
use super::connection::Connection;
use super::error::{CallError, Cause};
use super::monitor::Issue;
use super::pipeline::DurabilityWait;
use crate::address::Endpoint;

const OPT_OUT_ADVICE: &str = "or accept the risk with `wait_for_disk(false)`";

/// Whether a server permits `INFO` and `CONFIG GET`. A denied command is not repeated, because each denial is logged
/// on the server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Readable {
    pub(super) info: bool,
    pub(super) config: bool,
}

/// The responses to `INFO` and `CONFIG GET`, where the server gives them.
pub(super) struct Settings {
    info: Option<String>,
    config: Option<HashMap<String, String>>,
    /// `WAITAOF` has failed because the append-only file is off.
    pub(super) has_no_aof: bool,
}

impl Settings {
    pub(super) async fn read(connection: &Connection, readable: Readable) -> Result<Self, CallError> {
        let mut settings = Self { info: None, config: None, has_no_aof: false };
        if readable.info {
            let sections = ["server", "memory", "persistence", "stats", "replication"];
            settings.info = unless_denied(connection.query(cmd("INFO").arg(&sections)).await)?;
        }
        if readable.config {
            settings.config =
                unless_denied(connection.query(cmd("CONFIG").arg("GET").arg("*append*")).await)?;
        }
        Ok(settings)
    }

    pub(super) const fn readable(&self) -> Readable {
        Readable { info: self.info.is_some(), config: self.config.is_some() }
    }

    pub(super) fn info(&self, name: &str) -> Option<&str> {
        self.info.as_deref()?.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
    }

    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.info(name)?.parse().ok()
    }

    fn config(&self, name: &str) -> Option<&str> {
        Some(self.config.as_ref()?.get(name)?.as_str())
    }

    /// Evaluates the settings, reports the result in the store's health, and returns what the server guarantees.
    pub(super) fn evaluate(
        &self,
        client: &Client,
        endpoint: &Endpoint,
        wait: DurabilityWait,
    ) -> Result<Guarantees, CallError> {
        let monitor = &client.monitor;
        monitor.observe(endpoint, self);
        let refusal = self.refusal(client, wait).map(|problem| format!("Redis at {endpoint} {problem}"));
        if monitor.report(Issue::Settings, endpoint, refusal.clone()) && client.has_started {
            tracing::error!(
                "{}; the store refuses all calls until then",
                refusal.as_deref().unwrap_or_default()
            );
        }
        if let Some(refusal) = refusal {
            // Retryable, because an operator can fix these while the program runs.
            return Err(CallError::unavailable(Cause::Other, refusal));
        }

        let crash = self.is_durable(client, endpoint) && wait.disk;
        let weaker = (client.is_durable && !crash).then(|| {
            format!(
                "Redis at {endpoint} was durable when the store connected, and now a power loss can lose outcomes, whose \
                 messages run again: it needs `appendfsync always`, and the commands `INFO`, `CONFIG GET` and `WAITAOF`"
            )
        });
        monitor.report(Issue::Durability, endpoint, weaker);

        let (replicas, needed) = (self.number("connected_slaves"), u64::from(wait.replicas));
        let too_few = replicas.filter(|all| *all < needed).map(|all| {
            format!(
                "Redis at {endpoint} has {all} replicas, but `wait_for_replicas` is {needed}: no outcome is confirmed until enough replicas are connected"
            )
        });
        monitor.report(Issue::Replicas, endpoint, too_few);
        Ok(Guarantees { crash, failover: replicas.is_some_and(|all| needed >= all.max(1)) })
    }

    fn refusal(&self, client: &Client, wait: DurabilityWait) -> Option<String> {
        if let Some(policy) = self.info("maxmemory_policy")
            && policy != "noeviction"
            && self.info("maxmemory") != Some("0")
        {
            return Some(format!(
                "evicts keys ({policy}), so evicted IDs would run again: set `maxmemory-policy noeviction`"
            ));
        }
        let has_no_aof = self.has_no_aof
            || self.info("aof_enabled") == Some("0")
            || self.config("appendonly") == Some("no");
        if wait.disk && has_no_aof {
            return Some(format!(
                "has no append-only file, so IDs that it loses in a restart would run again: set `appendonly yes`, {OPT_OUT_ADVICE}"
            ));
        }
        (client.config.wait_for_disk && self.config("appendfsync") == Some("no")).then(|| {
            format!(
                "never syncs its append-only file, so a power loss can lose half a minute of writes: set `appendfsync always`, {OPT_OUT_ADVICE}"
            )
        })
    }

    /// Returns whether the settings are known to be durable. Warns about settings that are not durable, or are slow.
    fn is_durable(&self, client: &Client, endpoint: &Endpoint) -> bool {
        let warn = |problem: &str| warn(client, format!("Redis at {endpoint} {problem}"));
        let shows_eviction = self.info("maxmemory_policy").is_some();
        if !shows_eviction {
            warn(
                "does not report through `INFO` whether it evicts keys; it needs `maxmemory-policy noeviction`",
            );
        }
        if !client.config.wait_for_disk {
            return false;
        }
        if self.config("no-appendfsync-on-rewrite") == Some("yes") {
            warn("has `no-appendfsync-on-rewrite yes`: no outcome is confirmed while it saves");
        }
        match self.config("appendfsync") {
            // Valkey, and Redis 7.4 without the fix of redis/redis#13793, then answer `WAITAOF` before the sync.
            Some("everysec") => warn(
                "syncs once a second: each outcome waits up to two seconds, and some versions reply before the sync, so the \
                 store does not report itself as durable; set `appendfsync always`",
            ),
            None => warn(
                "does not report its `appendfsync` setting through `CONFIG`, so the store does not report itself as durable",
            ),
            Some(_) => return shows_eviction,
        }
        false
    }
}
