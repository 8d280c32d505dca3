//! The feeds of a store that this process knows about: its own, and those that it has read from the store.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::feed::{Feed, KeySpace};
use super::id_rules::UsedRule;
use crate::health::IssueKind;

const MAX_KEY_SPACES: usize = 4096;
/// The maximum number of this process's feeds in one key space. Two feeds are enough to detect mixed origins.
const MAX_LOCAL_FEEDS: usize = 16;
/// The number of distinct warnings that are remembered, so that each is logged only once.
const MAX_WARNINGS: usize = 256;

#[derive(Default)]
pub(crate) struct Registry(Mutex<RegistryState>);

#[derive(Default)]
struct RegistryState {
    /// The key spaces that this process writes to.
    key_spaces: HashMap<KeySpace, Vec<KnownFeed>>,
    /// The feeds that still have to be written to the store.
    unwritten: HashSet<Arc<Feed>>,
    /// Those of them that this process writes for the first time.
    new: Vec<Arc<Feed>>,
    /// The ID rules that still have to be compared and written.
    id_rules: Vec<UsedRule>,
    /// Whether the next exchange must also read the feeds of other processes.
    must_read: bool,
    read_at: Duration,
    /// Whether the task that exchanges feeds with the store is running.
    is_exchanging: bool,
    /// The warnings that have been logged.
    warned: HashSet<String>,
    /// The scopes that are new on purpose.
    intended: HashSet<String>,
}

struct KnownFeed {
    feed: Arc<Feed>,
    expires: Duration,
    /// When this process last decided to write the feed to the store, or `None` for a feed of another process.
    recorded_at: Option<Duration>,
    /// Whether the feed belongs to this process, and the user has not declared the origins as shared.
    should_warn: bool,
}

/// The work of one exchange with the store: the feeds to write, and whether to read the stored feeds afterwards.
pub(super) struct Exchange {
    pub(super) write: Vec<Arc<Feed>>,
    /// The feeds to compare with the stored ones before they are written.
    pub(super) new: Vec<Arc<Feed>>,
    pub(super) id_rules: Vec<UsedRule>,
    pub(super) read: bool,
}

impl Registry {
    fn lock(&self) -> MutexGuard<'_, RegistryState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add_intended(&self, scope: &str) {
        self.lock().intended.insert(scope.to_owned());
    }

    pub(super) fn is_intended(&self, scope: &str) -> bool {
        self.lock().intended.contains(scope)
    }

    /// Adds or refreshes a feed of this process. Returns whether the caller must start the exchange with the store.
    pub(super) fn add_local(
        &self,
        feed: Arc<Feed>,
        id_rule: Option<UsedRule>,
        should_warn: bool,
        now: Duration,
        interval: Duration,
    ) -> bool {
        let mut guard = self.lock();
        let key_space = feed.key_space();
        let state = &mut *guard;
        if state.key_spaces.len() >= MAX_KEY_SPACES && !state.key_spaces.contains_key(&key_space) {
            state.key_spaces.retain(|_, known_feeds| known_feeds.iter().any(|known| now < known.expires));
            if state.key_spaces.len() >= MAX_KEY_SPACES {
                return false;
            }
        }
        let known_feeds = state.key_spaces.entry(key_space).or_default();
        known_feeds.retain(|known| now < known.expires);
        let local = || known_feeds.iter().filter(|known| known.recorded_at.is_some());
        let has_capacity = local().count() < MAX_LOCAL_FEEDS || local().any(|known| known.feed == feed);
        if has_capacity && let Some(known) = merge(known_feeds, &feed, now.saturating_add(feed.lifetime)) {
            known.should_warn = should_warn;
            let id_rule = id_rule.filter(|rule| !state.id_rules.contains(rule));
            state.id_rules.extend(id_rule);
            if known.recorded_at.is_none_or(|at| now >= at + interval / 2) {
                state.must_read |= known.recorded_at.is_none() || now >= state.read_at + interval / 2;
                if known.recorded_at.replace(now).is_none() && !state.unwritten.contains(&feed) {
                    state.new.push(Arc::clone(&feed));
                }
                state.unwritten.insert(feed);
            }
        }
        let warning = first_warning(known_feeds, now);
        state.warn(warning);
        let has_work = !state.unwritten.is_empty() || !state.id_rules.is_empty();
        has_work && !std::mem::replace(&mut state.is_exchanging, true)
    }

    /// Adds feeds that were read from the store, each with its remaining lifetime.
    pub(super) fn add_stored(&self, feeds: Vec<(Feed, Duration)>, now: Duration) {
        let mut state = self.lock();
        state.read_at = now;
        for (feed, remaining) in feeds {
            if let Some(known_feeds) = state.key_spaces.get_mut(&feed.key_space()) {
                merge(known_feeds, &Arc::new(feed), now.saturating_add(remaining));
            }
        }
        let warnings: Vec<_> =
            state.key_spaces.values().map(|known_feeds| first_warning(known_feeds, now)).collect();
        warnings.into_iter().for_each(|warning| state.warn(warning));
    }

    /// Returns a warning if one of `feeds` shares its key space with another origin that is still active.
    pub(super) fn describe_mix<'a>(
        &self,
        feeds: impl Iterator<Item = &'a Feed>,
        now: Duration,
    ) -> Option<String> {
        let state = self.lock();
        let describe = |feed: &Feed| {
            let known_feeds = state.key_spaces.get(&feed.key_space())?.iter();
            let active = known_feeds.filter(|known| known.feed.is_active(known.expires, now));
            feed.describe_mix(active.map(|known| &*known.feed))
        };
        feeds.filter_map(describe).min()
    }

    /// Takes the pending work. `None` means that the exchange task must end.
    pub(super) fn next_exchange(&self) -> Option<Exchange> {
        let mut state = self.lock();
        let next = Exchange {
            write: state.unwritten.drain().collect(),
            new: std::mem::take(&mut state.new),
            id_rules: std::mem::take(&mut state.id_rules),
            read: std::mem::take(&mut state.must_read),
        };
        state.is_exchanging = next.read || !next.write.is_empty() || !next.id_rules.is_empty();
        state.is_exchanging.then_some(next)
    }

    /// Requeues the work of a failed exchange.
    pub(super) fn put_back(&self, failed: Exchange) {
        let mut state = self.lock();
        state.unwritten.extend(failed.write);
        state.new.extend(failed.new);
        state.id_rules.extend(failed.id_rules);
        state.must_read |= failed.read;
    }

    /// Records that the exchange task was dropped before it finished. The next new feed starts another task.
    pub(super) fn abandon_exchange(&self) {
        self.lock().is_exchanging = false;
    }

    pub(super) fn is_new_warning(&self, warning: &str) -> bool {
        self.lock().is_new_warning(warning)
    }
}

impl RegistryState {
    fn warn(&mut self, warning: Option<String>) {
        if let Some(warning) = warning.filter(|warning| self.is_new_warning(warning)) {
            tracing::warn!(issue = IssueKind::MixedOrigins.name(), "{warning}");
        }
    }

    /// Remembers `warning`, and returns whether it has not been logged yet.
    fn is_new_warning(&mut self, warning: &str) -> bool {
        if self.warned.len() >= MAX_WARNINGS && !self.warned.contains(warning) {
            self.warned.clear();
        }
        self.warned.insert(warning.to_owned())
    }
}

/// Adds `feed` to the known feeds or extends its expiry time, and returns its entry.
fn merge<'a>(
    known_feeds: &'a mut Vec<KnownFeed>,
    feed: &Arc<Feed>,
    expires: Duration,
) -> Option<&'a mut KnownFeed> {
    if known_feeds.iter().all(|known| known.feed != *feed) {
        known_feeds.push(KnownFeed {
            feed: Arc::clone(feed),
            expires,
            recorded_at: None,
            should_warn: false,
        });
    }
    let known = known_feeds.iter_mut().find(|known| known.feed == *feed)?;
    known.expires = known.expires.max(expires);
    Some(known)
}

fn live(known_feeds: &[KnownFeed], now: Duration) -> impl Iterator<Item = &Feed> {
    known_feeds.iter().filter(move |known| now < known.expires).map(|known| &*known.feed)
}

fn first_warning(known_feeds: &[KnownFeed], now: Duration) -> Option<String> {
    let mut to_warn_about = known_feeds.iter().filter(|known| known.should_warn && now < known.expires);
    to_warn_about.find_map(|known| known.feed.describe_mix(live(known_feeds, now)))
}
