//! Records how many IDs each scope adds to the store, for the [projection](super::projection) of its size.
//!
//! The counts are stored, so that they include all replicas and survive restarts. A busy process appends a new version
//! of its [`Segment`] once a minute, and an idle process writes nothing. Readers use the latest version of each
//! segment, so a repeated write counts nothing twice.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::forecast::{Forecast, PERIOD, Rates};
use super::projection::{HISTORY_DAYS, Projection, STEP, Series, Usage, step_at};
use crate::error::StoreError;
use crate::store::system_tables::{Row, Table};
use crate::store::timed::TimedStore;

const GROWTH: Table<Segment> = Table::new("growth");
const WRITE_EVERY: Duration = Duration::from_secs(60);
/// A process that has just started writes only once it has this many IDs, so a short script leaves no rows.
const MIN_IDS: u64 = 100;
const STEPS_PER_SEGMENT: u64 = 48;
const MAX_AGE: Duration = Duration::from_secs(HISTORY_DAYS * 86_400);
/// Further scopes of one process are counted together, under an empty name.
const MAX_SCOPES: usize = 64;

/// The number of IDs that each scope has stored since the last update, with their retention.
#[derive(Default)]
pub(super) struct NewIds(Mutex<BTreeMap<Arc<str>, (u64, Duration)>>);

impl NewIds {
    pub(super) fn count(&self, scope: &Arc<str>, retention: Duration) {
        let mut scopes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let has_slot = scopes.len() < MAX_SCOPES || scopes.contains_key(scope);
        let (ids, longest) =
            scopes.entry(if has_slot { Arc::clone(scope) } else { Arc::default() }).or_default();
        (*ids, *longest) = (*ids + 1, retention.max(*longest));
    }
}

/// What one process has added during a few hours.
#[derive(Clone, Serialize, Deserialize)]
struct Segment {
    id: u64,
    version: u64,
    first_step: u64,
    first_usage: Usage,
    usage: Usage,
    scopes: BTreeMap<String, Series>,
    #[serde(default)]
    warned_rates: Rates,
}

/// The part of the maintenance task that stores the counts and reads those of other processes.
#[derive(Default)]
pub(super) struct Recorder {
    segment: Option<Segment>,
    total_ids: u64,
    has_changed: bool,
    has_written: bool,
    started_at: Option<Duration>,
    synced_at: Option<Duration>,
    read_in_step: Option<u64>,
    /// The segments as they were last read. On a store without a queue, they are the earlier ones of this process.
    known: Vec<Segment>,
    pub(super) projection: Option<Projection>,
}

impl Recorder {
    /// Takes over what the previous process knew, so that its warnings continue. A shared store is not read, because
    /// its replicas restart one at a time.
    async fn resume(&mut self, store: &TimedStore, usage: Usage, forecast: &mut Forecast) {
        if store.capabilities().shared || store.queue().is_none() {
            return;
        }
        // The first regular read follows in a minute, and logs its error.
        let Ok(rows) = GROWTH.read(store).await else { return };
        self.projection = project(store, &current(&rows), usage, first_incomplete_step(store));
        let recent = rows.last().filter(|row| row.age < PERIOD);
        if let Some(segment) = recent.and_then(|row| row.value.as_ref()) {
            forecast.resume(segment.warned_rates);
        }
    }

    pub(super) async fn update(
        &mut self,
        store: &TimedStore,
        new_ids: &NewIds,
        usage: Usage,
        forecast: &mut Forecast,
    ) {
        if self.started_at.is_none() {
            self.resume(store, usage, forecast).await;
        }
        let now = store.clock.monotonic();
        let wall = store.clock.wall();
        let step = step_at(wall, Duration::ZERO);
        self.collect(new_ids, step, usage);
        if let Some(segment) = &mut self.segment {
            segment.warned_rates = forecast.rates();
        }
        let started_at = *self.started_at.get_or_insert(now);
        if now.saturating_sub(self.synced_at.unwrap_or(started_at)) < WRITE_EVERY {
            return;
        }
        self.synced_at = Some(now);
        self.has_changed &= self.total_ids >= MIN_IDS || now.saturating_sub(started_at) >= STEP;
        let end = first_incomplete_step(store);
        if store.queue().is_some()
            && let Err(error) = self.sync(store, end).await
        {
            // An unavailable or full store has a health issue of its own.
            tracing::debug!(%error, "the rate of new IDs could not be recorded");
        }
        self.known.extend(self.segment.take_if(|own| step.abs_diff(own.first_step) >= STEPS_PER_SEGMENT));
        let max_steps = MAX_AGE.as_secs() / STEP.as_secs() + STEPS_PER_SEGMENT;
        self.known.retain(|segment| step.abs_diff(segment.first_step) <= max_steps);
        let segments = latest_versions(self.known.iter().chain(&self.segment));
        self.projection = project(store, &segments, usage, end);
    }

    fn collect(&mut self, new_ids: &NewIds, step: u64, usage: Usage) {
        let counted = std::mem::take(&mut *new_ids.0.lock().unwrap_or_else(PoisonError::into_inner));
        for (scope, (ids, retention)) in counted {
            let segment = self.segment.get_or_insert_with(|| Segment {
                id: rand::random(),
                version: 0,
                first_step: step,
                first_usage: usage,
                usage,
                scopes: BTreeMap::new(),
                warned_rates: Rates::default(),
            });
            (segment.version, segment.usage) = (segment.version + 1, usage);
            let has_slot = segment.scopes.len() < MAX_SCOPES || segment.scopes.contains_key(&*scope);
            let series = segment.scopes.entry(if has_slot { &*scope } else { "" }.to_owned()).or_default();
            series.retention_seconds = series.retention_seconds.max(retention.as_secs());
            *series.ids.entry(step).or_default() += ids;
            (self.total_ids, self.has_changed) = (self.total_ids + ids, true);
        }
    }

    async fn sync(&mut self, store: &TimedStore, step: u64) -> Result<(), StoreError> {
        if let Some(segment) = self.segment.as_ref().filter(|_| self.has_changed) {
            GROWTH.append(store, segment).await?;
            (self.has_changed, self.has_written) = (false, true);
        }
        if self.read_in_step == Some(step) {
            return Ok(());
        }
        let rows = GROWTH.read(store).await?;
        (self.known, self.read_in_step) = (current(&rows).into_iter().cloned().collect(), Some(step));
        if !std::mem::take(&mut self.has_written) {
            return Ok(());
        }
        let versions: BTreeMap<_, _> =
            self.known.iter().map(|segment| (segment.id, segment.version)).collect();
        let is_replaced = |segment: &Segment| versions.get(&segment.id) > Some(&segment.version);
        let obsolete =
            rows.iter().filter(|row| row.age >= MAX_AGE || row.value.as_ref().is_some_and(is_replaced));
        let numbers: Vec<_> = obsolete.map(|row| row.number).collect();
        GROWTH.remove(store, &numbers).await
    }
}

/// Returns the first step whose counts some process may not have written yet.
fn first_incomplete_step(store: &TimedStore) -> u64 {
    step_at(store.clock.wall(), WRITE_EVERY * 3 / 2)
}

fn current(rows: &[Row<Segment>]) -> Vec<&Segment> {
    latest_versions(rows.iter().filter(|row| row.age < MAX_AGE).filter_map(|row| row.value.as_ref()))
}

/// Returns the latest version of each segment, in the order of `all`.
fn latest_versions<'a>(all: impl Iterator<Item = &'a Segment>) -> Vec<&'a Segment> {
    let mut all: Vec<_> = all.enumerate().collect();
    all.sort_by_key(|(index, segment)| std::cmp::Reverse((segment.id, segment.version, *index)));
    all.dedup_by_key(|(_, segment)| segment.id);
    all.sort_by_key(|(index, _)| *index);
    all.into_iter().map(|(_, segment)| segment).collect()
}

fn project(store: &TimedStore, segments: &[&Segment], usage: Usage, end: u64) -> Option<Projection> {
    let mut scopes = BTreeMap::<_, Series>::new();
    for (scope, series) in segments.iter().flat_map(|segment| &segment.scopes) {
        let sum = scopes.entry(scope).or_default();
        // The latest retention counts, so a deployment that changes it changes the projection immediately.
        sum.retention_seconds = series.retention_seconds;
        for (step, ids) in &series.ids {
            let total = sum.ids.entry(*step).or_default();
            *total = total.saturating_add(*ids);
        }
    }
    // A full store takes no new IDs, so the rate from before that counts.
    let last_step = *scopes.values().filter_map(|series| series.ids.keys().next_back()).max()?;
    let end = if usage.is_full() { end.min(last_step) } else { end };
    let earlier = segments.iter().min_by_key(|segment| segment.first_step)?.first_usage;
    Projection::new(scopes.values(), end, usage, usage.bytes_per_id(earlier, store.capabilities().name))
}

/// Projects from the stored rows alone. The limits are those of the last writer, because an operator's handle to the
/// store has limits of its own.
pub(crate) async fn read_projection(store: &TimedStore) -> Result<Option<Projection>, StoreError> {
    let rows = GROWTH.read(store).await?;
    let segments = current(&rows);
    Ok(segments.last().and_then(|last| project(store, &segments, last.usage, first_incomplete_step(store))))
}
