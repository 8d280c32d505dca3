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
mod pipeline;
mod link;
mod topology;
mod memory;
pub(crate) mod monitor;
mod rollback;
mod script_run;
mod settings;
pub(crate) mod stream;
pub(crate) mod error;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use einmal::StoreError;
use einmal::worker::HealthCell;
use redis::{Cmd, FromRedisValue};

use self::cached::Cached;
pub(crate) use self::call::{Call, Reply};
use self::check::{Markers, Guarantees};
use self::link::Link;
use self::topology::Topology;
use self::monitor::Monitor;
use self::rollback::LastWrites;
pub(crate) use self::script_run::MAX_KEYS;
use self::error::{Cause, CallError};
use crate::address::Endpoint;
use crate::config::{Placement, RedisConfig};
use crate::keys::{Keys, slot};

/// How often a call is sent before its caller hears of it; and the wait before that, where a slot is on its way.
const MAX_TRIES: u32 = 6;
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// A receipt is kept for so many times the `timeout`. It must outlast all tries of its call, with their connecting.
const RECEIPT_TIMEOUTS: u32 = 100;

#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) config: RedisConfig,
    pub(crate) keys: Keys,
    pub(crate) is_cluster: bool,
    /// How many calls in a row have claimed only keys that were done.
    pub(crate) duplicate_streak: AtomicU32,
    topology: Cached<Topology>,
    links: Mutex<BTreeMap<Endpoint, Arc<Cached<Link>>>>,
    markers: Markers,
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
    ) -> Result<(Self, Guarantees), StoreError> {
        let topology = Topology::discover(&config, &[]).await.map_err(CallError::into_error)?;
        let placement =
            config.placement.unwrap_or(if topology.is_cluster() { Placement::ById } else { Placement::OneNode });
        let (keys, is_cluster) = (Keys::new(&config.prefix, placement), topology.is_cluster());
        let mut client = Self {
            monitor: Monitor::new(health, &config.prefix),
            config,
            keys,
            is_cluster,
            duplicate_streak: AtomicU32::new(0),
            topology: Cached::new(topology),
            links: Mutex::default(),
            markers: Markers::default(),
            last_writes: LastWrites::default(),
            is_durable: false,
            has_started: false,
        };
        let guarantees = check::at_start(&client).await.map_err(CallError::into_error)?;
        (client.has_started, client.is_durable) = (true, guarantees.crash);
        Ok((client, guarantees))
    }

    /// Keys of one slot can be in one call.
    pub(crate) fn slot(&self, key: &[u8]) -> u16 {
        if self.is_cluster { slot(key) } else { 0 }
    }

    pub(crate) async fn call(&self, mut call: Call) -> Result<Reply, CallError> {
        let slot = call.keys().next().map_or(0, |key| self.slot(key));
        if call.script.has_receipt {
            let ttl = (self.config.timeout * RECEIPT_TIMEOUTS).max(Duration::from_secs(60));
            call.key(self.keys.receipts().find(|receipt| self.slot(receipt) == slot).unwrap_or_default());
            call.argument(ttl.as_millis().to_string());
        }
        let call = Arc::new(call);
        self.send(slot, |link, is_ask_redirect| link.run(Arc::clone(&call), slot, is_ask_redirect)).await
    }

    /// A command that can be sent twice, for the server that has `key`.
    pub(crate) async fn command<T: FromRedisValue>(&self, key: &str, command: &Cmd) -> Result<T, CallError> {
        self.send(
            self.slot(key.as_bytes()),
            |link, is_ask_redirect| async move { link.command(command, is_ask_redirect).await },
        )
        .await
    }

    /// The links to all servers that have keys of this store.
    pub(crate) async fn all(&self) -> Result<Vec<Arc<Link>>, CallError> {
        let (topology, mut links) = (self.topology().await?, Vec::new());
        for endpoint in &self.primaries(&topology)? {
            links.push(self.link(endpoint, &topology).await.inspect_err(|_| self.topology.forget(&topology))?);
        }
        Ok(links)
    }

    /// The servers that have keys of this store.
    fn primaries(&self, topology: &Topology) -> Result<Vec<Endpoint>, CallError> {
        Ok(match self.keys.placement {
            Placement::ById => topology.primaries(),
            Placement::OneNode => vec![topology.primary(self.slot(self.keys.named("").as_bytes()))?.clone()],
        })
    }

    async fn send<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        slot: u16,
        send: impl Fn(Arc<Link>, bool) -> F,
    ) -> Result<T, CallError> {
        self.markers.lost.get().cloned().map_or(Ok(()), Err)?;
        let mut first = None;
        if let Some((topology, link)) = self.cached_route(slot) {
            match send(Arc::clone(&link), false).await {
                Ok(response) => return Ok(response),
                Err(failure) => first = Some((topology, failure, Some(link))),
            }
        }
        // In a box: else the future of every call would have room for it.
        Box::pin(self.send_with_retries(slot, send, first)).await
    }

    /// As a rule nobody has to be asked, and no connection made.
    fn cached_route(&self, slot: u16) -> Option<(Arc<Topology>, Arc<Link>)> {
        let topology = self.topology.cached(Topology::is_fresh)?;
        let links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        let link = links.get(topology.primary(slot).ok()?)?.cached(Link::is_open)?;
        Some((topology, link))
    }

    /// `first` is the try that has failed already, if any.
    async fn send_with_retries<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        slot: u16,
        send: impl Fn(Arc<Link>, bool) -> F,
        mut first: Option<(Arc<Topology>, CallError, Option<Arc<Link>>)>,
    ) -> Result<T, CallError> {
        // Where a node has sent it, and whether for this once.
        let (mut redirect, mut tries, mut stale_tries) = (None, 0, 0);
        loop {
            let (topology, failure, link) = match first.take() {
                Some(failed) => failed,
                None => {
                    let topology = self.topology().await?;
                    let (is_ask_redirect, endpoint) = match &redirect {
                        Some((endpoint, is_ask_redirect)) => (*is_ask_redirect, endpoint),
                        None => (false, topology.primary(slot).inspect_err(|_| self.topology.forget(&topology))?),
                    };
                    match self.link(endpoint, &topology).await {
                        Ok(link) => match send(Arc::clone(&link), is_ask_redirect).await {
                            Ok(response) => return Ok(response),
                            Err(failure) => (topology, failure, Some(link)),
                        },
                        Err(failure) => (topology, failure, None),
                    }
                }
            };
            let is_stale = matches!(failure.cause, Cause::Disconnected | Cause::Timeout | Cause::Replica);
            link.iter().filter(|_| is_stale).for_each(|link| link.close());
            if (is_stale || failure.cause == Cause::Moved) && !failure.is_cached {
                self.topology.forget(&topology);
            }
            (tries, stale_tries) = (tries + 1, stale_tries + u32::from(is_stale));
            redirect = match (&failure.cause, &link) {
                _ if tries == MAX_TRIES || stale_tries > 2 => return Err(failure),
                (Cause::Ask(other), _) => Some((other.clone(), true)),
                // The node that tells of all slots may not know it yet.
                (Cause::Moved, Some(_)) => failure.moved_to.map(|other| (*other, false)),
                (Cause::NoScript, Some(link)) => link.load_scripts().await.map(|()| redirect)?,
                (Cause::TryAgain, _) => {
                    tokio::time::sleep(RETRY_DELAY).await;
                    None
                }
                // It has not run, or can run twice.
                (Cause::Moved | Cause::Replica | Cause::Disconnected, _) => None,
                _ => return Err(failure),
            };
        }
    }

    async fn map(&self) -> Result<Arc<Topology>, CallError> {
        let topology = self.cached_topology().await?;
        let Some(mut guard) = topology.poll_guard().await else { return Ok(Arc::clone(&topology)) };
        // Who had the turn before may have found a newer one.
        let last = self.cached_topology().await?;
        if !Arc::ptr_eq(&last, &topology) {
            return Ok(last);
        }
        Ok(Box::pin(topology.refreshed(&self.config, &mut guard)).await.map_or(last, |refreshed| self.topology.set(refreshed)))
    }

    async fn cached_topology(&self) -> Result<Arc<Topology>, CallError> {
        let discover = async |last: Option<Arc<Topology>>| {
            Topology::discover(&self.config, &last.map(|topology| topology.known()).unwrap_or_default()).await
        };
        self.topology.get(|_| true, discover).await.map_err(|failure| self.retryable_login(failure))
    }

    /// A login that has worked is refused while its password is being changed.
    fn retryable_login(&self, failure: CallError) -> CallError {
        match failure.cause {
            Cause::Login if self.has_started => CallError::unavailable(Cause::Login, failure.error.to_string()),
            _ => failure,
        }
    }

    async fn link(&self, endpoint: &Endpoint, topology: &Topology) -> Result<Arc<Link>, CallError> {
        let cached = {
            let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
            match links.get(endpoint) {
                Some(cached) => Arc::clone(cached),
                None => {
                    let primaries = topology.primaries();
                    links.retain(|other, _| primaries.contains(other));
                    Arc::clone(links.entry(endpoint.clone()).or_default())
                }
            }
        };
        let link = cached.get(Link::is_open, async |_| Link::open(self, endpoint, topology).await).await;
        link.map_err(|failure| self.retryable_login(failure))
    }
}
