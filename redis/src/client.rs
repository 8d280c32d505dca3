//! The client, which routes each call to the server that owns its keys, and retries after redirects and failovers.
//!
//! The redis crate's own Cluster and Sentinel clients are not used. `WAITAOF` must follow its write on the same
//! connection, and must not delay claims. Those clients do not guarantee the first, and cannot provide the second.

// The main modules, from routing down to the wire:
// - `topology` maps each hash slot to its primary, and `sentinel` follows the failovers of Sentinels.
// - `link` holds the two connections to one primary.
// - `pipeline` is the task that sends the waiting calls of one connection.
// - `script_run` merges calls of the same script.
//
// The server checks:
// - `check` validates a new link, and `monitor` repeats those checks periodically.
// - `settings`, `memory` and `rollback` detect unsafe settings, a server that is filling up, and lost writes.
// - `safe_writes` tracks which writes a replica has, and which are synced.
// - `access` checks the user's permissions, and whether the server can run the scripts.
// - `doctor` runs the same checks without starting a store.
mod access;
mod cached;
mod call;
pub(crate) mod check;
mod connection;
pub(crate) mod doctor;
pub(crate) mod error;
mod greeting;
mod link;
mod loss_record;
mod memory;
pub(crate) mod monitor;
mod pipeline;
mod rollback;
mod safe_writes;
mod script_run;
mod sentinel;
mod settings;
pub(crate) mod stream;
#[cfg(feature = "tls")]
mod tls;
mod topology;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use einmal::StoreError;
use einmal::store::LocalState;
use redis::{Cmd, FromRedisValue};

use self::cached::Cached;
pub(crate) use self::call::{Call, Reply};
use self::check::Markers;
use self::error::{CallError, Cause};
use self::link::Link;
use self::monitor::Monitor;
use self::rollback::LastWrites;
pub(crate) use self::script_run::MAX_KEYS;
use self::sentinel::Sentinels;
use self::topology::Topology;
use crate::address::Endpoint;
use crate::config::{Placement, RedisConfig};
use crate::keys::{Keys, slot};

/// How many times a call is sent before its error is returned.
const MAX_TRIES: u32 = 6;
/// How many of those tries may find their link broken, silent or connected to a replica.
const MAX_STALE_TRIES: u32 = 3;
/// The delay before a retry while the call's slot is migrating.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long a receipt is retained, as a multiple of `timeout`. A receipt is a key that stores a call's reply, so that
/// a retry does not run the script again. It must outlast all retries of its call, including reconnects.
const RECEIPT_TIMEOUTS: u32 = 100;

#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) config: RedisConfig,
    pub(crate) keys: Keys,
    pub(crate) is_cluster: bool,
    /// The number of consecutive calls that claimed only keys with an outcome.
    pub(crate) duplicate_streak: AtomicU32,
    /// Whether this client has set the marker that `steps.rs` describes.
    pub(crate) has_marked_steps: AtomicBool,
    /// Set if the store connected with `allow_read_only`, and the user can't write.
    pub(crate) read_only_reason: Option<String>,
    topology: Cached<Topology>,
    /// If set, it provides the current topology in place of `topology`.
    sentinels: Option<Sentinels>,
    links: Mutex<BTreeMap<Endpoint, Arc<Cached<Link>>>>,
    markers: Markers,
    /// Whether the server has the record of a loss that nobody has accepted.
    has_recorded_loss: AtomicBool,
    local: LocalState,
    monitor: Monitor,
    last_writes: LastWrites,
    /// Whether the store reported itself as durable when it connected.
    pub(crate) is_durable: bool,
    has_started: bool,
}

/// A try that has failed, and the route that it took.
struct FailedTry {
    topology: Arc<Topology>,
    failure: CallError,
    /// `None` if the link could not be opened.
    link: Option<Arc<Link>>,
}

/// The node to which a server has redirected a call.
struct Redirect {
    endpoint: Endpoint,
    /// Whether it is an `ASK` redirect, which applies only to this call.
    is_ask: bool,
}

impl Client {
    fn new(config: RedisConfig, local: LocalState, topology: Topology) -> Self {
        let placement = config.placement.unwrap_or(if topology.is_cluster() {
            Placement::ById
        } else {
            Placement::OneNode
        });
        let keys = Keys::new(&config.prefix, placement);
        let is_cluster = topology.is_cluster();
        Self {
            monitor: Monitor::new(local.health().clone(), &config.prefix),
            local,
            has_recorded_loss: AtomicBool::new(false),
            config,
            keys,
            is_cluster,
            duplicate_streak: AtomicU32::new(0),
            has_marked_steps: AtomicBool::new(false),
            read_only_reason: None,
            topology: Cached::new(topology),
            sentinels: None,
            links: Mutex::default(),
            markers: Markers::default(),
            last_writes: LastWrites::default(),
            is_durable: false,
            has_started: false,
        }
    }

    /// Connects, and determines whether the servers are durable.
    pub(crate) async fn connect(config: RedisConfig, local: LocalState) -> Result<Self, StoreError> {
        let topology = Topology::discover(&config, &[]).await.map_err(CallError::into_error)?;
        let sentinels = Sentinels::start(&config, &topology);
        let mut client = Self { sentinels, ..Self::new(config, local, topology) };
        let is_durable = match check::at_start(&client).await {
            Err(denied) if denied.cause == Cause::Denied && client.config.allow_read_only => {
                (client.read_only_reason, client.links) = (Some(denied.error.to_string()), Mutex::default());
                check::at_start(&client).await.map_err(|failure| match failure.cause {
                    // The user may be meant to write, and lack only one permission for that.
                    Cause::Denied => CallError::misuse(format!(
                        "reading is refused: {}; writing is refused too: {}",
                        failure.error, denied.error
                    )),
                    _ => failure,
                })
            }
            checked => checked,
        };
        client.is_durable = is_durable.map_err(CallError::into_error)?;
        client.has_started = true;
        Ok(client)
    }

    const fn is_read_only(&self) -> bool {
        self.read_only_reason.is_some()
    }

    /// Returns the hash slot of `key`, or 0 outside a Cluster. Only keys in the same slot can share a call.
    pub(crate) fn slot(&self, key: &[u8]) -> u16 {
        if self.is_cluster { slot(key) } else { 0 }
    }

    /// Runs a script on the primary that owns the call's keys.
    pub(crate) async fn call(&self, mut call: Call) -> Result<Reply, CallError> {
        if let Some(reason) = self.read_only_reason.as_ref().filter(|_| call.is_durable) {
            return Err(access::write_refused(reason));
        }
        let slot = call.keys().next().map_or(0, |key| self.slot(key));
        if call.script.has_receipt {
            let ttl = (self.config.timeout * RECEIPT_TIMEOUTS).max(Duration::from_secs(60));
            call.key(self.keys.receipts().find(|receipt| self.slot(receipt) == slot).unwrap_or_default());
            call.argument(ttl.as_millis().to_string());
        }
        let call = Arc::new(call);
        let reply =
            self.send(slot, |link, is_ask_redirect| link.run(Arc::clone(&call), slot, is_ask_redirect)).await;
        reply.map_err(|failure| match &self.read_only_reason {
            Some(reason) if access::is_refused_write(&failure) => access::write_refused(reason),
            _ => failure,
        })
    }

    /// Sends a command to the primary that owns `key`. The command must be safe to send twice.
    pub(crate) async fn command<T: FromRedisValue>(&self, key: &str, command: &Cmd) -> Result<T, CallError> {
        self.send(self.slot(key.as_bytes()), |link, is_ask_redirect| async move {
            link.command(command, is_ask_redirect).await
        })
        .await
    }

    /// Returns the links to all primaries that hold keys of this store.
    pub(crate) async fn links_to_primaries(&self) -> Result<Vec<Arc<Link>>, CallError> {
        let topology = self.topology().await?;
        let mut links = Vec::new();
        for endpoint in &self.primaries(&topology)? {
            links
                .push(self.link(endpoint, &topology).await.inspect_err(|_| self.topology.forget(&topology))?);
        }
        Ok(links)
    }

    /// Returns the primaries that hold keys of this store.
    fn primaries(&self, topology: &Topology) -> Result<Vec<Endpoint>, CallError> {
        Ok(match self.keys.placement {
            Placement::ById => topology.primaries(),
            Placement::OneNode => vec![topology.primary(self.slot(self.keys.named("").as_bytes()))?.clone()],
        })
    }

    /// Runs `send` on the link to the primary of `slot`. Its second argument is whether the call follows an `ASK`
    /// redirect.
    async fn send<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        slot: u16,
        send: impl Fn(Arc<Link>, bool) -> F,
    ) -> Result<T, CallError> {
        self.markers.lost.get().cloned().map_or(Ok(()), Err)?;
        let mut first = None;
        if let Some((topology, link)) = self.cached_route(slot) {
            match self.confirmed(&link, send(Arc::clone(&link), false).await).await {
                Ok(response) => return Ok(response),
                Err(failure) => first = Some(FailedTry { topology, failure, link: Some(link) }),
            }
        }
        // Boxed, so that the retry loop does not enlarge the future of every call.
        Box::pin(self.send_with_retries(slot, send, first)).await
    }

    /// Withholds a response during a Sentinel failover, because the new primary may not have received the write.
    async fn confirmed<T>(&self, link: &Link, response: Result<T, CallError>) -> Result<T, CallError> {
        if let Some(sentinels) = &self.sentinels
            && response.is_ok()
        {
            sentinels.confirm(&link.endpoint).await?;
        }
        response
    }

    /// Returns the route for the common case, in which the topology is fresh and the link is open.
    fn cached_route(&self, slot: u16) -> Option<(Arc<Topology>, Arc<Link>)> {
        let topology =
            self.sentinels.as_ref().map_or_else(|| self.topology.cached(|_| true), Sentinels::settled)?;
        let links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        let link = links.get(topology.primary(slot).ok()?)?.cached(Link::is_open)?;
        Some((topology, link))
    }

    /// Sends a call, reconnecting and following redirects as needed. `first` describes the first try, if it has
    /// already been made and has failed.
    async fn send_with_retries<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        slot: u16,
        send: impl Fn(Arc<Link>, bool) -> F,
        mut first: Option<FailedTry>,
    ) -> Result<T, CallError> {
        let mut redirect = None;
        let mut tries = 0;
        let mut stale_tries = 0;
        loop {
            let result = match first.take() {
                Some(failed) => Err(failed),
                None => self.try_once(slot, redirect.as_ref(), &send).await?,
            };
            let FailedTry { topology, failure, link } = match result {
                Ok(response) => return Ok(response),
                Err(failed) => failed,
            };
            tries += 1;
            let is_stale = matches!(failure.cause, Cause::Disconnected | Cause::Timeout | Cause::Replica);
            if is_stale {
                stale_tries += 1;
                if let Some(link) = &link {
                    link.close();
                }
            }
            if (is_stale || failure.cause == Cause::Moved) && !failure.is_cached {
                self.topology.forget(&topology);
            }
            if tries == MAX_TRIES || stale_tries == MAX_STALE_TRIES {
                return Err(failure);
            }
            redirect = Self::prepare_retry(failure, link.as_deref(), redirect).await?;
        }
    }

    /// Sends a call to the node of `redirect`, or else to the primary of `slot`. The outer error means that there is no
    /// route, so that a retry can't help.
    async fn try_once<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        slot: u16,
        redirect: Option<&Redirect>,
        send: &impl Fn(Arc<Link>, bool) -> F,
    ) -> Result<Result<T, FailedTry>, CallError> {
        let topology = self.topology().await?;
        let endpoint = match redirect {
            Some(redirect) => &redirect.endpoint,
            None => topology.primary(slot).inspect_err(|_| self.topology.forget(&topology))?,
        };
        let link = match self.link(endpoint, &topology).await {
            Ok(link) => link,
            Err(failure) => return Ok(Err(FailedTry { topology, failure, link: None })),
        };
        let is_ask = redirect.is_some_and(|redirect| redirect.is_ask);
        let response = send(Arc::clone(&link), is_ask).await;
        let response = self.confirmed(&link, response).await;
        Ok(response.map_err(|failure| FailedTry { topology, failure, link: Some(link) }))
    }

    /// Returns the redirect for the next try, if it has one, or `failure` if the call must not be sent again.
    async fn prepare_retry(
        failure: CallError,
        link: Option<&Link>,
        previous: Option<Redirect>,
    ) -> Result<Option<Redirect>, CallError> {
        match (&failure.cause, link) {
            (Cause::Ask(other), _) => Ok(Some(Redirect { endpoint: other.clone(), is_ask: true })),
            // Follow the redirect directly, because the node that reports the topology may not know of the move yet.
            (Cause::Moved, Some(_)) => {
                Ok(failure.moved_to.map(|other| Redirect { endpoint: *other, is_ask: false }))
            }
            (Cause::NoScript, Some(link)) => link.load_scripts().await.map(|()| previous),
            (Cause::TryAgain, _) => {
                tokio::time::sleep(RETRY_DELAY).await;
                Ok(None)
            }
            // The call has not run, or is safe to run twice.
            (Cause::Moved | Cause::Replica | Cause::Disconnected, _) => Ok(None),
            _ => Err(failure),
        }
    }

    async fn topology(&self) -> Result<Arc<Topology>, CallError> {
        if let Some(sentinels) = &self.sentinels {
            return Box::pin(sentinels.topology()).await;
        }
        let discover = async |last: Option<Arc<Topology>>| {
            Topology::discover(
                &self.config,
                &last.map(|topology| topology.sample_nodes()).unwrap_or_default(),
            )
            .await
        };
        self.topology.get(|_| true, discover).await.map_err(|failure| self.retryable_login(failure))
    }

    /// Makes a login failure retryable after startup, because valid credentials are refused briefly during a password
    /// rotation.
    fn retryable_login(&self, failure: CallError) -> CallError {
        match failure.cause {
            Cause::Login if self.has_started => {
                CallError::unavailable(Cause::Login, failure.error.to_string())
            }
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
