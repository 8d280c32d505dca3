//! Topology discovery, which finds the primary of each slot. It asks the servers in the address whether they are
//! standalone servers, Sentinels or Cluster nodes.

use std::collections::{BTreeSet, HashMap};
use std::ops::RangeInclusive;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use redis::{FromRedisValue, Value, cmd};
use tokio::time::timeout;

use super::connection::{Connection, replica_error};
use super::error::{CallError, Cause};
use crate::address::Endpoint;
use crate::config::RedisConfig;

/// How long the other servers in the address have to report that they are primaries too.
const SECOND_PRIMARY_TIMEOUT: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) enum Topology {
    Standalone(Endpoint),
    Sentinel {
        primary: Endpoint,
        name: String,
        /// The Sentinel that responded first.
        sentinel: Endpoint,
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
        let mut responses = endpoints
            .into_iter()
            .map(|endpoint| Self::discover_from(config, endpoint))
            .collect::<FuturesUnordered<_>>();
        let mut worst = None;
        while let Some(response) = responses.next().await {
            match response {
                Ok(Self::Standalone(primary)) => {
                    // With two primaries, processes could choose different ones and repeat each other's work.
                    let mut others = responses.filter_map(|response| std::future::ready(response.ok()));
                    return match timeout(SECOND_PRIMARY_TIMEOUT, others.next()).await {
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
                Err(failure)
                    if worst.as_ref().is_none_or(|worst| relevance(&failure) >= relevance(worst)) =>
                {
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
                Ok(Self::Sentinel { primary, name, sentinel: endpoint.clone() })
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
}

/// Ranks the errors of several servers, so that an unreachable server does not hide what another has explained.
fn relevance(failure: &CallError) -> (bool, bool) {
    (!failure.error.is_retryable(), failure.cause == Cause::Other)
}

async fn monitored_names(sentinel: &Connection) -> Result<Vec<String>, CallError> {
    let primaries: Vec<HashMap<String, String>> = sentinel.query(cmd("SENTINEL").arg("MASTERS")).await?;
    let mut names: Vec<_> = primaries.into_iter().filter_map(|mut primary| primary.remove("name")).collect();
    names.sort();
    Ok(names)
}

async fn name_of_primary(config: &RedisConfig, sentinel: &Connection) -> Result<String, CallError> {
    if let Some(name) = &config.address.primary {
        return Ok(name.clone());
    }
    match <[_; 1]>::try_from(monitored_names(sentinel).await?) {
        Ok([only]) => Ok(only),
        Err(names) => Err(CallError::misuse(format!(
            "the Sentinel at {} monitors {names:?}: add `?master=` with one of these names to the address",
            sentinel.endpoint
        ))),
    }
}

pub(super) async fn primary_of(sentinel: &Connection, name: &str) -> Result<Endpoint, CallError> {
    let found: Option<(String, u16)> =
        sentinel.query(cmd("SENTINEL").arg("GET-MASTER-ADDR-BY-NAME").arg(name)).await?;
    if let Some((host, port)) = found {
        return Ok(Endpoint { host, port });
    }
    // The user may lack the permission to list the names.
    let names = monitored_names(sentinel).await.ok().filter(|names| !names.is_empty());
    let advice = names.map(|names| format!(": set `?master=` to one of {names:?}")).unwrap_or_default();
    Err(CallError::misuse(format!(
        "the Sentinel at {} monitors no primary with the name given in the address{advice}",
        sentinel.endpoint
    )))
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
    let mut ranges = Vec::new();
    let mut nodes = BTreeSet::new();
    for range in connection.query::<Vec<Value>>(cmd("CLUSTER").arg("SLOTS")).await? {
        let mut parts = range.into_sequence().map_err(|_| CallError::unexpected_reply())?.into_iter();
        let mut number = || connection.read::<u16>(parts.next().unwrap_or_default());
        let slots = number()?..=number()?;
        let endpoints = parts.filter_map(node).collect::<Vec<_>>();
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
