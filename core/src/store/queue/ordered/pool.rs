//! The pools of workers that share a queue without shards. Memberships and reservations exist only in memory.

use std::time::Duration;

use super::{QueueAccess, Queues, Result};
use crate::claim::{Fence, Token};
use crate::clock::Timestamp;
use crate::store::queue::{Counts, EntryLocation, QueueName, Shard, Take, TakenBatch, Verdict};

#[derive(Clone, Debug)]
pub(super) struct Member {
    worker: Token,
    until: Timestamp,
    /// The numbers of the entries that are reserved for this worker.
    reserved: Vec<u64>,
}

impl Queues {
    pub(super) fn has_member(&self, queue: &QueueName, now: Timestamp) -> bool {
        self.pools.get(queue).into_iter().flatten().any(|member| now < member.until)
    }
}

impl QueueAccess<'_> {
    fn members(&mut self, queue: &QueueName) -> &mut Vec<Member> {
        let members = self.queues.pools.entry(queue.clone()).or_default();
        members.retain(|member| self.now < member.until);
        members
    }

    pub(crate) fn join_pool(&mut self, worker: Token, queue: &QueueName, lease: Duration) -> Result<Counts> {
        let now = self.now;
        let until = self.now.after(lease);
        let members = self.members(queue);
        match members.iter_mut().find(|member| member.worker == worker) {
            Some(member) => member.until = until,
            None => members.push(Member { worker, until, reserved: Vec::new() }),
        }
        let is_held = self.queues.has_member(queue, now);
        let (lists, rows) = self.lists(queue);
        lists.counts(rows, queue.clone(), is_held, now)
    }

    pub(crate) fn take_in_order(&mut self, worker: Token, mut take: Take) -> Result<TakenBatch> {
        let members = self.members(&take.queue);
        if let Some(member) = members.iter_mut().find(|member| member.worker == worker) {
            member.reserved.retain(|number| take.skip.binary_search(number).is_ok());
        }
        if take.limit == 0 {
            return Ok(TakenBatch::default());
        }
        take.skip.extend(
            members.iter().filter(|member| member.worker != worker).flat_map(|other| &other.reserved),
        );
        take.skip.sort_unstable();
        let now = self.now;
        let (lists, rows) = self.lists(&take.queue);
        let batch = lists.take_in_order(rows, &take, Shard { number: 0, fence: Fence::default() }, now)?;
        if let Some(member) = self.members(&take.queue).iter_mut().find(|member| member.worker == worker) {
            member.reserved.extend(batch.entries.iter().map(|taken| taken.place.number));
        }
        Ok(batch)
    }

    pub(crate) fn finish_pooled(
        &mut self,
        queue: &QueueName,
        verdicts: Vec<(EntryLocation, Verdict)>,
    ) -> Result<()> {
        for (location, verdict) in verdicts {
            for member in self.members(queue) {
                member.reserved.retain(|number| *number != location.number);
            }
            let now = self.now;
            let (lists, rows) = self.lists(queue);
            lists.finish(rows, location, verdict, now)?;
        }
        Ok(())
    }
}
