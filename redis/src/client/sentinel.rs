//! Follows the primary that the Sentinels name, and holds calls back while they replace it.
//!
//! In a planned failover, the old primary accepts writes for several seconds after its replica was promoted, and then
//! loses them. Only the Sentinel that leads the failover announces its start, about 100 ms before the promotion. So
//! every Sentinel is watched, including those that the address does not list.
//!
//! Invariant: The Redis store confirms nothing while a Sentinel replaces the primary.
//! Tested by `planned_failover_repeats_at_most_the_messages_in_flight`.

pub(super) mod session;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use self::session::{Report, Session};
use super::check::lock;
use super::error::{CallError, Cause};
use super::topology::Topology;
use crate::address::Endpoint;
use crate::config::RedisConfig;

/// How often a Sentinel is polled between its events, and how often an unreachable one is tried.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Once the newest report is this old, as in a process that was suspended, calls wait for the next poll.
const MAX_AGE: Duration = Duration::from_secs(1);
const MIN_POLL_TIMEOUT: Duration = Duration::from_millis(250);
/// How long the last report of a lost Sentinel counts. The others normally catch up with it within 2 s.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(30);

/// The last report of a Sentinel that responds.
#[derive(Debug)]
struct Entry {
    report: Report,
    /// `None` if the report is known to be out of date.
    received_at: Option<Instant>,
    /// When this Sentinel last named another primary. It decides between equal epochs.
    switched_at: Option<Instant>,
}

/// What all Sentinels together report. While none responds, the last primary stays.
#[derive(Debug)]
struct View {
    entries: BTreeMap<Endpoint, Entry>,
    /// The Sentinels in the address. The others may name the primary by an address that the store can't use.
    listed: BTreeSet<Endpoint>,
    topology: Arc<Topology>,
    /// The epoch of the report that `topology` follows.
    epoch: u64,
    /// Since when the best report names another primary at a lower epoch.
    behind_since: Option<Instant>,
    /// The Sentinels that were lost while they led a failover, with the time and the epoch of that moment.
    lost_leaders: BTreeMap<Endpoint, (Instant, u64)>,
    is_failing_over: bool,
}

impl View {
    /// Returns the topology, unless calls must wait.
    fn settled(&self) -> Option<&Arc<Topology>> {
        let mut newest = None;
        for entry in self.entries.values() {
            newest = newest.max(Some(entry.received_at?));
        }
        (!self.is_failing_over && newest.is_none_or(|at| at.elapsed() < MAX_AGE)).then_some(&self.topology)
    }

    fn peers(&self) -> impl Iterator<Item = &Endpoint> {
        self.entries.values().flat_map(|entry| &entry.report.peers).chain(self.lost_leaders.keys())
    }

    /// Replaces the report of `sentinel`, or removes it.
    fn update(&mut self, sentinel: &Endpoint, report: Option<Report>) {
        let last = self.entries.remove(sentinel);
        let now = Some(Instant::now());
        if let Some(report) = report {
            let switched_at = last
                .and_then(|last| if last.report.primary == report.primary { last.switched_at } else { now });
            self.entries.insert(sentinel.clone(), Entry { report, received_at: now, switched_at });
            self.lost_leaders.remove(sentinel);
        } else if last.is_some_and(|last| self.is_leading(&last.report)) {
            self.lost_leaders.insert(sentinel.clone(), (Instant::now(), self.epoch));
        }
        self.choose_primary();
        self.lost_leaders.retain(|_, (at, epoch)| self.epoch <= *epoch && at.elapsed() < CATCH_UP_LIMIT);
        let is_failing_over = !self.lost_leaders.is_empty()
            || self.entries.values().any(|entry| self.is_leading(&entry.report));
        match (std::mem::replace(&mut self.is_failing_over, is_failing_over), is_failing_over) {
            (false, true) => tracing::warn!(
                "the Sentinel at {sentinel} has started a failover; nothing is confirmed until it ends"
            ),
            (true, false) => tracing::warn!(
                "no Sentinel reports the failover any longer or names a new primary, so the store continues on the old one"
            ),
            _ => {}
        }
    }

    fn is_current(&self, report: &Report) -> bool {
        self.topology.is_primary(&report.primary, 0)
    }

    /// Returns whether the Sentinel is replacing the current primary, which it may know by another address.
    fn is_leading(&self, report: &Report) -> bool {
        report.is_failing_over && (self.is_current(report) || report.epoch == self.epoch)
    }

    /// Follows the highest epoch, because the other Sentinels learn of a failover after its leader.
    fn choose_primary(&mut self) {
        let behind_since = self.behind_since.take();
        let candidates = self.entries.iter().filter(|(sentinel, Entry { report, .. })| {
            self.listed.contains(*sentinel) || report.epoch > self.epoch || self.is_current(report)
        });
        let best = candidates.max_by_key(|(sentinel, Entry { report, switched_at, .. })| {
            (report.epoch, self.listed.contains(*sentinel), *switched_at, self.is_current(report))
        });
        let Some((_, Entry { report, .. })) = best else { return };
        if !self.is_current(report) {
            // A Sentinel that lags soon catches up. One that was rebuilt counts from 0 again, and never does.
            let since = behind_since.unwrap_or_else(Instant::now);
            if report.epoch < self.epoch && since.elapsed() < CATCH_UP_LIMIT {
                self.behind_since = Some(since);
                return;
            }
            let primary = report.primary.clone();
            tracing::warn!("the Sentinels have made {primary} the primary, and the store continues there");
            (self.topology, self.is_failing_over) = (Arc::new(Topology::Standalone(primary)), false);
            self.lost_leaders.clear();
        }
        // This can lower the epoch, so that the first failover of rebuilt Sentinels is followed immediately.
        self.epoch = report.epoch;
    }
}

/// The handle of the task that watches the Sentinels. Dropping it ends the task.
#[derive(Debug)]
pub(super) struct Sentinels {
    watcher: Arc<Watcher>,
    task: Mutex<JoinHandle<()>>,
}

impl Sentinels {
    /// Starts watching, if `topology` came from a Sentinel.
    pub(super) fn start(config: &RedisConfig, topology: &Topology) -> Option<Self> {
        let Topology::Sentinel { primary, name, sentinel } = topology else { return None };
        // A failover may be in progress already, so the first calls wait for a full report.
        let report = Report { primary: primary.clone(), epoch: 0, is_failing_over: false, peers: Vec::new() };
        let view = watch::Sender::new(View {
            entries: [(sentinel.clone(), Entry { report, received_at: None, switched_at: None })].into(),
            listed: config.address.endpoints.iter().cloned().collect(),
            topology: Arc::new(Topology::Standalone(primary.clone())),
            epoch: 0,
            behind_since: None,
            lost_leaders: BTreeMap::new(),
            is_failing_over: false,
        });
        let watcher = Arc::new(Watcher { config: config.clone(), name: name.clone(), view });
        Some(Self { task: Mutex::new(tokio::spawn(Arc::clone(&watcher).run())), watcher })
    }

    /// Returns the topology, unless calls must wait.
    pub(super) fn settled(&self) -> Option<Arc<Topology>> {
        self.watcher.view.borrow().settled().cloned()
    }

    /// Returns the topology as soon as no failover is in progress.
    pub(super) async fn topology(&self) -> Result<Arc<Topology>, CallError> {
        self.restart_if_ended();
        let mut changes = self.watcher.view.subscribe();
        let limit = self.watcher.config.timeout;
        drop(timeout(limit, changes.wait_for(|view| view.settled().is_some())).await);
        let view = changes.borrow();
        if view.is_failing_over {
            let problem =
                format!("the Sentinels have not finished their failover within {limit:?}: check their logs");
            return Err(CallError::unavailable(Cause::Other, problem));
        }
        Ok(Arc::clone(&view.topology))
    }

    /// Checks that `endpoint`, which has just responded, remains the primary. If not, the call is sent again, as after
    /// a lost connection.
    pub(super) async fn confirm(&self, endpoint: &Endpoint) -> Result<(), CallError> {
        let topology = match self.settled() {
            Some(topology) => topology,
            None => Box::pin(self.topology()).await?,
        };
        if topology.is_primary(endpoint, 0) {
            return Ok(());
        }
        Err(CallError::unavailable(
            Cause::Disconnected,
            format!("Redis at {endpoint} is no longer the primary"),
        ))
    }

    /// A store can outlive the runtime on which it connected.
    fn restart_if_ended(&self) {
        let mut task = lock(&self.task);
        if task.is_finished() {
            *task = tokio::spawn(Arc::clone(&self.watcher).run());
        }
    }
}

impl Drop for Sentinels {
    fn drop(&mut self) {
        lock(&self.task).abort();
    }
}

#[derive(Debug)]
struct Watcher {
    config: RedisConfig,
    name: String,
    view: watch::Sender<View>,
}

impl Watcher {
    async fn run(self: Arc<Self>) {
        let mut changes = self.view.subscribe();
        let mut watched = BTreeSet::new();
        let mut watches = FuturesUnordered::new();
        loop {
            {
                let view = changes.borrow_and_update();
                for sentinel in view.listed.iter().chain(view.entries.keys()).chain(view.peers()) {
                    if watched.insert(sentinel.clone()) {
                        watches.push(self.watch(sentinel.clone()));
                    }
                }
            }
            tokio::select! {
                _ = changes.changed() => {}
                Some(gone) = watches.next() => {
                    watched.remove(&gone);
                }
            }
        }
    }

    /// Watches one Sentinel. Returns it once it is unreachable and no longer listed anywhere.
    async fn watch(&self, sentinel: Endpoint) -> Endpoint {
        let mut is_first_try = true;
        loop {
            let Err(failure) = Box::pin(self.follow(&sentinel)).await;
            if std::mem::take(&mut is_first_try) || self.view.borrow().entries.contains_key(&sentinel) {
                einmal::log_finding!(session::unwatched(&sentinel, &failure));
            }
            self.view.send_modify(|view| view.update(&sentinel, None));
            sleep(POLL_INTERVAL).await;
            let view = self.view.borrow();
            let is_listed = view.listed.iter().chain(view.peers()).any(|other| *other == sentinel);
            if !is_listed && !view.entries.is_empty() {
                return sentinel;
            }
        }
    }

    /// Publishes the reports of one Sentinel until its connection fails.
    async fn follow(&self, sentinel: &Endpoint) -> Result<Infallible, CallError> {
        let (mut session, mut report) = Session::open(&self.config, sentinel, &self.name).await?;
        einmal::log_finding!(session.finding());
        loop {
            // A silent Sentinel must not delay calls for long, unless it is known to be replacing the primary.
            let limit = self.config.timeout / if report.is_failing_over { 1 } else { 5 };
            self.view.send_modify(|view| view.update(sentinel, Some(report)));
            if timeout(POLL_INTERVAL, session.event()).await.is_ok() {
                self.view.send_modify(|view| {
                    if let Some(entry) = view.entries.get_mut(sentinel) {
                        entry.received_at = None;
                    }
                });
            }
            let polled = timeout(limit.max(MIN_POLL_TIMEOUT), session.poll()).await;
            report = polled.map_err(|_| session::timed_out())??;
        }
    }
}
