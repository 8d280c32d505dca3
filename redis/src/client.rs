//! Takes a call to the server that has its keys, and again where that has changed.
//!
//! Not the crate's own Cluster and Sentinel clients: `WAITAOF` must follow its write on one connection and hold up no claim,
//! and they neither promise the one nor can the other.

// The `map` says which server has a slot. A `link` to it has two connections, each a `lane` for `run`s. A new one is `checked`.
// The `monitor` repeats that check periodically, with `settings`, `memory` and `rollback`.
mod cached;
mod call;
pub(crate) mod check;
mod connection;
mod lane;
mod link;
mod map;
mod memory;
pub(crate) mod monitor;
mod rollback;
mod run;
mod settings;
pub(crate) mod stream;
pub(crate) mod trouble;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use einmal::StoreError;
use einmal::worker::HealthCell;
use redis::{Cmd, FromRedisValue};

use self::cached::Cached;
pub(crate) use self::call::{Call, Reply};
use self::check::{Marks, Promise};
use self::link::Link;
use self::map::Map;
use self::monitor::Monitor;
use self::rollback::LastWrites;
pub(crate) use self::run::MOST_KEYS;
use self::trouble::{Cause, Trouble};
use crate::address::Place;
use crate::config::{Placement, RedisConfig};
use crate::keys::{Keys, slot};

/// How often a call is sent before its caller hears of it; and the wait before that, where a slot is on its way.
const MOST_TRIES: u32 = 6;
const BETWEEN_TRIES: Duration = Duration::from_millis(20);
/// A receipt is kept for so many times the `timeout`. It must outlast all tries of its call, with their connecting.
const RECEIPT_TIMEOUTS: u32 = 100;

#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) config: RedisConfig,
    pub(crate) keys: Keys,
    pub(crate) is_cluster: bool,
    /// How many calls in a row have claimed only keys that were done.
    pub(crate) repeats: AtomicU32,
    map: Cached<Map>,
    links: Mutex<BTreeMap<Place, Arc<Cached<Link>>>>,
    marks: Marks,
    monitor: Monitor,
    last_writes: LastWrites,
    /// Whether the store called itself durable when it connected.
    is_durable: bool,
    has_started: bool,
}

impl Client {
    /// Also finds what the servers promise.
    pub(crate) async fn connect(
        config: RedisConfig,
        health: HealthCell,
    ) -> Result<(Self, Promise), StoreError> {
        let map = Map::discover(&config, &[]).await.map_err(Trouble::into_error)?;
        let placement =
            config.placement.unwrap_or(if map.is_cluster() { Placement::ById } else { Placement::OneNode });
        let (keys, is_cluster) = (Keys::new(&config.prefix, placement), map.is_cluster());
        let mut client = Self {
            monitor: Monitor::new(health, &config.prefix),
            config,
            keys,
            is_cluster,
            repeats: AtomicU32::new(0),
            map: Cached::of(map),
            links: Mutex::default(),
            marks: Marks::default(),
            last_writes: LastWrites::default(),
            is_durable: false,
            has_started: false,
        };
        let promise = check::at_start(&client).await.map_err(Trouble::into_error)?;
        (client.has_started, client.is_durable) = (true, promise.crash);
        Ok((client, promise))
    }

    /// Keys of one slot can be in one call.
    pub(crate) fn slot(&self, key: &[u8]) -> u16 {
        if self.is_cluster { slot(key) } else { 0 }
    }

    pub(crate) async fn call(&self, mut call: Call) -> Result<Reply, Trouble> {
        let slot = call.keys().next().map_or(0, |key| self.slot(key));
        if call.script.has_receipt {
            let kept_for = (self.config.timeout * RECEIPT_TIMEOUTS).max(Duration::from_secs(60));
            call.key(self.keys.receipts().find(|receipt| self.slot(receipt) == slot).unwrap_or_default());
            call.argument(kept_for.as_millis().to_string());
        }
        let call = Arc::new(call);
        self.send(slot, |link, is_asked| link.run(Arc::clone(&call), slot, is_asked)).await
    }

    /// A command that can be sent twice, for the server that has `key`.
    pub(crate) async fn command<T: FromRedisValue>(&self, key: &str, command: &Cmd) -> Result<T, Trouble> {
        self.send(
            self.slot(key.as_bytes()),
            |link, is_asked| async move { link.command(command, is_asked).await },
        )
        .await
    }

    /// The links to all servers that have keys of this store.
    pub(crate) async fn all(&self) -> Result<Vec<Arc<Link>>, Trouble> {
        let (map, mut links) = (self.map().await?, Vec::new());
        for place in &self.primaries(&map)? {
            links.push(self.link(place, &map).await.inspect_err(|_| self.map.forget(&map))?);
        }
        Ok(links)
    }

    /// The servers that have keys of this store.
    fn primaries(&self, map: &Map) -> Result<Vec<Place>, Trouble> {
        Ok(match self.keys.placement {
            Placement::ById => map.primaries(),
            Placement::OneNode => vec![map.primary(self.slot(self.keys.named("").as_bytes()))?.clone()],
        })
    }

    async fn send<T, F: Future<Output = Result<T, Trouble>>>(
        &self,
        slot: u16,
        send: impl Fn(Arc<Link>, bool) -> F,
    ) -> Result<T, Trouble> {
        self.marks.lost.get().cloned().map_or(Ok(()), Err)?;
        let mut first = None;
        if let Some((map, link)) = self.known_way(slot) {
            match send(Arc::clone(&link), false).await {
                Ok(answer) => return Ok(answer),
                Err(trouble) => first = Some((map, trouble, Some(link))),
            }
        }
        // In a box: else the future of every call would have room for it.
        Box::pin(self.send_anew(slot, send, first)).await
    }

    /// As a rule nobody has to be asked, and no connection made.
    fn known_way(&self, slot: u16) -> Option<(Arc<Map>, Arc<Link>)> {
        let map = self.map.good(Map::is_fresh)?;
        let links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        let link = links.get(map.primary(slot).ok()?)?.good(Link::is_open)?;
        Some((map, link))
    }

    /// `first` is the try that has failed already, if any.
    async fn send_anew<T, F: Future<Output = Result<T, Trouble>>>(
        &self,
        slot: u16,
        send: impl Fn(Arc<Link>, bool) -> F,
        mut first: Option<(Arc<Map>, Trouble, Option<Arc<Link>>)>,
    ) -> Result<T, Trouble> {
        // Where a node has sent it, and whether for this once.
        let (mut sent_on, mut tries, mut breaks) = (None, 0, 0);
        loop {
            let (map, trouble, link) = match first.take() {
                Some(failed) => failed,
                None => {
                    let map = self.map().await?;
                    let (is_asked, place) = match &sent_on {
                        Some((place, is_asked)) => (*is_asked, place),
                        None => (false, map.primary(slot).inspect_err(|_| self.map.forget(&map))?),
                    };
                    match self.link(place, &map).await {
                        Ok(link) => match send(Arc::clone(&link), is_asked).await {
                            Ok(answer) => return Ok(answer),
                            Err(trouble) => (map, trouble, Some(link)),
                        },
                        Err(trouble) => (map, trouble, None),
                    }
                }
            };
            let is_stale = matches!(trouble.cause, Cause::Broken | Cause::Silent | Cause::Replica);
            link.iter().filter(|_| is_stale).for_each(|link| link.close());
            if (is_stale || trouble.cause == Cause::Moved) && !trouble.is_remembered {
                self.map.forget(&map);
            }
            (tries, breaks) = (tries + 1, breaks + u32::from(is_stale));
            sent_on = match (&trouble.cause, &link) {
                _ if tries == MOST_TRIES || breaks > 2 => return Err(trouble),
                (Cause::Ask(other), _) => Some((other.clone(), true)),
                // The node that tells of all slots may not know it yet.
                (Cause::Moved, Some(_)) => trouble.moved_to.map(|other| (*other, false)),
                (Cause::NoScript, Some(link)) => link.load_scripts().await.map(|()| sent_on)?,
                (Cause::Soon, _) => {
                    tokio::time::sleep(BETWEEN_TRIES).await;
                    None
                }
                // It has not run, or can run twice.
                (Cause::Moved | Cause::Replica | Cause::Broken, _) => None,
                _ => return Err(trouble),
            };
        }
    }

    async fn map(&self) -> Result<Arc<Map>, Trouble> {
        let map = self.last_map().await?;
        let Some(mut turn) = map.turn_to_ask().await else { return Ok(Arc::clone(&map)) };
        // Who had the turn before may have found a newer one.
        let last = self.last_map().await?;
        if !Arc::ptr_eq(&last, &map) {
            return Ok(last);
        }
        Ok(Box::pin(map.newer(&self.config, &mut turn)).await.map_or(last, |newer| self.map.set(newer)))
    }

    async fn last_map(&self) -> Result<Arc<Map>, Trouble> {
        let discover = async |last: Option<Arc<Map>>| {
            Map::discover(&self.config, &last.map(|map| map.known()).unwrap_or_default()).await
        };
        self.map.get(|_| true, discover).await.map_err(|trouble| self.passing(trouble))
    }

    /// A login that has worked is refused while its password is being changed.
    fn passing(&self, trouble: Trouble) -> Trouble {
        match trouble.cause {
            Cause::Login if self.has_started => Trouble::unavailable(Cause::Login, trouble.error.to_string()),
            _ => trouble,
        }
    }

    async fn link(&self, place: &Place, map: &Map) -> Result<Arc<Link>, Trouble> {
        let cached = {
            let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
            match links.get(place) {
                Some(cached) => Arc::clone(cached),
                None => {
                    let primaries = map.primaries();
                    links.retain(|other, _| primaries.contains(other));
                    Arc::clone(links.entry(place.clone()).or_default())
                }
            }
        };
        let link = cached.get(Link::is_open, async |_| Link::open(self, place, map).await).await;
        link.map_err(|trouble| self.passing(trouble))
    }
}
