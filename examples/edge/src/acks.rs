//! Tracks how many of a connection's lines are settled without a gap. That count is sent to the device as the
//! acknowledgement.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use einmal::Settled;
use einmal::worker::Ack;
use tokio::sync::watch;

/// The settlement state of one connection's lines.
#[derive(Debug)]
pub(crate) struct Acks {
    lines: Mutex<AckState>,
    settled: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct AckState {
    /// All lines below this number are settled.
    watermark: u64,
    /// Whether each line from the watermark on is settled.
    settled: VecDeque<bool>,
    /// Whether any line was a usable event, which the handler processed now or had processed before.
    has_usable_event: bool,
}

impl Acks {
    pub(crate) fn new() -> (Arc<Self>, watch::Receiver<u64>) {
        let (settled, settled_count) = watch::channel(0);
        (Arc::new(Self { lines: Mutex::default(), settled }), settled_count)
    }

    /// Registers the connection's next line.
    pub(crate) fn line(self: &Arc<Self>) -> LineAck {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        let number = lines.watermark + lines.settled.len() as u64;
        lines.settled.push_back(false);
        LineAck { number, acks: Arc::clone(self) }
    }

    pub(crate) fn has_usable_event(&self) -> bool {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner).has_usable_event
    }

    fn settle(&self, number: u64, is_usable_event: bool) {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        let AckState { watermark, settled, has_usable_event } = &mut *lines;
        *has_usable_event |= is_usable_event;
        let index = number.checked_sub(*watermark).and_then(|index| usize::try_from(index).ok());
        if let Some(line) = index.and_then(|index| settled.get_mut(index)) {
            *line = true;
        }
        while settled.front() == Some(&true) {
            settled.pop_front();
            *watermark += 1;
        }
        self.settled.send_replace(*watermark);
    }
}

/// A handle that settles one line. If it is dropped, the line stays unsettled, and no later line is acknowledged.
#[derive(Debug)]
pub(crate) struct LineAck {
    number: u64,
    acks: Arc<Acks>,
}

impl Ack for LineAck {
    fn settle(self) {
        self.acks.settle(self.number, false);
    }

    fn settle_as(self, settled: &Settled) {
        self.acks.settle(self.number, matches!(settled, Settled::Ran { .. } | Settled::Duplicate(_)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settled_count_stops_at_the_first_unsettled_line() {
        let (acks, settled_count) = Acks::new();
        let [first, second, third, fourth] = [(); 4].map(|()| acks.line());
        third.settle();
        assert_eq!(*settled_count.borrow(), 0);
        first.settle();
        assert_eq!(*settled_count.borrow(), 1);
        drop(second);
        fourth.settle();
        assert_eq!(*settled_count.borrow(), 1, "the second line is unsettled");
        let fifth = acks.line();
        fifth.settle();
        assert_eq!(*settled_count.borrow(), 1);
    }
}
