//! Judges the consumer of a log or queue whose scope the store has never seen. It may be new, but it may also have been
//! renamed, or have lost its store.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::offsets::{OFFSETS, TopicWithOffsets};
use super::start_check::{Stage, store_of};
use crate::check::hazard::{Hazard, HazardKind};
use crate::error::StoreError;
use crate::flow::Flow;
use crate::message::origin::Origin;
use crate::operator::{Operator, OperatorError};
use crate::process_state::hazards::{CheckError, check_confirmed};
use crate::process_state::origins::StoredFeeds;
use crate::store::positions::{self, LogPosition};
use crate::store::system_tables::{Row, Table};
use crate::store::timed::TimedStore;
use crate::worker::lifecycle::cutover::read_cutovers;

const CONSUMERS: Table<FirstStart> = Table::new("consumers");
/// A scope that began this recently, and is running, belongs to the same first deployment.
const FIRST_DEPLOYMENT: Duration = Duration::from_mins(10);

/// A scope that has started on this store. It is stored as JSON, so its field names must not change.
#[derive(Serialize, Deserialize)]
struct FirstStart {
    scope: String,
    sources: Vec<String>,
}

/// Where a consumer would start in a topic or stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogStart {
    /// It has no position, and would read all retained messages.
    Beginning,
    /// At a position that Einmal has committed.
    OwnPosition,
    /// At another program's position, or at the end.
    Elsewhere,
}

/// What an adapter sees of one topic or stream before its consumer reads.
#[derive(Debug)]
pub struct LogSource {
    /// The name of the topic or stream.
    pub name: String,
    /// Where the consumer would start.
    pub start: LogStart,
    /// The first location in the [`Origin`](crate::Origin) of its deliveries.
    pub location: Option<String>,
    /// The ID of a Kafka cluster.
    pub cluster: Option<String>,
    /// The ID of a stream, which does not depend on its server's address.
    pub log: Option<String>,
    /// The consumer's filters. Without any, it reads the whole log.
    pub subjects: Vec<String>,
    /// Returns whether a message can match both filters.
    pub overlap: fn(&str, &str) -> bool,
}

impl LogSource {
    fn shares_subject(&self, others: &[String]) -> bool {
        positions::share_subject(&self.subjects, others, self.overlap)
    }
}

/// The rows that show which scopes have run on a store. Releases up to 0.1.10 wrote only the feeds and the offsets.
struct Traces {
    first_starts: Vec<Row<FirstStart>>,
    positions: Vec<LogPosition>,
    offsets: Vec<TopicWithOffsets>,
    feeds: StoredFeeds,
}

impl Traces {
    async fn read(store: &TimedStore) -> Result<Self, StoreError> {
        let positions = positions::read(store).await?;
        let offsets = OFFSETS.read(store).await?.into_iter().filter_map(|row| row.value).collect();
        let feeds = StoredFeeds::read_with_expired(store).await?;
        // A scope writes this row first, so it is read last. A scope that has just begun then never lacks it.
        Ok(Self { first_starts: CONSUMERS.read(store).await?, positions, offsets, feeds })
    }

    /// Returns the time since the first start of `scope`, if that is recorded.
    fn age_of(&self, scope: &str) -> Option<Duration> {
        age_in(&self.first_starts, scope)
    }

    fn has(&self, scope: &str) -> bool {
        self.age_of(scope).is_some()
            || self.positions.iter().any(|position| position.scope == scope)
            || self.offsets.iter().any(|row| row.scope == scope)
            || self.feeds.has_scope(scope)
    }

    fn has_queue(&self, scope: &str, queue: &str) -> bool {
        let mut starts = self.first_starts.iter().filter_map(|row| row.value.as_ref());
        self.feeds.has_feed(scope, queue)
            || starts.any(|start| start.scope == scope && start.sources.iter().any(|source| source == queue))
    }

    /// Returns the scopes that have consumed messages which `source` would deliver.
    fn consumers_of(&self, source: &LogSource) -> BTreeSet<String> {
        let is_source = |row: &&TopicWithOffsets| {
            source.log.is_none() && row.topic == source.name && row.cluster == source.cluster
        };
        let in_log = || self.positions.iter().filter(|position| Some(&position.log) == source.log.as_ref());
        // A stream's first sequence number is 1.
        let has_progress = |position: &&LogPosition| position.offsets.values().any(|next| *next > 1);
        let mut scopes = self.feeds.consumers_of_log(&source.name, source.location.as_deref());
        scopes.extend(self.offsets.iter().filter(is_source).map(|row| row.scope.clone()));
        scopes.extend(in_log().filter(has_progress).map(|position| position.scope.clone()));
        let is_disjoint = |position: &LogPosition| !source.shares_subject(&position.subjects);
        scopes.retain(|scope| {
            let own: Vec<_> = in_log().filter(|position| position.scope == *scope).collect();
            own.is_empty() || !own.into_iter().all(is_disjoint)
        });
        scopes
    }
}

fn age_in(first_starts: &[Row<FirstStart>], scope: &str) -> Option<Duration> {
    let is_own = |row: &&Row<FirstStart>| row.value.as_ref().is_some_and(|start| start.scope == scope);
    first_starts.iter().filter(is_own).map(|row| row.age).max()
}

/// Returns the time since the first start of `scope`, if that is recorded.
pub(super) async fn first_start_age(store: &TimedStore, scope: &str) -> Result<Option<Duration>, StoreError> {
    Ok(age_in(&CONSUMERS.read(store).await?, scope))
}

/// Passes a scope that is known or is a rebuild. Any other needs a survey.
pub(super) async fn check_without_survey(flow: &Flow) -> Result<Stage, CheckError> {
    let store = store_of(flow);
    let scope = flow.identifier.scope.as_str();
    if !Traces::read(&store).await?.has(scope) {
        if flow.rebuilding.is_none() {
            return Ok(Stage::AwaitsSurvey);
        }
        CONSUMERS.append(&store, &FirstStart { scope: scope.to_owned(), sources: Vec::new() }).await?;
    }
    flow.client.store.local().origins().add_intended(scope);
    Ok(Stage::Passed)
}

/// The store is read after the survey. Another replica that has committed an offset has therefore left its trace.
pub(super) async fn check(flow: &Flow, sources: &[LogSource]) -> Result<Stage, CheckError> {
    let store = store_of(flow);
    let local = flow.client.store.local();
    let scope = flow.identifier.scope.as_str();
    let traces = Traces::read(&store).await?;
    if traces.has(scope) {
        local.origins().add_intended(scope);
        return Ok(Stage::Passed);
    }
    let replayed: Vec<_> = sources.iter().filter(|source| source.start == LogStart::Beginning).collect();
    let others: BTreeSet<_> = replayed.iter().flat_map(|source| traces.consumers_of(source)).collect();
    let hazard = match sources.iter().find(|source| source.start == LogStart::OwnPosition) {
        Some(source) => Some(new_store(scope, source, &traces.consumers_of(source))),
        None => {
            let suspects = without_exempt(flow, &store, &traces, others.clone()).await?;
            let shared = replayed.iter().find(|source| !traces.consumers_of(source).is_disjoint(&suspects));
            shared.map(|source| new_scope(scope, source, &suspects))
        }
    };
    if let Some(hazard) = &hazard {
        // Another replica may have had the confirmation since the first read.
        if !Traces::read(&store).await?.has(scope) {
            check_confirmed(local, hazard, flow.clock.wall()).map_err(CheckError::Hazard)?;
        }
    }
    let sources = sources.iter().map(|source| source.name.clone()).collect();
    CONSUMERS.append(&store, &FirstStart { scope: scope.to_owned(), sources }).await?;
    if hazard.is_some() || !others.is_empty() {
        local.origins().add_intended(scope);
    }
    Ok(Stage::Passed)
}

/// Checks a scope that is new on `queue`, even if it has other sources. Unlike a log, a queue delivers each message to
/// only one of its scopes.
pub(super) async fn check_queue(flow: &Flow, queue: &str, origin: &Origin) -> Result<Stage, CheckError> {
    let store = store_of(flow);
    let scope = flow.identifier.scope.as_str();
    let traces = Traces::read(&store).await?;
    if traces.has_queue(scope, queue) {
        return Ok(Stage::Passed);
    }
    let others = traces.feeds.consumers_of_queue(&flow.identifier.scope, queue, origin);
    let suspects = without_exempt(flow, &store, &traces, others).await?;
    // Another replica may have had the confirmation since the first read.
    if !suspects.is_empty() && !Traces::read(&store).await?.has_queue(scope, queue) {
        let hazard = new_scope_on_queue(scope, queue, &suspects);
        check_confirmed(flow.client.store.local(), &hazard, flow.clock.wall()).map_err(CheckError::Hazard)?;
    }
    CONSUMERS
        .append(&store, &FirstStart { scope: scope.to_owned(), sources: vec![queue.to_owned()] })
        .await?;
    Ok(Stage::Passed)
}

/// Removes the scopes that this one can't have been renamed from.
async fn without_exempt(
    flow: &Flow,
    store: &TimedStore,
    traces: &Traces,
    others: BTreeSet<String>,
) -> Result<BTreeSet<String>, StoreError> {
    let mut suspects = &others - &flow.client.store.local().scopes();
    if suspects.is_empty() {
        return Ok(suspects);
    }
    for cutover in read_cutovers(store).await? {
        suspects.remove(cutover.previous.as_str());
    }
    let is_recent = |scope: &str| traces.age_of(scope).is_some_and(|age| age < FIRST_DEPLOYMENT);
    if store.capabilities().shared && suspects.iter().any(|scope| is_recent(scope)) {
        let running = match Operator::from_timed(store.clone()).worker_status().await {
            Ok(status) => status.reports,
            Err(OperatorError::Store(error)) => return Err(error),
            Err(OperatorError::Invalid(_)) => Vec::new(),
        };
        suspects
            .retain(|scope| !is_recent(scope) || running.iter().all(|worker| worker.scope.as_str() != scope));
    }
    Ok(suspects)
}

fn names(scopes: &BTreeSet<String>) -> String {
    Vec::from_iter(scopes.iter().map(|scope| format!("{scope:?}"))).join(" and ")
}

/// Returns the verb for `others`, and the setting that keeps a renamed consumer's outcomes.
fn verb_and_setting(others: &BTreeSet<String>) -> (&'static str, String) {
    // With another consumer's scope, this one would skip the messages that the other has handled.
    match Vec::from_iter(others).as_slice() {
        [previous] => ("has", format!("`.scope({previous:?})`")),
        _ => ("have", "`.scope` to its own previous scope, never to another consumer's,".to_owned()),
    }
}

fn new_scope_on_queue(scope: &str, queue: &str, others: &BTreeSet<String>) -> Hazard {
    let (verb, scope_setting) = verb_and_setting(others);
    Hazard {
        kind: HazardKind::NewScope,
        name: scope.to_owned(),
        found: format!(
            "the scope {scope:?} is new on the queue {queue:?}, which {} {verb} consumed. Scopes \
             share no outcomes, so a resent message would run again, and the messages that wait in the store would \
             stay behind",
            names(others)
        ),
        repair: format!(
            "If you renamed this consumer, set {scope_setting} or restore its name. A second, independent consumer \
             needs a queue of its own"
        ),
    }
}

fn new_scope(scope: &str, LogSource { name, .. }: &LogSource, others: &BTreeSet<String>) -> Hazard {
    let (verb, scope_setting) = verb_and_setting(others);
    Hazard {
        kind: HazardKind::NewScope,
        name: scope.to_owned(),
        found: format!(
            "the scope {scope:?} is new, and would read {name:?} from its beginning, although {} {verb} consumed it. \
             Scopes share no outcomes, so each of those messages would run again",
            names(others)
        ),
        repair: format!(
            "If you renamed this consumer or its group, restore its name, or set {scope_setting} and copy the old \
             position. To rebuild a projection, set `rebuilds`. A consumer that you have split off needs its own \
             scope and a copy of the old position. A second, independent consumer needs the confirmation"
        ),
    }
}

fn new_store(scope: &str, LogSource { name, .. }: &LogSource, others: &BTreeSet<String>) -> Hazard {
    let or_renamed = match others.is_empty() {
        true => String::new(),
        false => format!(". If you changed the scope, restore it: this store knows {}", names(others)),
    };
    Hazard {
        kind: HazardKind::NewStore,
        name: scope.to_owned(),
        found: format!(
            "Einmal has committed this consumer's offsets in {name:?}, but the store has no trace of the scope \
             {scope:?}. Without the previous store, the messages that waited there for a retry or in the outbox are \
             lost, and resent messages run again"
        ),
        repair: format!(
            "Check the store's path or address, and keep an embedded store on a persistent volume{or_renamed}"
        ),
    }
}
