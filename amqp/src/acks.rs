//! Which deliveries of one channel may be acknowledged, and in how few words.
//!
//! An acknowledgement of many says "this one and all before it". So it is sent for the last one before which all are
//! settled, and never past one that is not. Whoever is settled behind an unsettled one, a straggler, is
//! acknowledged alone. Who is given back is told so first: an acknowledgement of many would take it along.

use std::collections::VecDeque;
use std::mem;

/// What one channel has delivered, from the first on that is not acknowledged. `A` acknowledges one delivery, or it
/// and all before it.
#[derive(Debug)]
pub(crate) struct Acks<A> {
    /// The tag of the first entry.
    first: u64,
    entries: VecDeque<Entry<A>>,
    returned: Vec<PendingAck<A>>,
    settled: usize,
}

#[derive(Debug)]
enum Entry<A> {
    Out(A),
    /// `late`: it was so at the last look at stragglers too.
    Settled {
        ack: A,
        late: bool,
    },
    Acknowledged,
}

/// What to tell the broker of one delivery.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PendingAck<A> {
    pub(crate) ack: A,
    pub(crate) kind: AckKind,
}

/// See [`PendingAck`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AckKind {
    /// It is settled.
    Single,
    /// It is, and so are all before it.
    Multiple,
    /// It is wanted again.
    Nack,
    /// It is wanted again, after an attempt that failed.
    Reject,
}

impl<A> Default for Acks<A> {
    fn default() -> Self {
        Self { first: 1, entries: VecDeque::new(), returned: Vec::new(), settled: 0 }
    }
}

impl<A> Acks<A> {
    /// The next delivery has come. A channel numbers them from 1, without holes.
    pub(crate) fn delivered(&mut self, ack: A) {
        self.entries.push_back(Entry::Out(ack));
    }

    /// The tag that the next delivery must have.
    pub(crate) fn next_tag(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// The delivery is settled, and may be acknowledged.
    pub(crate) fn settle(&mut self, tag: u64) {
        let index = tag.checked_sub(self.first).and_then(|index| usize::try_from(index).ok());
        let Some(entry @ Entry::Out(_)) = index.and_then(|index| self.entries.get_mut(index)) else { return };
        if let Entry::Out(ack) = mem::replace(entry, Entry::Acknowledged) {
            *entry = Entry::Settled { ack, late: false };
            self.settled += 1;
        }
    }

    /// The delivery goes back to the broker.
    pub(crate) fn requeue(&mut self, tag: u64, failed: bool) {
        let index = tag.checked_sub(self.first).and_then(|index| usize::try_from(index).ok());
        let Some(entry @ Entry::Out(_)) = index.and_then(|index| self.entries.get_mut(index)) else { return };
        if let Entry::Out(ack) = mem::replace(entry, Entry::Acknowledged) {
            self.returned.push(PendingAck { ack, kind: if failed { AckKind::Reject } else { AckKind::Nack } });
        }
    }

    /// Whether there is something that the broker must be told.
    pub(crate) const fn has_pending(&self) -> bool {
        self.settled > 0 || !self.returned.is_empty()
    }

    /// What is to be written next, and before anything else is taken out: all that goes back, or else all that is
    /// settled before the first unsettled one.
    pub(crate) fn take_next(&mut self) -> Vec<PendingAck<A>> {
        if self.returned.is_empty() {
            return self.take_prefix().into_iter().collect();
        }
        mem::take(&mut self.returned)
    }

    /// All that is settled before the first unsettled one, in one acknowledgement.
    fn take_prefix(&mut self) -> Option<PendingAck<A>> {
        let (mut last, mut count) = (None, 0);
        while let Some(Entry::Settled { .. } | Entry::Acknowledged) = self.entries.front() {
            self.first += 1;
            if let Some(Entry::Settled { ack, .. }) = self.entries.pop_front() {
                // The broker knows only unacknowledged tags, so it must be one of these that is named.
                (last, count) = (Some(ack), count + 1);
            }
        }
        self.settled -= count;
        let kind = if count > 1 { AckKind::Multiple } else { AckKind::Single };
        last.map(|ack| PendingAck { ack, kind })
    }

    /// What has been settled since before the last call, and is still behind an unsettled one: each on its own.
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

    /// What a broker makes of acknowledgements: it closes the channel for a tag that it does not know.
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
            let mut acknowledged: Vec<_> = mem::replace(&mut self.unacknowledged, later).into_iter().collect();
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
        /// Whatever comes in whatever order: only what is settled is acknowledged, once, by tags that the broker
        /// knows; and in the end all of it is.
        #[test]
        fn only_settled_deliveries_are_acknowledged_and_each_once(steps in prop::collection::vec(step(), 0..200)) {
            let (mut broker, mut acks) = (Broker::default(), Acks::default());
            let (mut open, mut settled, mut returned) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
            let mut acknowledged = BTreeSet::new();
            let mut check = |broker: &mut Broker, settled: &BTreeSet<u64>, ready: Vec<PendingAck<u64>>| {
                for ready in ready {
                    let is_requeue = matches!(ready.kind, AckKind::Nack | AckKind::Reject);
                    for tag in broker.acknowledge(&ready) {
                        prop_assert!(is_requeue || settled.contains(&tag), "{} is not settled", tag);
                        prop_assert!(!is_requeue || !settled.contains(&tag), "{} is settled and goes back", tag);
                        prop_assert!(acknowledged.insert(tag), "{} twice", tag);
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
                    Step::Settle(which) if !open.is_empty() => {
                        let tag = open.swap_remove(which.index(open.len()));
                        settled.insert(tag);
                        acks.settle(tag);
                        // Said twice, it changes nothing.
                        acks.settle(tag);
                    }
                    Step::Requeue(which) if !open.is_empty() => {
                        let tag = open.swap_remove(which.index(open.len()));
                        returned.insert(tag);
                        acks.requeue(tag, tag % 2 == 0);
                        // Too late.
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
            prop_assert_eq!(broker.delivered, (settled.len() + returned.len()) as u64);
        }
    }

    #[test]
    fn settled_prefix_is_acknowledged_together_and_a_straggler_after_one_tick() {
        let mut acks = Acks::default();
        (1..=5_u64).for_each(|tag| acks.delivered(tag));
        [1, 2, 4].into_iter().for_each(|tag| acks.settle(tag));
        assert_eq!(acks.take_next(), [PendingAck { ack: 2, kind: AckKind::Multiple }]);
        assert_eq!((acks.take_next(), acks.take_stragglers()), (Vec::new(), Vec::new()));
        assert_eq!(acks.take_stragglers(), [PendingAck { ack: 4, kind: AckKind::Single }]);
        [3, 5].into_iter().for_each(|tag| acks.settle(tag));
        // 4 is unknown to the broker by now.
        assert_eq!(acks.take_next(), [PendingAck { ack: 5, kind: AckKind::Multiple }]);
        assert!(!acks.has_pending());
    }
}
