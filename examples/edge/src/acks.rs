//! What a device is told: how many of its lines, from the first on, are settled.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use einmal::Settled;
use einmal::worker::Ack;
use tokio::sync::watch;

/// The lines of one connection.
#[derive(Debug)]
pub(crate) struct Acks {
    lines: Mutex<AckState>,
    settled: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct AckState {
    /// Below it everything is settled.
    watermark: u64,
    /// From the mark on.
    settled: VecDeque<bool>,
    /// One was counted, now or before.
    any_counted: bool,
}

impl Acks {
    pub(crate) fn new() -> (Arc<Self>, watch::Receiver<u64>) {
        let (settled, settled_count) = watch::channel(0);
        (Arc::new(Self { lines: Mutex::default(), settled }), settled_count)
    }

    /// The next line of the connection.
    pub(crate) fn line(self: &Arc<Self>) -> LineAck {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        let number = lines.watermark + lines.settled.len() as u64;
        lines.settled.push_back(false);
        LineAck { number, acks: Arc::clone(self) }
    }

    pub(crate) fn any_counted(&self) -> bool {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner).any_counted
    }

    fn settle(&self, number: u64, is_counted: bool) {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        let AckState { watermark, settled, any_counted } = &mut *lines;
        *any_counted |= is_counted;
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

/// The right to settle one line. Dropped, the line stays unsettled: the device is told of none behind it.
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
        assert_eq!(*settled_count.borrow(), 1, "the second may never be");
        let fifth = acks.line();
        fifth.settle();
        assert_eq!(*settled_count.borrow(), 1);
    }
}
