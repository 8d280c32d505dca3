//! Detects a scope that receives messages from two origins (topics or queues, each on a particular broker). A message
//! from one origin could then be mistaken for a duplicate of a message from the other. `renames` detects the opposite:
//! one origin that feeds two scopes. `id_rules` detects that the IDs of an origin have changed.
//!
//! A *feed* is a pair of a scope and one of its origins. Each flow and job queue has a [`Tracker`], which sees every
//! message and passes each distinct feed to the store's [`Registry`] once per *interval*: a tenth of the retention,
//! between one second and ten minutes. The registry compares the feeds of this process, and exchanges them with other
//! processes through a system table in the store. No message waits for that exchange.

mod feed;
pub(crate) mod id_rules;
mod registry;
mod renames;
mod table;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::feed::Feed;
use self::id_rules::UsedRule;
pub(crate) use self::registry::Registry;
pub(crate) use self::renames::{Sources, StoredFeeds};
use crate::clock::Clock;
use crate::dead_letter::DeadLetter;
use crate::health::{HealthCell, IssueKind};
use crate::message::delivery::{Delivery, Position};
use crate::message::id::Scope;
use crate::message::identify::IdRule;
use crate::message::origin::Origin;
use crate::mode::ModeSwitch;
use crate::process_state::TrackedStore;

/// The maximum number of feeds that one tracker records. Further feeds are ignored.
const MAX_FEEDS: usize = 1024;
/// All feeds of a tracker have the same ID rule, so a few of them are enough to detect a change.
const MAX_ID_RULES: usize = 16;
const MAX_INTERVAL: Duration = Duration::from_secs(600);

/// Observes the origins of one flow or job queue.
#[derive(Debug)]
pub(crate) struct Tracker {
    store: Arc<TrackedStore>,
    clock: Arc<dyn Clock>,
    mode: ModeSwitch,
    retention: Duration,
    /// Whether the user has declared that equal IDs mean the same operation in all origins. The feeds are still
    /// recorded, because other consumers of the scope may not have declared that.
    is_shared: bool,
    sources: Option<Sources>,
    /// Empty for a job queue whose producers choose the IDs.
    pub(crate) id_rule: OnceLock<IdRule>,
    registration: OnceLock<Arc<str>>,
    state: RwLock<TrackerState>,
}

#[derive(Debug, Default)]
struct TrackerState {
    interval_end: Duration,
    /// The hashes of the feeds that were seen in this interval.
    seen: HashSet<u64>,
    /// The feeds, each with the time at which its last keys expire.
    feeds: HashMap<Arc<Feed>, Duration>,
}

/// Where one message comes from.
pub(crate) struct Arrival<'a> {
    pub(crate) scope: &'a Scope,
    pub(crate) position: &'a Position,
    pub(crate) origin: Option<&'a Origin>,
    /// Whether the message's ID contains the name of its topic or queue.
    pub(crate) id_has_source: bool,
}

impl Arrival<'_> {
    fn hash(&self) -> u64 {
        let flags = u64::from(self.id_has_source) | u64::from(self.position.offset().is_some()) << 1;
        let seed = self.origin.map_or(0, |origin| origin.0.hash) ^ flags;
        let seed = xxh3_64_with_seed(self.scope.as_str().as_bytes(), seed);
        xxh3_64_with_seed(self.position.source().as_bytes(), seed)
    }
}

impl Tracker {
    pub(crate) fn new(
        store: Arc<TrackedStore>,
        clock: Arc<dyn Clock>,
        mode: ModeSwitch,
        retention: Duration,
        is_shared: bool,
    ) -> Self {
        Self {
            store,
            clock,
            mode,
            retention,
            is_shared,
            sources: None,
            id_rule: OnceLock::new(),
            registration: OnceLock::new(),
            state: RwLock::default(),
        }
    }

    /// Records that this process runs `scope`, for as long as the tracker lives.
    pub(crate) fn register(&self, scope: &Scope) {
        self.registration.get_or_init(|| self.store.local().register_scope(scope.as_str()));
    }

    /// Returns `false` only if the worker is known not to read the topic or queue of `position`.
    pub(crate) fn may_read(&self, position: &Position) -> bool {
        self.may_read_source(position.source())
    }

    /// Returns `false` if other consumers are declared to share the scope, and their sources can't be told from this one's.
    pub(crate) const fn knows_own_feeds(&self) -> bool {
        self.sources.is_some() || !self.is_shared
    }

    pub(crate) fn may_read_source(&self, name: &str) -> bool {
        self.sources.as_ref().is_none_or(|Sources(is_source)| is_source(name))
    }

    /// Observes a delivery from a broker.
    pub(crate) fn observe_delivery(&self, scope: &Scope, delivery: &Delivery, id_has_source: bool) {
        let arrival =
            Arrival { scope, position: delivery.position(), origin: delivery.origin(), id_has_source };
        // A dead letter that is consumed from its dead-letter queue is the same message as before.
        if self.is_new(&arrival) && delivery.header(DeadLetter::ID_HEADER).next().is_none() {
            self.record(&arrival);
        }
    }

    pub(crate) fn observe(&self, arrival: &Arrival<'_>) {
        if self.is_new(arrival) {
            self.record(arrival);
        }
    }

    /// Marks `health` as degraded while a scope has mixed origins, which lasts until the other origins have been
    /// silent for a day, or their keys have expired.
    pub(crate) fn update_health(&self, health: &HealthCell) {
        let now = self.clock.monotonic();
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let active =
            state.feeds.iter().filter(|(feed, expires)| !self.is_shared && feed.is_active(**expires, now));
        match self.store.local().origins().describe_mix(active.map(|(feed, _)| &**feed), now) {
            // The registry has already logged the warning.
            Some(reason) => health.issue(IssueKind::MixedOrigins).degrade_quietly(reason),
            None => health.issue(IssueKind::MixedOrigins).clear(),
        }
    }

    /// Returns whether the consumer reads several topics or queues, and has not declared that they share their IDs.
    pub(crate) fn may_mix_topics(&self) -> bool {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let first = state.feeds.keys().next().map(|feed| &feed.source);
        let has_other_topic = |feed: &Arc<Feed>| match feed.topic_filters.as_slice() {
            [] => Some(&feed.source) != first,
            [filter] => filter.contains(['+', '#']),
            _ => true,
        };
        !self.is_shared && state.feeds.keys().any(has_other_topic)
    }

    /// Returns whether the arrival must be recorded. This is the only cost for an ordinary message.
    fn is_new(&self, arrival: &Arrival<'_>) -> bool {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let is_unseen = state.seen.len() < MAX_FEEDS && !state.seen.contains(&arrival.hash());
        (is_unseen || self.clock.monotonic() >= state.interval_end) && self.mode.get().uses_store()
    }

    fn record(&self, arrival: &Arrival<'_>) {
        let now = self.clock.monotonic();
        let interval = (self.retention / 10).clamp(Duration::from_secs(1), MAX_INTERVAL);
        // Add two intervals to the feed's lifetime. Later messages in this interval are not recorded, and the row in
        // the store may be half an interval old.
        let feed = Arc::new(Feed::new(arrival, self.retention.saturating_add(2 * interval)));
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        if now >= state.interval_end {
            state.interval_end = now + interval;
            state.seen.clear();
            state.feeds.retain(|_, expires| now < *expires);
        }
        state.seen.insert(arrival.hash());
        let is_first = state.feeds.len() < MAX_ID_RULES && !state.feeds.contains_key(&feed);
        let id_rule = self.id_rule.get().filter(|_| is_first).cloned().map(|rule| UsedRule::new(&feed, rule));
        if state.feeds.len() < MAX_FEEDS || state.feeds.contains_key(&feed) {
            state.feeds.insert(Arc::clone(&feed), now.saturating_add(feed.lifetime));
        }
        drop(state);
        if self.store.local().origins().add_local(feed, id_rule, !self.is_shared, now, interval) {
            table::exchange_in_background(&self.store, &self.clock);
        }
    }
}
