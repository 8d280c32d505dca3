//! What a device is told: how many of its lines, from the first on, are settled.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use einmal::Settled;
use einmal::worker::Ack;
use tokio::sync::watch;

/// The lines of one connection.
#[derive(Debug)]
pub(crate) struct Acks {
    lines: Mutex<Lines>,
    settled: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Lines {
    /// Below it everything is settled.
    mark: u64,
    /// From the mark on.
    settled: VecDeque<bool>,
    /// One was counted, now or before.
    any_used: bool,
}

impl Acks {
    pub(crate) fn new() -> (Arc<Self>, watch::Receiver<u64>) {
        let (settled, told) = watch::channel(0);
        (Arc::new(Self { lines: Mutex::default(), settled }), told)
    }

    /// The next line of the connection.
    pub(crate) fn line(self: &Arc<Self>) -> LineAck {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        let number = lines.mark + lines.settled.len() as u64;
        lines.settled.push_back(false);
        LineAck { number, acks: Arc::clone(self) }
    }

    pub(crate) fn any_used(&self) -> bool {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner).any_used
    }

    fn settle(&self, number: u64, used: bool) {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        let Lines { mark, settled, any_used } = &mut *lines;
        *any_used |= used;
        let at = number.checked_sub(*mark).and_then(|at| usize::try_from(at).ok());
        if let Some(line) = at.and_then(|at| settled.get_mut(at)) {
            *line = true;
        }
        while settled.front() == Some(&true) {
            settled.pop_front();
            *mark += 1;
        }
        self.settled.send_replace(*mark);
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
    fn a_device_is_told_of_no_line_behind_one_that_is_unsettled() {
        let (acks, told) = Acks::new();
        let [first, second, third, fourth] = [(); 4].map(|()| acks.line());
        third.settle();
        assert_eq!(*told.borrow(), 0);
        first.settle();
        assert_eq!(*told.borrow(), 1);
        drop(second);
        fourth.settle();
        assert_eq!(*told.borrow(), 1, "the second may never be");
        let fifth = acks.line();
        fifth.settle();
        assert_eq!(*told.borrow(), 1);
    }
}
