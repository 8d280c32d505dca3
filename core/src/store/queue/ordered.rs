//! The queue implementation that the in-memory, sled and fjall stores share. It runs on any ordered key-value map
//! with a single writer.
//!
//! - `layout` defines the keys and values.
//! - `lists` moves entries between their states.
//! - `blocked` tracks the blocked ordering keys.
//! - `handover` stores the messages that must wait.
//! - `note` stores the progress and the location of accepted entries.
//! - `pool` shares a queue among job workers.
//! - `recount` rebuilds the counters after an incomplete import.
//!
//! Only this process can access the map, so each queue has a single shard, and leases exist only in memory.
//!
//! A queue leaves many tombstones behind, and a database scan has to step over each of them. Every scan therefore
//! starts at or just before a row that is known to exist, and requests no more rows than the counters say there are.

mod blocked;
mod handover;
mod layout;
mod lists;
mod note;
mod pool;
#[cfg(any(feature = "sled", feature = "fjall"))]
mod recount;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

#[cfg(any(feature = "sled", feature = "fjall"))]
pub(crate) use self::layout::PREFIX;
pub(crate) use self::layout::Rows;
use self::lists::QueueLists;
#[cfg(any(feature = "sled", feature = "fjall"))]
pub(crate) use self::recount::recount;
use super::{
    AmendRequest, Counts, EndDelayRequest, Entry, EntryId, EntryLocation, History, ListKind, Listed,
    MAX_NOTE, NoteRequest, Page, Progress, QueueChanges, QueueName, Shard, ShardAssignment, ShardLease, Take,
    TakenBatch, Verdict,
};
use crate::claim::{Fence, Token};
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};

type Result<T> = std::result::Result<T, StoreError>;

/// The in-memory state of all queues: counters, indexes and leases. After an error it may no longer match the rows,
/// and must not be used.
#[derive(Clone, Debug, Default)]
pub(crate) struct Queues {
    lists: BTreeMap<QueueName, QueueLists>,
    leases: BTreeMap<QueueName, Lease>,
    pools: BTreeMap<QueueName, Vec<pool::Member>>,
    last_fence: Fence,
}

#[derive(Clone, Debug)]
struct Lease {
    holder: Token,
    shard: Shard,
    until: Timestamp,
}

/// Exclusive access to the queues and their rows at one point in time. Its methods implement those of `QueueStore`.
pub(crate) struct QueueAccess<'a> {
    pub(crate) queues: &'a mut Queues,
    pub(crate) rows: &'a mut dyn Rows,
    pub(crate) now: Timestamp,
}

#[cfg(any(feature = "sled", feature = "fjall"))]
impl Queues {
    /// Loads the queues from `rows`. New leases get fencing tokens above `last_fence`.
    pub(crate) fn open(rows: &dyn Rows, last_fence: Fence) -> Result<Self> {
        let mut lists = BTreeMap::new();
        for (name, counters) in layout::all(rows, &layout::COUNTERS_PREFIX)? {
            let name = std::str::from_utf8(&name).ok().and_then(|name| QueueName::new(name).ok());
            let name = name.ok_or_else(layout::undecodable_error)?;
            lists.insert(
                name.clone(),
                QueueLists::open(rows, &name, layout::QueueCounters::decode(&counters)?)?,
            );
        }
        Ok(Self { lists, last_fence, ..Self::default() })
    }
}

impl Queues {
    /// Makes each queue continue after the last number that it has in `other`.
    pub(crate) fn skip_numbers_of(&mut self, other: &Self) {
        for (name, theirs) in &other.lists {
            self.lists.entry(name.clone()).or_insert_with(|| QueueLists::new(name)).skip_numbers_of(theirs);
        }
    }
}

/// Rejects a note that is too long. Stores call this before they access the queue, so that an invalid request is not
/// mistaken for a storage failure.
pub(crate) fn check_note_len(note_request: &NoteRequest) -> Result<()> {
    match note_request {
        NoteRequest::Write(note) if note.len() > MAX_NOTE => Err(StoreError::new(
            StoreErrorKind::Misuse,
            format!("a progress note can have at most {MAX_NOTE} bytes, but this one has {}", note.len()),
        )),
        _ => Ok(()),
    }
}

/// Reads the progress note and the cancellation flag of an accepted entry.
#[cfg(any(feature = "sled", feature = "fjall"))]
pub(crate) fn progress(rows: &dyn Rows, id: EntryId) -> Result<Option<Progress>> {
    Ok(note::read(rows, id)?.map(|(progress, _)| progress))
}

impl QueueAccess<'_> {
    /// Returns the lists of `queue`, which are created if necessary, together with the rows.
    fn lists(&mut self, queue: &QueueName) -> (&mut QueueLists, &mut dyn Rows) {
        (self.queues.lists.entry(queue.clone()).or_insert_with(|| QueueLists::new(queue)), self.rows)
    }

    fn is_held(&self, queue: &QueueName, shard: Shard) -> bool {
        self.queues.leases.get(queue).is_some_and(|lease| lease.shard == shard)
    }

    /// Writes the counters that have changed. They must become durable atomically with the rows.
    pub(crate) fn save(&mut self) -> Result<()> {
        self.queues.lists.iter_mut().try_for_each(|(name, lists)| lists.save(self.rows, name))
    }

    /// Adds the entries that a handler sent, and removes the entry that it processed.
    pub(crate) fn attach(&mut self, QueueChanges { entries, done }: QueueChanges) -> Result<()> {
        let now = self.now;
        for entry in &*entries {
            let (lists, rows) = self.lists(&entry.queue);
            let has_note = false;
            lists.push(rows, entry, has_note, now)?;
        }
        let Some((queue, location)) = done else { return Ok(()) };
        let (lists, rows) = self.lists(&queue);
        lists.finish(rows, location, Verdict::Done, now)
    }

    pub(crate) fn accept(&mut self, entry: Entry) -> Result<()> {
        let now = self.now;
        let (lists, rows) = self.lists(&entry.queue);
        let has_note = true;
        lists.push(rows, &entry, has_note, now)
    }

    /// Returns whether the entry that `request` refers to exists.
    pub(crate) fn contains(&mut self, request: &AmendRequest) -> Result<bool> {
        let (lists, rows) = self.lists(&request.queue);
        lists.contains(rows, request)
    }

    pub(crate) fn amend(&mut self, request: &AmendRequest) -> Result<()> {
        let now = self.now;
        let (lists, rows) = self.lists(&request.queue);
        lists.amend(rows, request, now)
    }

    pub(crate) fn end_delay(&mut self, request: EndDelayRequest) -> Result<bool> {
        let now = self.now;
        let (lists, rows) = self.lists(&request.queue);
        lists.end_delay(rows, request, now)
    }

    pub(crate) fn hold(
        &mut self,
        holder: Token,
        queues: Vec<(QueueName, Duration)>,
    ) -> Result<Vec<ShardAssignment>> {
        let now = self.now;
        let assign = |(queue, left): (QueueName, Duration)| {
            let Queues { leases, last_fence, .. } = &mut *self.queues;
            let shard = match leases.get(&queue) {
                Some(lease) if lease.holder == holder => Some(lease.shard),
                Some(lease) if now < lease.until => None,
                _ => {
                    *last_fence = last_fence.next();
                    Some(Shard { number: 0, fence: *last_fence })
                }
            };
            leases
                .extend(shard.map(|shard| (queue.clone(), Lease { holder, shard, until: now.after(left) })));
            let (lists, rows) = self.lists(&queue);
            let leases = shard.into_iter().map(|shard| ShardLease { shard, left, surplus: false }).collect();
            // Either this holder or another holder has the lease now.
            let is_held = true;
            Ok(ShardAssignment {
                leases,
                due: shard.is_some() && lists.is_due(now),
                counts: lists.counts(rows, queue, is_held, now)?,
            })
        };
        queues.into_iter().map(assign).collect()
    }

    pub(crate) fn release(&mut self, holder: Token, queue: &QueueName, shards: Option<Vec<u32>>) {
        let includes_our_shard = shards.is_none_or(|shards| shards.contains(&0));
        self.queues
            .leases
            .retain(|name, lease| !(includes_our_shard && name == queue && lease.holder == holder));
    }

    pub(crate) fn take(&mut self, take: &Take) -> Result<TakenBatch> {
        let Some(&shard) = take.shards.iter().find(|shard| self.is_held(&take.queue, **shard)) else {
            return Ok(TakenBatch::default());
        };
        let now = self.now;
        let (lists, rows) = self.lists(&take.queue);
        lists.take(rows, take, shard, now)
    }

    pub(crate) fn finish(
        &mut self,
        queue: &QueueName,
        verdicts: Vec<(EntryLocation, Verdict)>,
    ) -> Result<Vec<bool>> {
        let apply = |(location, verdict): (EntryLocation, Verdict)| {
            if !self.is_held(queue, location.shard) {
                return Ok(false);
            }
            let now = self.now;
            let (lists, rows) = self.lists(queue);
            lists.finish(rows, location, verdict, now).map(|()| true)
        };
        verdicts.into_iter().map(apply).collect()
    }

    pub(crate) fn note(&mut self, id: EntryId, note_request: NoteRequest) -> Result<Option<Progress>> {
        let Some((mut progress, hint)) = note::read(self.rows, id)? else { return Ok(None) };
        match note_request {
            NoteRequest::Read => return Ok(Some(progress)),
            NoteRequest::Write(note) => progress.note = note,
            NoteRequest::Cancel => progress.cancel = true,
        }
        note::write(self.rows, id, &progress, hint)?;
        Ok(Some(progress))
    }

    pub(crate) fn push_dead_letter(&mut self, entry: Entry, reason: String, history: History) -> Result<()> {
        let now = self.now;
        let (lists, rows) = self.lists(&entry.queue);
        lists.push_dead(rows, &entry, reason, history, now)
    }

    pub(crate) fn stats(&self) -> Result<Vec<Counts>> {
        let used = self.queues.lists.iter().filter(|(_, lists)| !lists.is_empty());
        let is_held = |name| {
            self.queues.has_member(name, self.now)
                || self.queues.leases.get(name).is_some_and(|lease| self.now < lease.until)
        };
        used.map(|(name, lists)| lists.counts(self.rows, name.clone(), is_held(name), self.now)).collect()
    }

    pub(crate) fn list(
        &self,
        queue: &QueueName,
        list_kind: ListKind,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<Page> {
        let Some(lists) = self.queues.lists.get(queue) else { return Ok(Page::default()) };
        lists.page(self.rows, list_kind, after, limit, self.now).map(|(page, _)| page)
    }

    pub(crate) fn list_waiting(
        &self,
        queue: &QueueName,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<(Page, Vec<Duration>)> {
        let Some(lists) = self.queues.lists.get(queue) else { return Ok(Default::default()) };
        lists.page(self.rows, ListKind::Waiting, after, limit, self.now)
    }

    pub(crate) fn dead_letter_numbers(&mut self, queue: &QueueName, from: u64) -> Result<Vec<u64>> {
        let Some(lists) = self.queues.lists.get_mut(queue) else { return Ok(Vec::new()) };
        lists.dead_letter_numbers(self.rows, from)
    }

    pub(crate) fn read_dead_letters(
        &self,
        queue: &QueueName,
        numbers: Vec<u64>,
        max_body_len: usize,
    ) -> Result<Vec<Option<Listed>>> {
        let Some(lists) = self.queues.lists.get(queue) else { return Ok(vec![None; numbers.len()]) };
        lists.read_dead_letters(self.rows, numbers, max_body_len, self.now)
    }

    /// Removes dead letters, and returns how many were found. They are requeued if `requeue` is set, and deleted
    /// otherwise.
    pub(crate) fn remove_dead_letters(
        &mut self,
        queue: &QueueName,
        numbers: Vec<u64>,
        requeue: bool,
    ) -> Result<u64> {
        let now = self.now;
        let (lists, rows) = self.lists(queue);
        numbers
            .into_iter()
            .map(|number| lists.remove_dead_letter(rows, number, requeue.then_some(now)).map(u64::from))
            .sum()
    }
}
