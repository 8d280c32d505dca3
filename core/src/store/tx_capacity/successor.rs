//! A commit can promise its slot to the next waiter, its *successor*, and begin that waiter's transaction in the same
//! round trip.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{AnyClaim, TxCapacity, TxSlot};

impl TxCapacity {
    /// Allows successors on a user's pool, once it is known that its hooks need not run between two transactions.
    pub fn allow_successors(&self) {
        self.0.has_successors.store(true, Ordering::Relaxed);
    }
}

impl TxSlot {
    /// Lets the commit whose slot this waiter gets begin the transaction of `claim`.
    pub(crate) fn offer(&self, claim: AnyClaim) {
        if self.is_direct && self.capacity.0.has_successors.load(Ordering::Relaxed) {
            let mut state = self.capacity.state();
            let waiter = state.waiter_index(self.ticket).and_then(|index| state.waiters.get_mut(index));
            waiter.into_iter().for_each(|waiter| waiter.claim = Some(Arc::clone(&claim)));
        }
    }

    /// Promises this slot to the next waiter and returns its claim, if it belongs to the same consumer and has
    /// [offered](Self::offer) one.
    pub(crate) fn choose_successor(&mut self) -> Option<AnyClaim> {
        let mut state = self.capacity.state();
        (state.holders.len() <= self.capacity.limit_for(&self.share)).then_some(())?;
        let waiters = state.waiters.iter().enumerate().filter(|(_, waiter)| !waiter.is_successor);
        let (index, _) = waiters.min_by_key(|(_, waiter)| state.rank(waiter, Some(self)))?;
        let next = state.waiters.get_mut(index).filter(|next| next.share.is(&self.share))?;
        let claim = next.claim.take()?;
        let partition = next.partition;
        (next.is_successor, self.successor) = (true, Some(next.ticket));
        let events = state.events;
        if let Some(partition) = state.partition(partition) {
            (partition.promised, partition.since) = (partition.promised + 1, events);
        }
        Some(claim)
    }

    /// Returns whether this waiter depends on one commit, and gets no other slot.
    pub(crate) fn is_successor(&self) -> bool {
        let state = self.capacity.state();
        state
            .waiter_index(self.ticket)
            .and_then(|index| state.waiters.get(index))
            .is_some_and(|waiter| waiter.is_successor)
    }

    /// Returns whether the chosen successor still waits.
    pub(crate) fn has_successor(&self) -> bool {
        self.successor.is_some_and(|ticket| self.capacity.state().waiter_index(ticket).is_some())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::{MAX_PASSING, PoolSize, TxShare};
    use super::*;

    #[test]
    fn overdue_partition_succeeds_only_one_of_several_commits() {
        let capacity = TxCapacity::new(PoolSize::Dedicated(4), Duration::ZERO);
        let share = TxShare::default();
        let request = |partition: u64| {
            let mut slot = capacity.request(&share, Some(partition));
            slot.mark_direct();
            slot.offer(Arc::new(partition));
            slot
        };
        let mut slots = [0, 0, 1, 1, 0, 0, 1, 1].map(request);
        let mut state = capacity.state();
        state.events += 2 * MAX_PASSING;
        let events = state.events;
        state.partition(Some(1)).unwrap().since = events;
        drop(state);
        let chosen = [2, 3].map(|index| *slots[index].choose_successor().unwrap().downcast::<u64>().unwrap());
        assert_eq!(chosen, [0, 1]);
    }
}
