//! Computes when a channel has settled the messages that its queue had at some time. This is pure arithmetic, without a
//! client.
//!
//! A queue has no offsets. But its only consumer receives the ready messages in order, so the last of them has at most
//! the tag of the last delivery plus their number. That tag is an *end*. It is too high if messages expire or are
//! purged, so the queue is counted again until the end is reached: a later end is also valid for an earlier ticket.
//!
//! Invariant: A ticket passes only when the deliveries that its count includes are settled.
//! Tested by `ticket_passes_when_the_held_and_the_ready_messages_are_settled`.

/// The maximum number of ends. Further tickets share the last one.
const MAX_ENDS: usize = 1024;
/// A quorum queue treats a message without a priority as one with this priority.
const NORMAL_PRIORITY: u8 = 4;

/// The state of a channel's deliveries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    /// The tag of the last delivery.
    pub(crate) delivered: u64,
    /// All deliveries up to this tag are settled.
    pub(crate) settled: u64,
    /// The number of deliveries that may have overtaken a ready message.
    pub(crate) overtakers: u64,
    /// The number of messages that the consumer has republished.
    pub(crate) republished: u64,
}

/// A count of the queue's ready messages.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Count {
    /// The newest ticket before the count.
    pub(crate) ticket: u64,
    /// [`Progress::republished`] before the count.
    pub(crate) republished: u64,
    pub(crate) ready: u32,
}

#[derive(Debug)]
struct End {
    count: Count,
    /// The progress after the count.
    progress: Progress,
}

impl End {
    fn tag(&self, now: Progress) -> u64 {
        match self.count.ready {
            0 => self.progress.delivered,
            ready => {
                let overtakers = now.overtakers.saturating_sub(self.progress.overtakers);
                self.progress.delivered + u64::from(ready) + overtakers
            }
        }
    }
}

/// The ends that one channel has yet to reach, in the order of their tickets.
#[derive(Debug, Default)]
pub(crate) struct Ends(Vec<End>);

impl Ends {
    /// Adds the end of `count`, and returns the highest ticket that has passed now. `progress` must include every
    /// delivery that had left the queue before it was counted.
    pub(crate) fn observe(&mut self, count: Count, progress: Progress) -> Option<u64> {
        // A republished message is settled, but has moved behind the messages that were counted before.
        self.0.retain(|end| end.count.republished == progress.republished);
        if count.republished == progress.republished {
            self.add(End { count, progress });
        }
        let reached = self.0.iter().rfind(|end| end.tag(progress) <= progress.settled)?;
        let ticket = reached.count.ticket;
        self.0.retain(|end| end.count.ticket > ticket);
        Some(ticket)
    }

    /// Forgets all ends, because another consumer may have received some of their messages.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    fn add(&mut self, end: End) {
        let now = end.progress;
        let is_full = self.0.len() >= MAX_ENDS;
        match self.0.last_mut() {
            Some(last) if end.tag(now) <= last.tag(now) => *last = end,
            Some(last) if last.count.ticket == end.count.ticket => {}
            Some(last) if is_full => *last = end,
            _ => self.0.push(end),
        }
    }
}

/// Counts the deliveries that a quorum queue may have preferred to earlier messages. Since RabbitMQ 4, every quorum
/// queue has priorities, without an argument that would show it.
#[derive(Debug)]
pub(crate) struct Overtakers {
    lowest_priority: u8,
    pub(crate) count: u64,
}

impl Default for Overtakers {
    fn default() -> Self {
        Self { lowest_priority: NORMAL_PRIORITY, count: 0 }
    }
}

impl Overtakers {
    /// Records a delivery with this priority.
    pub(crate) fn record(&mut self, priority: Option<u8>) {
        let priority = priority.unwrap_or(NORMAL_PRIORITY);
        self.count += u64::from(priority > self.lowest_priority);
        self.lowest_priority = self.lowest_priority.min(priority);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(ticket: u64, ready: u32) -> Count {
        Count { ticket, republished: 0, ready }
    }

    fn progress(delivered: u64, settled: u64) -> Progress {
        Progress { delivered, settled, overtakers: 0, republished: 0 }
    }

    #[test]
    fn ticket_passes_when_the_held_and_the_ready_messages_are_settled() {
        let mut ends = Ends::default();
        assert_eq!(ends.observe(count(1, 0), progress(0, 0)), Some(1));
        assert_eq!(ends.observe(count(2, 10), progress(4, 0)), None);
        assert_eq!(ends.observe(count(3, 10), progress(17, 13)), None);
        assert_eq!(ends.observe(count(3, 10), progress(18, 14)), Some(2));
        assert_eq!(ends.observe(count(3, 10), progress(31, 27)), Some(3));
    }

    #[test]
    fn ticket_does_not_wait_for_purged_messages() {
        let mut ends = Ends::default();
        assert_eq!(ends.observe(count(1, 1000), progress(4, 0)), None);
        assert_eq!(ends.observe(count(1, 2), progress(4, 0)), None);
        assert_eq!(ends.observe(count(1, 2), progress(10, 6)), Some(1));
    }

    #[test]
    fn republished_message_needs_a_new_count() {
        let mut ends = Ends::default();
        assert_eq!(ends.observe(count(1, 0), progress(4, 0)), None);
        let republished = |delivered, settled| Progress { republished: 1, ..progress(delivered, settled) };
        assert_eq!(ends.observe(count(1, 0), republished(4, 4)), None);
        assert_eq!(ends.observe(Count { republished: 1, ..count(1, 0) }, republished(5, 5)), Some(1));
    }

    #[test]
    fn deliveries_with_a_higher_priority_do_not_count_as_ready_messages() {
        let mut overtakers = Overtakers::default();
        for priority in [None, Some(9), Some(0), Some(0), None] {
            overtakers.record(priority);
        }
        assert_eq!(overtakers.count, 2);
        let overtaken = |delivered| Progress { overtakers: 2, ..progress(delivered, delivered) };
        let mut ends = Ends::default();
        assert_eq!(ends.observe(count(1, 5), progress(0, 0)), None);
        assert_eq!(ends.observe(count(1, 5), overtaken(6)), None);
        assert_eq!(ends.observe(count(1, 5), overtaken(7)), Some(1));
    }
}
