//! Reads a server's settings, and evaluates whether they uphold the store's guarantees.
//!
//! A server with an unsafe setting is refused. A setting that cannot be read causes a warning, and the store then
//! does not report itself as durable.

use std::cmp::Ordering;
use std::collections::HashMap;

use einmal::check::{Finding, Severity};
use redis::{Cmd, FromRedisValue, cmd};

use super::Client;
use super::check::{IsDurable, log_warnings, unless_rejected};
use super::connection::Connection;
use super::error::{CallError, Cause};
use super::monitor::Issue;
use super::pipeline::DurabilityWait;
use crate::address::Endpoint;
use crate::config::RedisConfig;

const COMMAND_LINE: &str =
    "`redis-server --appendonly yes --appendfsync always --maxmemory-policy noeviction`";
const OPT_OUT_ADVICE: &str =
    "to try Einmal without durability, add `wait_for_disk(false)` to `RedisConfig::builder`";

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
    has_no_aof: bool,
    /// A command has had an unusual reply, which an outage can explain too.
    is_incomplete: bool,
    /// The commands that the next check should send.
    pub(super) readable: Readable,
}

/// Sends `command` if it `is_permitted`, and clears that flag if the server denies it or does not support it.
async fn ask<T: FromRedisValue>(
    connection: &Connection,
    command: &Cmd,
    is_permitted: &mut bool,
) -> Result<Option<T>, CallError> {
    if !*is_permitted {
        return Ok(None);
    }
    match unless_rejected(connection.query(command).await) {
        // This is either temporary, or a hosted service's own wording for a disabled command.
        Err(failure) if failure.is_rejection => Ok(None),
        response => response.inspect(|value| *is_permitted = value.is_some()),
    }
}

/// Turns every failure into `None`, unless the connection can't be used for the store's calls either.
fn unless_outage<T>(response: Result<T, CallError>) -> Result<Option<T>, CallError> {
    match response {
        Err(failure @ CallError { cause: Cause::Disconnected | Cause::Timeout | Cause::Replica, .. }) => {
            Err(failure)
        }
        response => Ok(response.ok()),
    }
}

impl Settings {
    /// Fails only if the server does not reply, or has become a replica. After any other failure, its settings are
    /// unknown.
    pub(super) async fn read(connection: &Connection, mut readable: Readable) -> Result<Self, CallError> {
        // The default sections have every field that is needed, and some servers accept no list of sections.
        let info = unless_outage(ask(connection, &cmd("INFO"), &mut readable.info).await)?;
        let config = ask(connection, cmd("CONFIG").arg("GET").arg("*append*"), &mut readable.config).await;
        let config = unless_outage(config)?;
        let is_incomplete = info.is_none() || config.is_none();
        Ok(Self {
            info: info.flatten(),
            config: config.flatten(),
            has_no_aof: false,
            is_incomplete,
            readable,
        })
    }

    /// Reads the settings on a new connection, and tries the commands that wait for durability. Also returns how writes
    /// can wait, and a finding for each command that is refused.
    pub(super) async fn probe(
        config: &RedisConfig,
        connection: &Connection,
    ) -> Result<(Self, DurabilityWait, Vec<Finding>), CallError> {
        let mut settings =
            Self::read(connection, Readable { info: true, config: config.wait_for_disk }).await?;
        let endpoint = &connection.endpoint;
        let mut findings = Vec::new();
        let mut wait = DurabilityWait {
            disk: config.wait_for_disk,
            local: !config.aof_on_replicas,
            replicas: config.wait_for_replicas,
            timeout: config.timeout,
        };
        // Both probes wait for 0 replicas, and for at most 1 ms.
        if wait.disk {
            match connection.query::<(u32, u32)>(cmd("WAITAOF").arg(&[u32::from(wait.local), 0, 1])).await {
                Ok(_) => {}
                Err(failure) if failure.mentions(&["appendonly"]) => settings.has_no_aof = true,
                Err(failure) if failure.is_unsupported() => {
                    let found = format!(
                        "Redis at {endpoint} has no `WAITAOF`, so outcomes are confirmed before they are on disk"
                    );
                    findings.push(Finding::warning(
                        "durability",
                        found,
                        "check what its provider guarantees",
                    ));
                    wait.disk = false;
                }
                Err(failure) if failure.cause == Cause::Denied => {
                    findings.push(Finding::failed("permissions", failure.message(), "add `+waitaof`"))
                }
                Err(failure) => return Err(failure),
            }
        }
        if wait.replicas > 0
            && connection
                .query::<u32>(cmd("WAIT").arg(&[0, 1]))
                .await
                .is_err_and(|failure| failure.is_unsupported())
        {
            let found =
                format!("Redis at {endpoint} has no `WAIT`, so it can't confirm that replicas have a write");
            findings.push(Finding::failed("replication", found, "set `wait_for_replicas` to 0"));
        }
        Ok((settings, wait, findings))
    }

    pub(super) fn info(&self, name: &str) -> Option<&str> {
        self.info.as_deref()?.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
    }

    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.info(name)?.parse().ok()
    }

    /// Returns a line such as `ip=10.0.0.2,port=6379,state=online,offset=42` for each replica.
    pub(super) fn replicas(&self) -> impl Iterator<Item = &str> {
        (0..u16::MAX).map_while(|index| self.info(&format!("slave{index}")))
    }

    pub(super) fn config(&self, name: &str) -> Option<&str> {
        Some(self.config.as_ref()?.get(name)?.as_str())
    }

    /// Evaluates the settings, reports the result in the store's health, and returns whether the server is durable.
    pub(super) fn evaluate(
        &self,
        client: &Client,
        endpoint: &Endpoint,
        wait: DurabilityWait,
    ) -> Result<IsDurable, CallError> {
        let monitor = &client.monitor;
        let mut findings = self.findings(&client.config, endpoint, wait);
        // An outage is no change of the settings, so it must not be reported as one.
        let may_be_outage = self.is_incomplete && client.has_started;
        monitor.server(endpoint, |server| {
            if may_be_outage {
                let unchecked = findings.extract_if(.., |finding| finding.severity == Severity::Unchecked);
                let unchecked: Vec<_> = unchecked.map(|finding| finding.check).collect();
                findings.extend(server.failures.drain(..).filter(|last| unchecked.contains(&last.check)));
            }
            server.failures = findings.iter().filter(|finding| finding.is_failure()).cloned().collect();
        });
        let has_figures = !may_be_outage || self.info.is_some();
        if has_figures {
            monitor.observe(endpoint, self);
            client.local.record_max_memory(self.number("maxmemory").unwrap_or_default());
        }
        let refusal = log_warnings(client, &findings);
        if monitor.report(Issue::Settings, endpoint, refusal.clone()) && client.has_started {
            tracing::error!(
                "{}; the store refuses all calls until then",
                refusal.as_deref().unwrap_or_default()
            );
        }
        if let Some(refusal) = refusal {
            return Err(CallError::misconfigured(Cause::Other, refusal));
        }

        let is_checked = wait.disk && wait.local && self.info("maxmemory_policy").is_some();
        let is_durable = is_checked && self.config("appendfsync") == Some("always");
        if is_checked && self.config("appendfsync") == Some("everysec") {
            client.local.record_late_syncs();
        }
        let weaker = (client.is_durable && !is_durable).then(|| {
            format!(
                "Redis at {endpoint} was durable when the store connected, and now a power loss can lose outcomes, whose \
                 messages run again: it needs `appendfsync always`, and the commands `INFO`, `CONFIG GET` and `WAITAOF`"
            )
        });
        if !may_be_outage {
            monitor.report(Issue::Durability, endpoint, weaker);
        }

        if has_figures {
            let too_few = self.replication(endpoint, wait).filter(Finding::is_failure);
            monitor.report(Issue::Replicas, endpoint, too_few.map(|finding| finding.to_string()));
        }
        Ok(is_durable)
    }

    /// Returns the findings on eviction and persistence. A failure among them makes the store refuse the server.
    pub(super) fn findings(
        &self,
        config: &RedisConfig,
        endpoint: &Endpoint,
        wait: DurabilityWait,
    ) -> Vec<Finding> {
        let mut findings = vec![self.eviction()];
        if config.wait_for_disk {
            findings.push(self.persistence(wait));
            if self.config("no-appendfsync-on-rewrite") == Some("yes") {
                let found = "has `no-appendfsync-on-rewrite yes`, so no outcome is confirmed while it saves";
                findings.push(Finding::warning("durability", found, "set it to `no`"));
            }
        }
        for finding in &mut findings {
            finding.found = format!("Redis at {endpoint} {}", finding.found);
        }
        findings
    }

    fn eviction(&self) -> Finding {
        match self.info("maxmemory_policy") {
            None => Finding::unchecked(
                "eviction",
                "does not report through `INFO` whether it evicts keys",
                "make sure that it has `maxmemory-policy noeviction`",
            ),
            Some(policy) if policy != "noeviction" && self.info("maxmemory") != Some("0") => Finding::failed(
                "eviction",
                format!("evicts keys ({policy}), so evicted IDs would run again"),
                "set `maxmemory-policy noeviction`",
            ),
            Some(_) => Finding::passed("eviction", "never evicts keys"),
        }
    }

    fn persistence(&self, wait: DurabilityWait) -> Finding {
        let has_no_aof = self.has_no_aof
            || self.info("aof_enabled") == Some("0")
            || self.config("appendonly") == Some("no");
        match self.config("appendfsync") {
            _ if !wait.local => Finding::unchecked(
                "durability",
                "relies on its replicas, whose settings a worker does not monitor, so the store does not report itself as durable",
                "make sure that they have `appendonly yes`, without which no write is confirmed, and `appendfsync always`, \
                 and that a primary that crashes is replaced by a replica",
            ),
            _ if has_no_aof && wait.disk => {
                let replica_advice = match self.number("connected_slaves") {
                    Some(0) => "",
                    _ => {
                        "; if only its replicas have one, set `aof_on_replicas(true)` and `wait_for_replicas(1)`"
                    }
                };
                Finding::failed(
                    "durability",
                    "has no append-only file, so IDs that it loses in a restart would run again",
                    format!(
                        "set `appendonly yes` and `appendfsync always`, as in {COMMAND_LINE}{replica_advice}; {OPT_OUT_ADVICE}"
                    ),
                )
            }
            Some("no") => Finding::failed(
                "durability",
                "never syncs its append-only file, so a power loss can lose half a minute of writes",
                format!("set `appendfsync always`, as in {COMMAND_LINE}; {OPT_OUT_ADVICE}"),
            ),
            _ if has_no_aof => {
                Finding::warning("durability", "has no append-only file", "turn it on if you can")
            }
            Some("always") => Finding::passed("durability", "syncs every write to its append-only file"),
            // Valkey, and Redis 7.4 without the fix of redis/redis#13793, then answer `WAITAOF` before the sync.
            Some("everysec") => Finding::warning(
                "durability",
                "syncs once a second: each outcome and each step waits up to two seconds, so a consumer with a step handles \
                 only about 13 messages or 3 retries a second instead of over a thousand; and some versions reply before \
                 the sync, so the store does not report itself as durable",
                "set `appendfsync always`",
            ),
            _ => Finding::unchecked(
                "durability",
                "does not report its `appendfsync` setting through `CONFIG`, so the store does not report itself as durable",
                "make sure that it syncs every write",
            ),
        }
    }

    /// Compares the number of replicas with `wait_for_replicas`. Returns `None` if there is nothing to compare.
    pub(super) fn replication(&self, endpoint: &Endpoint, wait: DurabilityWait) -> Option<Finding> {
        let all = self.number("connected_slaves")?;
        let needed = u64::from(wait.replicas);
        let plural = if all == 1 { "" } else { "s" };
        let found = format!("Redis at {endpoint} has {all} replica{plural}");
        match all.cmp(&needed) {
            Ordering::Less => Some(Finding::failed(
                "replication",
                format!(
                    "{found}, but `wait_for_replicas` is {needed}: no outcome is confirmed until enough replicas are connected"
                ),
                "restore the replicas, or lower the setting",
            )),
            Ordering::Greater => Some(Finding::warning(
                "replication",
                format!(
                    "{found}, but `wait_for_replicas` is {needed}, so a failover can lose the latest outcomes"
                ),
                format!("set it to {all}, if workers may pause while a replica is unavailable"),
            )),
            Ordering::Equal => (all > 0).then(|| {
                Finding::passed("replication", format!("{found}, and outcomes wait for every replica"))
            }),
        }
    }
}
