//! Which server is the primary of a slot. The servers of the address are asked, and say what they are.

use std::collections::{BTreeSet, HashMap};
use std::ops::RangeInclusive;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use redis::{FromRedisValue, Value, cmd};
use tokio::time::{Instant, timeout};

use super::connection::Connection;
use super::trouble::{Cause, Trouble};
use crate::address::Place;
use crate::config::RedisConfig;

/// A primary that Sentinels have replaced takes writes for several seconds more, and loses them. So they are asked this often.
const ASK_EVERY: Duration = Duration::from_millis(500);
/// No call goes by what they said so long ago.
const TOO_OLD: Duration = Duration::from_secs(1);
/// Those that were silent the last time are waited for no longer.
const LEAST_PATIENCE: Duration = Duration::from_millis(250);

/// The last question to the Sentinels.
#[derive(Debug)]
pub(super) struct Asked {
    at: Mutex<Instant>,
    /// Held by who asks.
    was_silent: tokio::sync::Mutex<bool>,
}

type Turn<'a> = tokio::sync::MutexGuard<'a, bool>;

impl Asked {
    fn now() -> Self {
        Self { at: Mutex::new(Instant::now()), was_silent: tokio::sync::Mutex::default() }
    }

    fn age(&self) -> Duration {
        self.at.lock().unwrap_or_else(PoisonError::into_inner).elapsed()
    }
}

#[derive(Debug)]
pub(super) enum Map {
    One(Place),
    Watched {
        primary: Place,
        name: String,
        sentinel: Connection,
        asked: Asked,
    },
    /// The ranges are in their order. `nodes` has the replicas too.
    Cluster {
        ranges: Vec<(RangeInclusive<u16>, Place)>,
        nodes: Vec<Place>,
    },
}

impl Map {
    /// The first that knows decides. `known` are asked beside the address's.
    pub(super) async fn discover(config: &RedisConfig, known: &[Place]) -> Result<Self, Trouble> {
        let places: BTreeSet<_> = config.address.places.iter().chain(known).collect();
        let (mut answers, mut worst) = (
            places.into_iter().map(|place| Self::as_told_by(config, place)).collect::<FuturesUnordered<_>>(),
            None,
        );
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(Self::One(primary)) => {
                    // Processes would choose differently, and each run what the other has done.
                    let mut others = answers.filter_map(|answer| std::future::ready(answer.ok()));
                    return match timeout(LEAST_PATIENCE, others.next()).await {
                        Ok(Some(Self::One(other))) => Err(Trouble::unavailable(
                            Cause::Other,
                            format!(
                                "{primary} and {other} are both primaries, and no Cluster: name only one, or make the other its replica"
                            ),
                        )),
                        _ => Ok(Self::One(primary)),
                    };
                }
                Ok(map) => return Ok(map),
                Err(trouble) if worst.as_ref().is_none_or(|worst: &Trouble| worst.error.is_retryable()) => {
                    worst = Some(trouble)
                }
                Err(_) => {}
            }
        }
        Err(worst.unwrap_or_else(Trouble::odd))
    }

    async fn as_told_by(config: &RedisConfig, place: &Place) -> Result<Self, Trouble> {
        let (connection, hello) = Connection::open(config, place).await?;
        match (&*hello.mode, &*hello.role) {
            ("cluster", _) => cluster(&connection).await,
            ("sentinel", _) => {
                let name = name_of_primary(config, &connection).await?;
                let primary = primary_of(&connection, &name).await?;
                Ok(Self::Watched { primary, name, sentinel: connection, asked: Asked::now() })
            }
            _ if config.address.primary.is_some() => {
                Err(Trouble::misuse(format!("the address names a primary, and {place} is no Sentinel")))
            }
            (_, "replica") => Err(replica(place)),
            _ => Ok(Self::One(place.clone())),
        }
    }

    pub(super) const fn is_cluster(&self) -> bool {
        matches!(self, Self::Cluster { .. })
    }

    pub(super) fn primary(&self, slot: u16) -> Result<&Place, Trouble> {
        match self {
            Self::One(primary) | Self::Watched { primary, .. } => Ok(primary),
            Self::Cluster { ranges, .. } => {
                let found = ranges
                    .get(ranges.partition_point(|(range, _)| *range.end() < slot))
                    .filter(|(range, _)| range.contains(&slot));
                found.map(|(_, place)| place).ok_or_else(|| {
                    Trouble::unavailable(Cause::Other, format!("no node of the Cluster has the slot {slot}"))
                })
            }
        }
    }

    pub(super) fn is_primary(&self, place: &Place, slot: u16) -> bool {
        self.primary(slot).is_ok_and(|primary| primary == place)
    }

    pub(super) fn primaries(&self) -> Vec<Place> {
        match self {
            Self::One(primary) | Self::Watched { primary, .. } => vec![primary.clone()],
            Self::Cluster { ranges, .. } => {
                ranges.iter().map(|(_, place)| place.clone()).collect::<BTreeSet<_>>().into_iter().collect()
            }
        }
    }

    /// Some who can be asked when those of the address are gone.
    pub(super) fn known(&self) -> Vec<Place> {
        let Self::Cluster { nodes, .. } = self else { return Vec::new() };
        rand::seq::IndexedRandom::sample(nodes.as_slice(), &mut rand::rng(), 4).cloned().collect()
    }

    pub(super) fn is_fresh(&self) -> bool {
        !matches!(self, Self::Watched { asked, .. } if asked.age() >= ASK_EVERY)
    }

    /// Where it is time to ask the Sentinels. One caller does, and the others go on; but after a pause all wait for it.
    pub(super) async fn turn_to_ask(&self) -> Option<Turn<'_>> {
        let Self::Watched { asked, .. } = self else { return None };
        let age = asked.age();
        match age {
            _ if age < ASK_EVERY => None,
            _ if age < TOO_OLD => asked.was_silent.try_lock().ok(),
            _ => Some(asked.was_silent.lock().await),
        }
    }

    /// What Sentinels say now, where that may differ. Without any of them it stays as it is.
    pub(super) async fn newer(&self, config: &RedisConfig, was_silent: &mut bool) -> Option<Self> {
        let Self::Watched { primary, name, sentinel, asked } = self else { return None };
        if asked.age() < ASK_EVERY {
            return None;
        }
        let patience = if *was_silent { LEAST_PATIENCE } else { LEAST_PATIENCE.max(config.timeout / 5) };
        // So it stays if this caller gives up.
        *was_silent = true;
        let newer = match timeout(patience, primary_of(sentinel, name)).await {
            Ok(Ok(said)) => Ok((said != *primary).then(|| Self::Watched {
                primary: said,
                name: name.clone(),
                sentinel: sentinel.clone(),
                asked: Asked::now(),
            })),
            _ => timeout(patience, Self::discover(config, &[])).await.map(Result::ok),
        };
        *was_silent = newer.is_err();
        let newer = newer.ok().flatten();
        if newer.is_none() {
            *asked.at.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        }
        newer
    }
}

pub(super) fn replica(place: &Place) -> Trouble {
    Trouble::unavailable(
        Cause::Replica,
        format!("Redis at {place} is a replica: give the address of its primary, or of its Sentinels"),
    )
}

async fn name_of_primary(config: &RedisConfig, sentinel: &Connection) -> Result<String, Trouble> {
    if let Some(name) = &config.address.primary {
        return Ok(name.clone());
    }
    let primaries: Vec<HashMap<String, String>> = sentinel.ask(cmd("SENTINEL").arg("MASTERS")).await?;
    let names: Vec<_> = primaries.into_iter().filter_map(|mut primary| primary.remove("name")).collect();
    match <[_; 1]>::try_from(names) {
        Ok([only]) => Ok(only),
        Err(names) => Err(Trouble::misuse(format!(
            "the Sentinel at {} watches {names:?}: end the address with `?master=` and one of them",
            sentinel.place
        ))),
    }
}

async fn primary_of(sentinel: &Connection, name: &str) -> Result<Place, Trouble> {
    let found: Option<(String, u16)> =
        sentinel.ask(cmd("SENTINEL").arg("GET-MASTER-ADDR-BY-NAME").arg(name)).await?;
    let unknown = || {
        Trouble::misuse(format!(
            "the Sentinel at {} watches no primary of the name in the address",
            sentinel.place
        ))
    };
    found.map(|(host, port)| Place { host, port }).ok_or_else(unknown)
}

async fn cluster(connection: &Connection) -> Result<Map, Trouble> {
    let node = |value: Value| {
        let mut parts = value.into_sequence().ok()?.into_iter();
        // A node that does not know its own address means the one that it was reached by.
        let host =
            String::from_redis_value(parts.next()?).ok().filter(|host| !host.is_empty() && host != "?");
        Some(Place {
            host: host.unwrap_or_else(|| connection.place.host.clone()),
            port: u16::from_redis_value(parts.next()?).ok()?,
        })
    };
    let (mut ranges, mut nodes) = (Vec::new(), BTreeSet::new());
    for range in connection.ask::<Vec<Value>>(cmd("CLUSTER").arg("SLOTS")).await? {
        let mut parts = range.into_sequence().map_err(|_| Trouble::odd())?.into_iter();
        let mut number = || connection.read::<u16>(parts.next().unwrap_or_default());
        let (slots, places) = (number()?..=number()?, parts.filter_map(node).collect::<Vec<_>>());
        ranges.extend(places.first().map(|primary| (slots, primary.clone())));
        nodes.extend(places);
    }
    if ranges.is_empty() {
        return Err(Trouble::unavailable(
            Cause::Other,
            format!("Redis at {} is of a Cluster that has no slots yet", connection.place),
        ));
    }
    ranges.sort_by_key(|(range, _)| *range.start());
    Ok(Map::Cluster { ranges, nodes: nodes.into_iter().collect() })
}
