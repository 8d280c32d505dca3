//! Computes which acknowledgements to send on a channel. This is pure arithmetic, without a client.
//!
//! An ack with `multiple` set covers its delivery and all earlier ones. So it is sent for the longest settled prefix,
//! and never passes an unsettled delivery. A settled delivery behind an unsettled one is a *straggler*, and is
//! acknowledged individually. Requeues are sent first, because a multiple ack would otherwise cover those deliveries
//! too.
//!
//! Invariant: A delivery is acknowledged once, on the channel that delivered it.
//! Tested by `only_settled_deliveries_are_acknowledged_and_each_once`.

use std::collections::VecDeque;
use std::mem;

/// Tracks the deliveries of one channel, from the first unacknowledged one on. `A` is the handle that acknowledges a
/// delivery.
#[derive(Debug)]
pub(crate) struct Acks<A> {
    /// The tag of the first entry.
    first: u64,
    entries: VecDeque<Entry<A>>,
    /// The nacks and rejects that have yet to be sent.
    requeues: Vec<PendingAck<A>>,
    /// The number of entries that are `Settled`.
    settled: usize,
}

#[derive(Debug)]
enum Entry<A> {
    Unsettled(A),
    /// `late` is true if the entry was already settled at the previous check for stragglers.
    Settled {
        ack: A,
        late: bool,
    },
    Acknowledged,
}

/// An ack, nack or reject that is ready to be sent.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PendingAck<A> {
    pub(crate) ack: A,
    pub(crate) kind: AckKind,
}

/// The AMQP method to send for a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AckKind {
    /// `basic.ack` for this delivery only.
    Single,
    /// `basic.ack` for this delivery and all earlier ones.
    Multiple,
    /// `basic.nack` with requeue.
    Nack,
    /// `basic.reject` with requeue, after a failed attempt.
    Reject,
}

impl<A> Default for Acks<A> {
    fn default() -> Self {
        Self { first: 1, entries: VecDeque::new(), requeues: Vec::new(), settled: 0 }
    }
}

impl<A> Acks<A> {
    /// Records the next delivery. A channel numbers its deliveries from 1, without gaps.
    pub(crate) fn delivered(&mut self, ack: A) {
        self.entries.push_back(Entry::Unsettled(ack));
    }

    /// Returns the tag that the next delivery must have.
    pub(crate) fn next_tag(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// Returns the tag before that of the first unsettled delivery.
    pub(crate) fn settled_through(&self) -> u64 {
        let settled = self.entries.iter().take_while(|entry| !matches!(entry, Entry::Unsettled(_))).count();
        self.first - 1 + settled as u64
    }

    /// Records that the delivery is settled and may be acknowledged.
    pub(crate) fn settle(&mut self, tag: u64) {
        let index = tag.checked_sub(self.first).and_then(|index| usize::try_from(index).ok());
        let Some(entry @ Entry::Unsettled(_)) = index.and_then(|index| self.entries.get_mut(index)) else {
            return;
        };
        if let Entry::Unsettled(ack) = mem::replace(entry, Entry::Acknowledged) {
            *entry = Entry::Settled { ack, late: false };
            self.settled += 1;
        }
    }

    /// Records that the delivery must be requeued. `failed` is true if an attempt to handle it has just failed.
    pub(crate) fn requeue(&mut self, tag: u64, failed: bool) {
        let index = tag.checked_sub(self.first).and_then(|index| usize::try_from(index).ok());
        let Some(entry @ Entry::Unsettled(_)) = index.and_then(|index| self.entries.get_mut(index)) else {
            return;
        };
        if let Entry::Unsettled(ack) = mem::replace(entry, Entry::Acknowledged) {
            self.requeues
                .push(PendingAck { ack, kind: if failed { AckKind::Reject } else { AckKind::Nack } });
        }
    }

    /// Returns whether any ack or requeue has yet to be sent.
    pub(crate) const fn has_pending(&self) -> bool {
        self.settled > 0 || !self.requeues.is_empty()
    }

    /// Returns all pending requeues or, if there are none, one ack for the settled prefix. The caller must send the
    /// result before it calls this method or `take_stragglers` again.
    pub(crate) fn take_next(&mut self) -> Vec<PendingAck<A>> {
        if self.requeues.is_empty() {
            return self.take_prefix().into_iter().collect();
        }
        mem::take(&mut self.requeues)
    }

    /// Returns one ack for all settled deliveries before the first unsettled one.
    fn take_prefix(&mut self) -> Option<PendingAck<A>> {
        let mut last = None;
        let mut count = 0;
        while let Some(Entry::Settled { .. } | Entry::Acknowledged) = self.entries.front() {
            self.first += 1;
            if let Some(Entry::Settled { ack, .. }) = self.entries.pop_front() {
                // The ack must name an unacknowledged tag, because the broker has forgotten the others.
                (last, count) = (Some(ack), count + 1);
            }
        }
        self.settled -= count;
        let kind = if count > 1 { AckKind::Multiple } else { AckKind::Single };
        last.map(|ack| PendingAck { ack, kind })
    }

    /// Returns individual acks for the stragglers that were already settled at the previous call.
    pub(crate) fn take_stragglers(&mut self) -> Vec<PendingAck<A>> {
        let mut ready = Vec::new();
        for entry in &mut self.entries {
            match entry {
                Entry::Settled { late: true, .. } => {
                    if let Entry::Settled { ack, .. } = mem::replace(entry, Entry::Acknowledged) {
                        ready.push(PendingAck { ack, kind: AckKind::Single });
                    }
                }
                Entry::Settled { late, .. } => *late = true,
                _ => {}
            }
        }
        self.settled -= ready.len();
        ready
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// A model of the broker, which closes the channel when it receives an ack for an unknown tag.
    #[derive(Default)]
    struct Broker {
        delivered: u64,
        unacknowledged: BTreeSet<u64>,
    }

    impl Broker {
        fn deliver(&mut self) -> u64 {
            self.delivered += 1;
            self.unacknowledged.insert(self.delivered);
            self.delivered
        }

        fn acknowledge(&mut self, ready: &PendingAck<u64>) -> Vec<u64> {
            assert!(self.unacknowledged.remove(&ready.ack), "406, unknown tag {}", ready.ack);
            if ready.kind != AckKind::Multiple {
                return vec![ready.ack];
            }
            let later = self.unacknowledged.split_off(&ready.ack);
            let mut acknowledged: Vec<_> =
                mem::replace(&mut self.unacknowledged, later).into_iter().collect();
            acknowledged.push(ready.ack);
            acknowledged
        }
    }

    #[derive(Clone, Debug)]
    enum Step {
        Deliver,
        Settle(prop::sample::Index),
        Requeue(prop::sample::Index),
        Next,
        Stragglers,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            3 => Just(Step::Deliver),
            3 => any::<prop::sample::Index>().prop_map(Step::Settle),
            1 => any::<prop::sample::Index>().prop_map(Step::Requeue),
            1 => Just(Step::Next),
            1 => Just(Step::Stragglers),
        ]
    }

    proptest! {
        /// Also checks, for any order of events, that the broker knows each tag and that no delivery is left in the
        /// end.
        #[test]
        fn only_settled_deliveries_are_acknowledged_and_each_once(steps in prop::collection::vec(step(), 0..200)) {
            let mut broker = Broker::default();
            let mut acks = Acks::default();
            let mut open = Vec::new();
            let mut settled = BTreeSet::new();
            let mut requeues = BTreeSet::new();
            let mut acknowledged = BTreeSet::new();
            let mut check = |broker: &mut Broker, settled: &BTreeSet<u64>, ready: Vec<PendingAck<u64>>| {
                for ready in ready {
                    let is_requeue = matches!(ready.kind, AckKind::Nack | AckKind::Reject);
                    for tag in broker.acknowledge(&ready) {
                        prop_assert!(is_requeue || settled.contains(&tag), "{} is not settled", tag);
                        prop_assert!(!is_requeue || !settled.contains(&tag), "{} is settled but was requeued", tag);
                        prop_assert!(acknowledged.insert(tag), "{} was acknowledged twice", tag);
                    }
                }
                Ok(())
            };
            for step in steps {
                match step {
                    Step::Deliver => {
                        prop_assert_eq!(acks.next_tag(), broker.delivered + 1);
                        let tag = broker.deliver();
                        acks.delivered(tag);
                        open.push(tag);
                    }
                    Step::Settle(choice) if !open.is_empty() => {
                        let tag = open.swap_remove(choice.index(open.len()));
                        settled.insert(tag);
                        acks.settle(tag);
                        // Settling twice has no effect.
                        acks.settle(tag);
                    }
                    Step::Requeue(choice) if !open.is_empty() => {
                        let tag = open.swap_remove(choice.index(open.len()));
                        requeues.insert(tag);
                        acks.requeue(tag, tag % 2 == 0);
                        // Settling after a requeue has no effect.
                        acks.settle(tag);
                    }
                    Step::Settle(_) | Step::Requeue(_) => acks.settle(broker.delivered + 1),
                    Step::Next => check(&mut broker, &settled, acks.take_next())?,
                    Step::Stragglers => check(&mut broker, &settled, acks.take_stragglers())?,
                }
            }
            for tag in open {
                settled.insert(tag);
                acks.settle(tag);
            }
            check(&mut broker, &settled, acks.take_next())?;
            check(&mut broker, &settled, acks.take_next())?;
            prop_assert!(broker.unacknowledged.is_empty() && !acks.has_pending());
            prop_assert_eq!(broker.delivered, (settled.len() + requeues.len()) as u64);
        }
    }

    #[test]
    fn settled_prefix_is_acknowledged_together_and_a_straggler_after_one_tick() {
        let mut acks = Acks::default();
        (1..=5_u64).for_each(|tag| acks.delivered(tag));
        [1, 2, 4].into_iter().for_each(|tag| acks.settle(tag));
        assert_eq!(acks.settled_through(), 2);
        assert_eq!(acks.take_next(), [PendingAck { ack: 2, kind: AckKind::Multiple }]);
        assert_eq!((acks.take_next(), acks.take_stragglers()), (Vec::new(), Vec::new()));
        assert_eq!(acks.take_stragglers(), [PendingAck { ack: 4, kind: AckKind::Single }]);
        [3, 5].into_iter().for_each(|tag| acks.settle(tag));
        // The broker has forgotten tag 4 by now.
        assert_eq!(acks.take_next(), [PendingAck { ack: 5, kind: AckKind::Multiple }]);
        assert!(!acks.has_pending());
    }
}
