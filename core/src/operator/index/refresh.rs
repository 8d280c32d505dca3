//! Brings the index of one queue up to date: loads its segments, summarizes the dead letters that are in none of them,
//! and merges the segments whose dead letters have mostly been removed.
//!
//! Segments are only added and removed, never changed, so any number of processes can do this concurrently.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;

use futures_util::future::try_join;

use super::segment::{SEGMENT_LEN, Segment, SegmentBuilder};
use super::view::{Slot, View, locate};
use crate::error::StoreError;
use crate::operator::{Operator, Progress, Task};
use crate::store::queue::{Counts, History, Listed, QueueName};
use crate::store::system_tables::{encoding_error, find, index_queue, new_row};

type Result<T> = std::result::Result<T, StoreError>;

/// A segment that provides fewer summaries than this is merged with others.
const MIN_USED: usize = SEGMENT_LEN / 4;

/// The segments of one queue that this process has in memory.
#[derive(Default)]
pub(super) struct Cached {
    /// The segments in the store, by their row number.
    stored: BTreeMap<u64, Arc<Segment>>,
    /// The segments that were built here. One that has been stored is redundant at the next refresh.
    built: Vec<Arc<Segment>>,
}

pub(super) struct Refresh<'a> {
    operator: &'a Operator,
    queue: &'a QueueName,
    cached: &'a mut Cached,
    /// The numbers of dead letters and of stored segments, according to the statistics.
    dead_letters: u64,
    stored: u64,
    may_write: bool,
    builder: SegmentBuilder,
    /// The parts of the new view.
    segments: Vec<Arc<Segment>>,
    slots: Vec<Slot>,
}

impl<'a> Refresh<'a> {
    pub(super) fn new(
        operator: &'a Operator,
        queue: &'a QueueName,
        all: &[Counts],
        cached: &'a mut Cached,
    ) -> Self {
        let count = |queue: &QueueName| find(all, queue).map_or(0, Counts::dead_letters);
        Self {
            operator,
            queue,
            cached,
            dead_letters: count(queue),
            stored: count(&index_queue(queue)),
            may_write: operator.index.may_write(),
            builder: SegmentBuilder::default(),
            segments: Vec::new(),
            slots: Vec::new(),
        }
    }

    pub(super) async fn into_view(mut self) -> Result<View> {
        if self.stored == 0 && self.cached.built.is_empty() {
            self.report(0, self.dead_letters);
        }
        let numbers = self.load().await?;
        self.update(&numbers, false).await?;
        Ok(View::new(self.queue.clone(), self.segments, self.slots))
    }

    /// Updates the stored index. It stops early if a write fails, or if another process is doing the same.
    pub(super) async fn maintain(mut self) -> Result<()> {
        let numbers = self.load().await?;
        self.update(&numbers, true).await
    }

    /// Loads the stored segments, and returns the numbers of the dead letters.
    async fn load(&mut self) -> Result<Vec<u64>> {
        let operator = self.operator;
        let table = index_queue(self.queue);
        let stored = &mut self.cached.stored;
        // Segments are listed first. One that is newer than the dead letters' numbers would seem unused.
        let mut wanted = if self.stored > 0 { operator.numbers(&table).await? } else { Vec::new() };
        stored.retain(|number, _| wanted.binary_search(number).is_ok());
        wanted.retain(|number| !stored.contains_key(number));
        let load_segments = async {
            let mut rows = operator.rows_by_number(&table, wanted.clone());
            for number in wanted {
                let segment = rows.seek(number).await?.and_then(|row| Segment::decode(&row.body));
                stored.extend(segment.map(|segment| (number, Arc::new(segment))));
            }
            Ok(())
        };
        Ok(try_join(operator.numbers(self.queue), load_segments).await?.0)
    }

    async fn update(&mut self, numbers: &[u64], may_stop: bool) -> Result<()> {
        let Cached { stored, built } = &*self.cached;
        self.segments = stored.values().chain(built).cloned().collect();
        let (slots, used) = locate(numbers, &self.segments);
        // What was built earlier is packed again, which fills its last segment and retries failed writes.
        let needs_packing = |(index, used): (usize, usize)| match index < stored.len() {
            true => self.may_write && used < MIN_USED,
            false => self.may_write || used < MIN_USED,
        };
        let is_repacked: Vec<bool> = used.into_iter().enumerate().map(needs_packing).collect();
        let missing: Vec<u64> = numbers
            .iter()
            .zip(&slots)
            .filter_map(|(number, slot)| slot.is_none().then_some(*number))
            .collect();

        let mut done = 0;
        let total = missing.len() as u64;
        let mut rows = self.operator.rows_by_number(self.queue, missing).with_payloads(false);
        self.slots.reserve(numbers.len());
        for (&number, slot) in numbers.iter().zip(slots) {
            match slot {
                Some(slot) if is_repacked.get(slot.segment()) == Some(&false) => self.slots.push(slot),
                Some(slot) => self.repack(slot),
                None => {
                    done += 1;
                    let Some(row) = rows.seek(number).await? else { continue };
                    self.summarize(&row);
                }
            }
            if self.builder.segment.rows.len() == SEGMENT_LEN {
                self.store_segment().await?;
                self.report(done, total);
                if may_stop && (!self.may_write || self.has_rival().await?) {
                    return Ok(());
                }
            }
        }
        let tail = self.finish_segment();
        self.cached.built.push(tail);
        self.report(total, total);
        self.remove_repacked(is_repacked).await;
        Ok(())
    }

    fn summarize(&mut self, row: &Listed) {
        let (dead_letter, stored) = self.operator.decode_row(self.queue, row);
        self.slots.extend(Slot::new(self.segments.len(), self.builder.segment.rows.len()));
        let has_unique_id = stored.is_some_and(|stored| stored.metadata.id.is_some());
        self.builder.summarize(row.number, dead_letter, has_unique_id);
    }

    fn repack(&mut self, slot: Slot) {
        if let Some(summary) = slot.get(&self.segments) {
            self.slots.extend(Slot::new(self.segments.len(), self.builder.segment.rows.len()));
            self.builder.push(summary);
        }
    }

    fn finish_segment(&mut self) -> Arc<Segment> {
        let segment = Arc::new(take(&mut self.builder).segment);
        self.segments.push(Arc::clone(&segment));
        segment
    }

    async fn store_segment(&mut self) -> Result<()> {
        let operator = self.operator;
        let segment = self.finish_segment();
        self.cached.built.push(Arc::clone(&segment));
        if self.may_write {
            let row = new_row(index_queue(self.queue), segment.encode().ok_or_else(encoding_error)?);
            let write = operator.queue()?.bury(row, "row".to_owned(), History::default());
            self.may_write = operator.index.check_write(operator.call(write).await);
            self.stored += 1;
        }
        // A store in memory never makes this task wait.
        tokio::task::yield_now().await;
        Ok(())
    }

    /// Returns whether another process has stored segments during this refresh.
    async fn has_rival(&self) -> Result<bool> {
        let all = self.operator.store.all_counts().await?;
        Ok(find(&all, &index_queue(self.queue)).is_some_and(|counts| counts.dead_letters() > self.stored))
    }

    /// `is_repacked` has a flag for each segment that was cached before the update, with the stored ones first.
    async fn remove_repacked(&mut self, is_repacked: Vec<bool>) {
        let mut flags = is_repacked.into_iter();
        let obsolete: Vec<_> =
            self.cached.stored.keys().copied().filter(|_| flags.next() == Some(true)).collect();
        self.cached.built.retain(|_| flags.next() != Some(true));
        if self.may_write {
            let removed = self.operator.store.remove_rows(&index_queue(self.queue), &obsolete).await;
            self.operator.index.check_write(removed);
        }
    }

    fn report(&self, done: u64, total: u64) {
        if total >= SEGMENT_LEN as u64 {
            *self.operator.index.progress() = Some(Progress { task: Task::Indexing, done, total });
            self.operator.report_progress(Task::Indexing, done, total);
        }
    }
}
