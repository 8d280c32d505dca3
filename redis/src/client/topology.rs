//! Topology discovery, which finds the primary of each slot. It asks the servers in the address whether they are
//! standalone servers, Sentinels or Cluster nodes.

use std::collections::{BTreeSet, HashMap};
use std::ops::RangeInclusive;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use redis::{FromRedisValue, Value, cmd};
use tokio::time::{Instant, timeout};

use super::connection::Connection;
use super::error::{CallError, Cause};
use crate::address::Endpoint;
use crate::config::RedisConfig;

/// How often the Sentinels are polled. A replaced primary accepts writes for several more seconds, and then loses
/// them.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Once the last poll is this old, calls wait for a new one.
const MAX_AGE: Duration = Duration::from_secs(1);
/// The shortest timeout for a poll of the Sentinels. It applies if the previous poll timed out.
const MIN_POLL_TIMEOUT: Duration = Duration::from_millis(250);

/// The state of the last poll of the Sentinels.
#[derive(Debug)]
pub(super) struct SentinelPoll {
    at: Mutex<Instant>,
    /// Whether that poll timed out. The lock is held by the caller that is polling.
    timed_out: tokio::sync::Mutex<bool>,
}

type PollGuard<'a> = tokio::sync::MutexGuard<'a, bool>;

impl SentinelPoll {
    fn now() -> Self {
        Self { at: Mutex::new(Instant::now()), timed_out: tokio::sync::Mutex::default() }
    }

    fn age(&self) -> Duration {
        self.at.lock().unwrap_or_else(PoisonError::into_inner).elapsed()
    }
}

#[derive(Debug)]
pub(super) enum Topology {
    Standalone(Endpoint),
    Sentinel {
        primary: Endpoint,
        name: String,
        sentinel: Connection,
        last_poll: SentinelPoll,
    },
    /// The ranges are sorted. `nodes` includes the replicas.
    Cluster {
        ranges: Vec<(RangeInclusive<u16>, Endpoint)>,
        nodes: Vec<Endpoint>,
    },
}

impl Topology {
    /// Asks the servers in the address and in `known` concurrently. The first one that knows the topology decides.
    pub(super) async fn discover(config: &RedisConfig, known: &[Endpoint]) -> Result<Self, CallError> {
        let endpoints: BTreeSet<_> = config.address.endpoints.iter().chain(known).collect();
        let (mut responses, mut worst) = (
            endpoints
                .into_iter()
                .map(|endpoint| Self::discover_from(config, endpoint))
                .collect::<FuturesUnordered<_>>(),
            None,
        );
        while let Some(response) = responses.next().await {
            match response {
                Ok(Self::Standalone(primary)) => {
                    // With two primaries, processes could choose different ones and repeat each other's work.
                    let mut others = responses.filter_map(|response| std::future::ready(response.ok()));
                    return match timeout(MIN_POLL_TIMEOUT, others.next()).await {
                        Ok(Some(Self::Standalone(other))) => Err(CallError::unavailable(
                            Cause::Other,
                            format!(
                                "{primary} and {other} are both primaries and do not form a Cluster: list only one, or make the other its replica"
                            ),
                        )),
                        _ => Ok(Self::Standalone(primary)),
                    };
                }
                Ok(topology) => return Ok(topology),
                Err(failure) if worst.as_ref().is_none_or(|worst: &CallError| worst.error.is_retryable()) => {
                    worst = Some(failure)
                }
                Err(_) => {}
            }
        }
        Err(worst.unwrap_or_else(CallError::unexpected_reply))
    }

    async fn discover_from(config: &RedisConfig, endpoint: &Endpoint) -> Result<Self, CallError> {
        let (connection, hello) = Connection::open(config, endpoint).await?;
        match (&*hello.mode, &*hello.role) {
            ("cluster", _) => cluster(&connection).await,
            ("sentinel", _) => {
                let name = name_of_primary(config, &connection).await?;
                let primary = primary_of(&connection, &name).await?;
                Ok(Self::Sentinel { primary, name, sentinel: connection, last_poll: SentinelPoll::now() })
            }
            _ if config.address.primary.is_some() => Err(CallError::misuse(format!(
                "the address has a `master` name, but {endpoint} is not a Sentinel"
            ))),
            (_, "replica") => Err(replica_error(endpoint)),
            _ => Ok(Self::Standalone(endpoint.clone())),
        }
    }

    pub(super) const fn is_cluster(&self) -> bool {
        matches!(self, Self::Cluster { .. })
    }

    pub(super) fn primary(&self, slot: u16) -> Result<&Endpoint, CallError> {
        match self {
            Self::Standalone(primary) | Self::Sentinel { primary, .. } => Ok(primary),
            Self::Cluster { ranges, .. } => {
                let found = ranges
                    .get(ranges.partition_point(|(range, _)| *range.end() < slot))
                    .filter(|(range, _)| range.contains(&slot));
                found.map(|(_, endpoint)| endpoint).ok_or_else(|| {
                    CallError::unavailable(
                        Cause::Other,
                        format!("no node of the Cluster has the slot {slot}"),
                    )
                })
            }
        }
    }

    pub(super) fn is_primary(&self, endpoint: &Endpoint, slot: u16) -> bool {
        self.primary(slot).is_ok_and(|primary| primary == endpoint)
    }

    pub(super) fn primaries(&self) -> Vec<Endpoint> {
        match self {
            Self::Standalone(primary) | Self::Sentinel { primary, .. } => vec![primary.clone()],
            Self::Cluster { ranges, .. } => ranges
                .iter()
                .map(|(_, endpoint)| endpoint.clone())
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect(),
        }
    }

    /// Returns a sample of Cluster nodes, to ask if the nodes in the address are gone.
    pub(super) fn sample_nodes(&self) -> Vec<Endpoint> {
        let Self::Cluster { nodes, .. } = self else { return Vec::new() };
        rand::seq::IndexedRandom::sample(nodes.as_slice(), &mut rand::rng(), 4).cloned().collect()
    }

    pub(super) fn is_fresh(&self) -> bool {
        !matches!(self, Self::Sentinel { last_poll, .. } if last_poll.age() >= POLL_INTERVAL)
    }

    /// Returns the right to poll the Sentinels, if a poll is due. Normally one caller polls while the others
    /// continue. Once the last result is older than [`MAX_AGE`], all callers wait.
    pub(super) async fn poll_guard(&self) -> Option<PollGuard<'_>> {
        let Self::Sentinel { last_poll, .. } = self else { return None };
        let age = last_poll.age();
        match age {
            _ if age < POLL_INTERVAL => None,
            _ if age < MAX_AGE => last_poll.timed_out.try_lock().ok(),
            _ => Some(last_poll.timed_out.lock().await),
        }
    }

    /// Polls the Sentinels, and returns a new topology if it may have changed. If no Sentinel responds, the current
    /// topology stays.
    pub(super) async fn refreshed(&self, config: &RedisConfig, timed_out: &mut bool) -> Option<Self> {
        let Self::Sentinel { primary, name, sentinel, last_poll } = self else { return None };
        if last_poll.age() < POLL_INTERVAL {
            return None;
        }
        let poll_timeout =
            if *timed_out { MIN_POLL_TIMEOUT } else { MIN_POLL_TIMEOUT.max(config.timeout / 5) };
        // Set this first, so that it stays set if this caller is cancelled.
        *timed_out = true;
        let refreshed = match timeout(poll_timeout, primary_of(sentinel, name)).await {
            Ok(Ok(reported)) => Ok((reported != *primary).then(|| Self::Sentinel {
                primary: reported,
                name: name.clone(),
                sentinel: sentinel.clone(),
                last_poll: SentinelPoll::now(),
            })),
            _ => timeout(poll_timeout, Self::discover(config, &[])).await.map(Result::ok),
        };
        *timed_out = refreshed.is_err();
        let refreshed = refreshed.ok().flatten();
        if refreshed.is_none() {
            *last_poll.at.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        }
        refreshed
    }
}

pub(super) fn replica_error(endpoint: &Endpoint) -> CallError {
    CallError::unavailable(
        Cause::Replica,
        format!("Redis at {endpoint} is a replica: give the address of its primary, or of its Sentinels"),
    )
}

async fn name_of_primary(config: &RedisConfig, sentinel: &Connection) -> Result<String, CallError> {
    if let Some(name) = &config.address.primary {
        return Ok(name.clone());
    }
    let primaries: Vec<HashMap<String, String>> = sentinel.query(cmd("SENTINEL").arg("MASTERS")).await?;
    let names: Vec<_> = primaries.into_iter().filter_map(|mut primary| primary.remove("name")).collect();
    match <[_; 1]>::try_from(names) {
        Ok([only]) => Ok(only),
        Err(names) => Err(CallError::misuse(format!(
            "the Sentinel at {} monitors {names:?}: add `?master=` with one of these names to the address",
            sentinel.endpoint
        ))),
    }
}

async fn primary_of(sentinel: &Connection, name: &str) -> Result<Endpoint, CallError> {
    let found: Option<(String, u16)> =
        sentinel.query(cmd("SENTINEL").arg("GET-MASTER-ADDR-BY-NAME").arg(name)).await?;
    let unknown = || {
        CallError::misuse(format!(
            "the Sentinel at {} monitors no primary with the name given in the address",
            sentinel.endpoint
        ))
    };
    found.map(|(host, port)| Endpoint { host, port }).ok_or_else(unknown)
}

async fn cluster(connection: &Connection) -> Result<Topology, CallError> {
    let node = |value: Value| {
        let mut parts = value.into_sequence().ok()?.into_iter();
        // A node that does not know its own address reports an empty host, meaning the host that it was reached at.
        let host =
            String::from_redis_value(parts.next()?).ok().filter(|host| !host.is_empty() && host != "?");
        Some(Endpoint {
            host: host.unwrap_or_else(|| connection.endpoint.host.clone()),
            port: u16::from_redis_value(parts.next()?).ok()?,
        })
    };
    let (mut ranges, mut nodes) = (Vec::new(), BTreeSet::new());
    for range in connection.query::<Vec<Value>>(cmd("CLUSTER").arg("SLOTS")).await? {
        let mut parts = range.into_sequence().map_err(|_| CallError::unexpected_reply())?.into_iter();
        let mut number = || connection.read::<u16>(parts.next().unwrap_or_default());
        let (slots, endpoints) = (number()?..=number()?, parts.filter_map(node).collect::<Vec<_>>());
        ranges.extend(endpoints.first().map(|primary| (slots, primary.clone())));
        nodes.extend(endpoints);
    }
    if ranges.is_empty() {
        return Err(CallError::unavailable(
            Cause::Other,
            format!("Redis at {} belongs to a Cluster that has no slots yet", connection.endpoint),
        ));
    }
    ranges.sort_by_key(|(range, _)| *range.start());
    Ok(Topology::Cluster { ranges, nodes: nodes.into_iter().collect() })
}
