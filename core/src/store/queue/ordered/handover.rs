//! Decides and stores handovers, and lists and wakes the keys that they block.

use std::collections::HashSet;
use std::time::Duration;

use super::{QueueAccess, Result, note};
use crate::claim::Phase;
use crate::store::queue::{
    AcceptAnswer, BlockedKeysPage, EntryId, FirstEntry, Handover, HandoverKind, HandoverResponse, Listed,
    QueueName, Wake,
};

impl Handover {
    /// Returns whether storing the entry also accepts its dedup key.
    pub(crate) fn accepts_key(&self) -> bool {
        self.kind != HandoverKind::Placeholder
    }
}

impl QueueAccess<'_> {
    /// Returns the responses to `requests`, and changes nothing. `decisions` has the response of
    /// [`accept`](crate::store::queue::accept) for each request that [accepts its key](Handover::accepts_key).
    pub(crate) fn decide_handovers(
        &self,
        requests: &[Handover],
        decisions: Vec<AcceptAnswer>,
    ) -> Result<Vec<HandoverResponse>> {
        use HandoverResponse::{Behind, Busy, Finished, Known, NotBlocked, Stored};
        let mut refused = HashSet::new();
        let mut stored = HashSet::new();
        let mut decisions = decisions.into_iter();
        let decide = |handover: &Handover| {
            let entry = &handover.request.entry;
            let decision = if handover.accepts_key() { decisions.next() } else { None };
            let is_conflict = decision == Some(AcceptAnswer::Conflict);
            let is_blocked = stored.contains(&entry.order)
                || self
                    .queues
                    .lists
                    .get(&entry.queue)
                    .is_some_and(|lists| lists.blocked().get(entry.order).is_some());
            let response = match decision {
                _ if refused.contains(&entry.order) => Behind,
                _ if !is_conflict && note::read(self.rows, entry.id)?.is_some() => Known,
                _ if handover.kind == HandoverKind::Follower && !is_blocked => NotBlocked,
                None | Some(AcceptAnswer::Accepted(_)) => Stored,
                Some(AcceptAnswer::Conflict) => Finished,
                Some(AcceptAnswer::Known(record)) => match record.phase {
                    Phase::Completed(_) | Phase::Failed(_) => Finished,
                    _ => Busy,
                },
            };
            if response == Stored {
                stored.insert(entry.order);
            } else if matches!(response, NotBlocked | Busy) {
                refused.insert(entry.order);
            }
            Ok(response)
        };
        requests.iter().map(decide).collect()
    }

    /// Adds the entries of the requests whose response is `Stored`.
    pub(crate) fn store_handovers(
        &mut self,
        requests: &[Handover],
        responses: &[HandoverResponse],
    ) -> Result<()> {
        for (handover, response) in requests.iter().zip(responses) {
            if *response == HandoverResponse::Stored {
                let now = self.now;
                let (lists, rows) = self.lists(&handover.request.entry.queue);
                lists.push_blocked(rows, handover, now)?;
            }
        }
        Ok(())
    }

    pub(crate) fn blocked_keys(
        &self,
        queue: &QueueName,
        after: Option<u64>,
        limit: usize,
    ) -> BlockedKeysPage {
        self.queues.lists.get(queue).map(|lists| lists.blocked().page(after, limit)).unwrap_or_default()
    }

    pub(crate) fn count_blocked_keys(&self, queue: &QueueName) -> u64 {
        self.queues.lists.get(queue).map_or(0, |lists| lists.blocked().count())
    }

    pub(crate) fn next_due(&self, queues: &[QueueName]) -> Vec<Duration> {
        let due_in = |queue: &QueueName| self.queues.lists.get(queue)?.due_in(self.now);
        queues.iter().map(|queue| due_in(queue).unwrap_or(Duration::MAX)).collect()
    }

    pub(crate) fn first_entries(
        &self,
        queue: &QueueName,
        orders: Vec<u64>,
    ) -> Result<Vec<Option<FirstEntry>>> {
        let Some(lists) = self.queues.lists.get(queue) else { return Ok(vec![None; orders.len()]) };
        lists.first_entries(self.rows, orders, self.now)
    }

    pub(crate) fn next_with_id(
        &self,
        queue: &QueueName,
        id: EntryId,
        after: u64,
    ) -> Result<Option<(Listed, Duration)>> {
        self.queues
            .lists
            .get(queue)
            .map_or(Ok(None), |lists| lists.next_with_id(self.rows, id, after, self.now))
    }

    pub(crate) fn wake(&mut self, queue: &QueueName, keys: &Wake) -> Result<u64> {
        self.queues.lists.get_mut(queue).map_or(Ok(0), |lists| lists.wake(self.rows, keys, self.now))
    }

    pub(crate) fn prioritize(&mut self, queue: &QueueName, orders: &[u64]) {
        if let Some(lists) = self.queues.lists.get_mut(queue) {
            lists.prioritize(orders, self.now);
        }
    }
}
