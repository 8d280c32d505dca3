//! Warns of a new scope on an origin that another scope has consumed, because a resent message runs again in it. A
//! consumer of a RabbitMQ queue, or one that would replay its whole log, is refused instead, by `worker/deployment`.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::feed::Feed;
use super::table::{read_all, read_live};
use super::{Arrival, Registry, Tracker};
use crate::check::{Finding, log_finding};
use crate::error::StoreError;
use crate::message::delivery::Position;
use crate::message::id::Scope;
use crate::message::identify::IdRule;
use crate::message::origin::Origin;
use crate::store::timed::TimedStore;

const CHECK: &str = "scope";
/// The maximum number of scopes that a finding names.
const MAX_NAMED: usize = 4;
/// How long the check may delay a worker's start. If the store is slower, the first message causes the warning.
const START_TIMEOUT: Duration = Duration::from_secs(1);

/// Selects the topics or queues of a worker by name.
#[derive(Clone)]
pub(crate) struct Sources(pub(crate) Arc<dyn Fn(&str) -> bool + Send + Sync>);

impl fmt::Debug for Sources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sources")
    }
}

impl Tracker {
    pub(crate) fn with_sources(self, sources: Option<Sources>, id_rule: IdRule) -> Self {
        Self { sources, id_rule: id_rule.into(), ..self }
    }

    /// Logs a warning if the starting worker of `scope` may have been renamed.
    pub(crate) async fn warn_if_new(&self, scope: &Scope) {
        let Some(Sources(is_source)) = self.sources.as_ref().filter(|_| self.mode.get().is_enforced()) else {
            return;
        };
        let store = TimedStore::new(self.store.inner(), Arc::clone(&self.clock), START_TIMEOUT);
        let Ok(stored) = StoredFeeds::read(&store).await else { return };
        let registry = self.store.local().origins();
        stored.warn_if_new(registry, scope.as_str(), |feed| is_source(&feed.source));
    }
}

/// The feeds that workers have recorded in a store, the most recently active first.
pub(crate) struct StoredFeeds(Vec<Feed>);

impl StoredFeeds {
    pub(crate) async fn read(store: &TimedStore) -> Result<Self, StoreError> {
        read_live(store).await.map(Self)
    }

    pub(crate) async fn read_with_expired(store: &TimedStore) -> Result<Self, StoreError> {
        read_all(store).await.map(Self)
    }

    pub(crate) fn has_source(&self, source: &str) -> bool {
        self.0.iter().any(|feed| &*feed.source == source)
    }

    pub(crate) fn has_broker(&self, scope: &Scope) -> bool {
        self.0.iter().any(|feed| feed.scope == scope.as_str() && feed.has_scope_setting())
    }

    pub(crate) fn has_scope(&self, scope: &str) -> bool {
        self.0.iter().any(|feed| feed.scope == scope)
    }

    pub(crate) fn has_feed(&self, scope: &str, source: &str) -> bool {
        self.0.iter().any(|feed| feed.scope == scope && feed.source == source)
    }

    pub(crate) fn consumers_of_log(&self, name: &str, location: Option<&str>) -> BTreeSet<String> {
        self.0.iter().filter(|feed| feed.is_from_log(name, location)).map(|feed| feed.scope.clone()).collect()
    }

    /// Returns the scopes that have consumed the queue which `scope` is about to consume.
    pub(crate) fn consumers_of_queue(&self, scope: &Scope, queue: &str, origin: &Origin) -> BTreeSet<String> {
        let position = Position::in_queue(queue);
        let arrival = Arrival { scope, position: &position, origin: Some(origin), id_has_source: false };
        let own = Feed::new(&arrival, Duration::ZERO);
        let same = self.0.iter().filter(|feed| feed.has_origin() && own.has_messages_of(feed));
        same.map(|feed| feed.scope.clone()).collect()
    }

    pub(crate) fn scopes(&self) -> BTreeSet<Scope> {
        self.0.iter().filter_map(|feed| Scope::stored(&feed.scope)).collect()
    }

    /// Logs a warning, once, if only scopes other than `scope` have consumed an origin.
    pub(super) fn warn_if_new(&self, registry: &Registry, scope: &str, has_origin: impl Fn(&Feed) -> bool) {
        let feeds: Vec<_> = self.0.iter().filter(|feed| has_origin(feed)).collect();
        if let Some(finding) = new_scope(scope, &feeds)
            .filter(|finding| !registry.is_intended(scope) && registry.is_new_warning(&finding.found))
        {
            log_finding!(finding);
        }
    }

    pub(crate) fn check_scope(&self, scope: &str, is_source: impl Fn(&str) -> bool) -> Finding {
        let is_read =
            |feed: &&Feed| feed.topic_filters.iter().chain([&feed.source]).any(|name| is_source(name));
        let feeds: Vec<_> = self.0.iter().filter(is_read).collect();
        new_scope(scope, &feeds).or_else(|| several_scopes(&feeds)).unwrap_or_else(|| {
            if feeds.is_empty() {
                let found = "the store has no record of who has consumed this source";
                return Finding::unchecked(
                    CHECK,
                    found,
                    "if this consumer has run before, make sure that its scope is unchanged",
                );
            }
            Finding::passed(
                CHECK,
                format!(
                    "only the scope {scope:?} has consumed this source, so the worker must keep that scope"
                ),
            )
        })
    }

    pub(crate) fn check_shared_origins(&self) -> Vec<Finding> {
        let mut rest = Vec::from_iter(&self.0);
        let mut findings = Vec::new();
        while let Some(&first) = rest.first() {
            let feeds: Vec<_> =
                rest.extract_if(.., |other| first == *other || first.has_messages_of(other)).collect();
            findings.extend(several_scopes(&feeds));
        }
        findings
    }
}

fn new_scope(scope: &str, feeds: &[&Feed]) -> Option<Finding> {
    let latest = feeds.first().filter(|_| feeds.iter().all(|feed| feed.scope != scope))?;
    let found = format!(
        "the scope {scope:?} is new, and can get the same messages that {latest} delivered to {}. \
         Scopes share no outcomes, so each of those messages runs again if it is delivered to the new scope",
        names(feeds)
    );
    Some(Finding::warning(CHECK, found, advice(latest)))
}

fn several_scopes(feeds: &[&Feed]) -> Option<Finding> {
    let latest = feeds.first()?;
    let earlier = feeds.iter().find(|feed| feed.scope != latest.scope)?;
    let found = format!(
        "each message of {latest} can run once in each of the scopes {}, and the store can't tell whether that is intended",
        names(feeds)
    );
    Some(Finding::unchecked(CHECK, found, advice(earlier)))
}

fn advice(earlier: &Feed) -> String {
    let fix = match earlier.has_scope_setting() {
        true => format!("set `.scope({:?})`", earlier.scope),
        false => "restore its name".to_owned(),
    };
    format!(
        "if you renamed this consumer or its group, {fix} to keep its outcomes. To rebuild a projection, set \
         `rebuilds`. A second, independent consumer, or one that you have split off, must keep its own scope. It needs a \
         confirmation only if its start is refused"
    )
}

fn names(feeds: &[&Feed]) -> String {
    let scopes: BTreeSet<_> = feeds.iter().map(|feed| format!("{:?}", feed.scope)).collect();
    let more = (scopes.len() > MAX_NAMED).then(|| "others".to_owned());
    scopes.into_iter().take(MAX_NAMED).chain(more).collect::<Vec<_>>().join(" and ")
}
