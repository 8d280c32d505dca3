//! Decodes the replies of the queue's scripts. A decoder returns `None` if the reply has an unexpected format.

use std::collections::HashMap;
use std::time::Duration;

use bytes::{Buf, Bytes};
use einmal::claim::Fence;
use einmal::store::queue::{
    Counts, EntryId, EntryLocation, FirstEntry, HandoverResponse, History, Listed, Page, Progress, QueueName,
    Shard, ShardAssignment, ShardLease, Taken, TakenBatch,
};
use redis::{FromRedisValue, Value};

use super::SHARDS;
use crate::client::Reply;
use crate::record::{array, read_f64_as_u64};

pub(super) struct ReplyReader {
    now: u64,
    values: std::vec::IntoIter<Value>,
}

struct Row {
    id: EntryId,
    order: u64,
    age: Duration,
    delay: Duration,
    history: History,
}

impl ReplyReader {
    pub(super) fn new(reply: Reply) -> Self {
        Self { now: reply.now, values: reply.values.into_iter() }
    }

    fn next<T: FromRedisValue>(&mut self) -> Option<T> {
        T::from_redis_value(self.values.next()?).ok()
    }

    fn bytes(&mut self) -> Option<Bytes> {
        if let Value::BulkString(bytes) = self.values.next()? { Some(bytes.into()) } else { None }
    }

    fn is_at_end(&self) -> bool {
        self.values.len() == 0
    }

    pub(super) fn numbers(mut self) -> Option<Vec<u64>> {
        self.bytes()?.chunks(8).map(|mut number| read_f64_as_u64(&mut number)).collect()
    }

    pub(super) fn orders(mut self) -> Option<Vec<u64>> {
        self.bytes()?.chunks(8).map(|mut order| order.try_get_u64().ok()).collect()
    }

    /// Decodes the times until entries are due. A negative time stands for a queue without entries.
    pub(super) fn due_times(mut self) -> Option<Vec<Duration>> {
        let due_in = |micros: i64| u64::try_from(micros).map_or(Duration::MAX, Duration::from_micros);
        (0..self.values.len()).map(|_| self.next().map(due_in)).collect()
    }

    /// Decodes the response to a handover, and the generation of the record that it wrote.
    pub(super) fn handover(&mut self) -> Option<(HandoverResponse, Option<Fence>)> {
        let response = match self.count()? {
            0 => HandoverResponse::Stored,
            1 => HandoverResponse::Known,
            2 => HandoverResponse::Finished,
            3 => HandoverResponse::NotBlocked,
            4 => HandoverResponse::Busy,
            5 => HandoverResponse::Behind,
            _ => return None,
        };
        Some((response, self.bytes()?.try_get_u64().ok().map(Fence::new)))
    }

    /// Decodes the dead letters that were requested with `numbers`.
    pub(super) fn dead_letters(mut self, numbers: Vec<u64>) -> Option<Vec<Option<Listed>>> {
        let mut found = Vec::new();
        let mut numbers = numbers.into_iter();
        while !self.is_at_end() {
            let number = numbers.next()?;
            let reason = self.next::<Option<String>>()?;
            found.push(if reason.is_some() {
                let Row { id, age, history, .. } = self.row()?;
                let body = self.bytes()?;
                Some(Listed { number, id, body, age, history, reason })
            } else {
                None
            });
        }
        Some(found)
    }

    pub(super) fn first_entries(mut self) -> Option<Vec<Option<FirstEntry>>> {
        let mut found = Vec::new();
        while !self.is_at_end() {
            let Some(followers) = self.count()?.checked_sub(1) else {
                found.push(None);
                continue;
            };
            let delay = Duration::from_micros(self.count()?);
            let number = read_f64_as_u64(&mut &self.bytes()?[..])?;
            let Row { id, age, history, .. } = self.row()?;
            let body = self.bytes()?;
            let listed = Listed { number, id, body, age, history, reason: None };
            found.push(Some(FirstEntry { listed, delay, followers }));
        }
        Some(found)
    }

    pub(super) fn entries_with_delays(mut self) -> Option<Vec<(Listed, Duration)>> {
        let mut found = Vec::new();
        while !self.is_at_end() {
            let number = read_f64_as_u64(&mut &self.bytes()?[..])?;
            let Row { id, age, delay, history, .. } = self.row()?;
            let body = self.bytes()?;
            found.push((Listed { number, id, body, age, history, reason: None }, delay));
        }
        Some(found)
    }

    pub(super) fn count(&mut self) -> Option<u64> {
        self.next()
    }

    pub(super) fn flag(&mut self) -> Option<bool> {
        self.next()
    }

    pub(super) fn progress(mut self) -> Option<Progress> {
        let mut note = self.bytes()?;
        Some(Progress { cancel: note.try_get_u8().ok()? == 1, note })
    }

    fn row(&mut self) -> Option<Row> {
        let row = self.bytes()?;
        let row = &mut &*row;
        let id = EntryId::from_bytes(array(row)?);
        let order = row.try_get_u64().ok()?;
        let at = read_f64_as_u64(row)?;
        // Skip the body's length, the note flag, and the body's number.
        array::<17>(row)?;
        let history = if row.is_empty() { History::default() } else { postcard::from_bytes(row).ok()? };
        Some(Row {
            id,
            order,
            age: Duration::from_micros(self.now.saturating_sub(at)),
            delay: Duration::from_micros(at.saturating_sub(self.now)),
            history,
        })
    }

    pub(super) fn counts(&mut self, queue: QueueName) -> Option<Counts> {
        let sums: HashMap<String, u64> = self.next()?;
        let first = self.bytes()?;
        let is_held = self.flag()?;
        let sum = |name| sums.get(name).copied().unwrap_or_default();
        Some(Counts {
            queue,
            waiting: sum("waiting"),
            bytes: sum("bytes"),
            oldest: read_f64_as_u64(&mut &*first)
                .and_then(|at| self.now.checked_sub(at))
                .map(Duration::from_micros),
            dead: sums
                .iter()
                .filter_map(|(name, count)| Some((name.strip_prefix("dead:")?.to_owned(), *count)))
                .collect(),
            dead_bytes: sum("dead_bytes"),
            is_held,
        })
    }

    pub(super) fn all_counts(mut self) -> Option<Vec<Counts>> {
        let mut all = Vec::new();
        while !self.is_at_end() {
            let queue = QueueName::new(self.next::<String>()?).ok()?;
            all.push(self.counts(queue)?);
        }
        all.sort_unstable_by(|one, other| one.queue.cmp(&other.queue));
        Some(all)
    }

    pub(super) fn shard_assignment(&mut self, queue: QueueName, left: Duration) -> Option<ShardAssignment> {
        let lease = |value| {
            let (number, fence, surplus): (u32, Vec<u8>, bool) =
                FromRedisValue::from_redis_value(value).ok()?;
            Some(ShardLease {
                shard: Shard { number, fence: Fence::new(read_f64_as_u64(&mut &*fence)?) },
                left,
                surplus,
            })
        };
        let leases =
            self.values.next()?.into_sequence().ok()?.into_iter().map(lease).collect::<Option<_>>()?;
        Some(ShardAssignment { leases, due: self.flag()?, counts: self.counts(queue)? })
    }

    /// Decodes taken entries. `find_shard` returns the shard with a given number.
    pub(super) fn taken_batch(mut self, find_shard: impl Fn(u32) -> Option<Shard>) -> Option<TakenBatch> {
        let mut taken_batch = TakenBatch { more: self.flag()?, entries: Vec::new() };
        while !self.is_at_end() {
            let number = read_f64_as_u64(&mut &*self.bytes()?)?;
            let Row { id, order, age, history, .. } = self.row()?;
            let body = self.bytes()?;
            let shard = find_shard(u32::try_from(order % u64::from(SHARDS)).ok()?)?;
            taken_batch.entries.push(Taken {
                place: EntryLocation { shard, number, order },
                id,
                body,
                age,
                history,
            });
        }
        Some(taken_batch)
    }

    pub(super) fn page(self) -> Option<Page> {
        self.page_with_delays().map(|(page, _)| page)
    }

    pub(super) fn page_with_delays(mut self) -> Option<(Page, Vec<Duration>)> {
        let mut page = Page::default();
        let mut delays = Vec::new();
        while !self.is_at_end() {
            let member = self.bytes()?;
            let Row { id, age, delay, history, .. } = self.row()?;
            let body = self.bytes()?;
            let reason = self.next()?;
            page.entries.push(Listed {
                number: read_f64_as_u64(&mut &member.last_chunk::<8>()?[..])?,
                id,
                body,
                age,
                history,
                reason,
            });
            page.next = Some(member);
            delays.push(delay);
        }
        Some((page, delays))
    }
}
