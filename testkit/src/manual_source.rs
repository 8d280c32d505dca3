//! A message source that a test controls directly, for testing a worker without a broker.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use einmal::Delivery;
use einmal::worker::{Ack, Assignment, Incoming, Source};
use tokio::sync::{mpsc, watch};

/// Whether and how a delivery that was pushed to a [`ManualSource`] has been settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Settlement {
    /// The worker has not received the delivery yet, or is still processing it.
    Pending,
    /// The worker settled the delivery.
    Settled,
    /// The worker settled the delivery after its assignment was lost. A broker would refuse this, so a worker must
    /// not do it.
    SettledTooLate,
    /// The delivery was dropped without being settled. A broker would redeliver it.
    Dropped,
}

/// Creates a manually controlled source: a [`SourceController`] for the test, and a [`ManualSource`] for the worker.
#[must_use]
pub fn manual_source() -> (SourceController, ManualSource) {
    let (push, queue) = mpsc::unbounded_channel();
    let tracker = Arc::new(Tracker { state: Mutex::default(), changed: watch::Sender::new(()) });
    let source = ManualSource { queue, tracker: Arc::clone(&tracker) };
    (SourceController { push: Some(push), tracker, assignment: Assignment::default(), pushed: 0 }, source)
}

/// The state that a source shares with its controller, acknowledgements and handles.
#[derive(Debug)]
struct Tracker {
    state: Mutex<SourceState>,
    /// Signalled after every change of `state`.
    changed: watch::Sender<()>,
}

// Tokio's types lose these traits under its feature `parking_lot`, which actix-web enables.
impl std::panic::UnwindSafe for Tracker {}
impl std::panic::RefUnwindSafe for Tracker {}

#[derive(Debug, Default)]
struct SourceState {
    /// The settlement of each delivery, in push order.
    settlements: Vec<Settlement>,
    /// The numbers of the settled deliveries, in the order in which they were settled.
    settled: Vec<usize>,
    taken: usize,
    /// Whether the worker is waiting for the next delivery.
    waiting: bool,
}

impl Tracker {
    fn lock(&self) -> MutexGuard<'_, SourceState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, change: impl FnOnce(&mut SourceState)) {
        change(&mut self.lock());
        self.changed.send_replace(());
    }

    async fn wait_for<T>(&self, check: impl Fn(&SourceState) -> Option<T>) -> T {
        let mut changed = self.changed.subscribe();
        loop {
            let found = check(&self.lock());
            if let Some(found) = found {
                return found;
            }
            // This fails only if the sender is dropped, and `self` holds the sender.
            let _ = changed.changed().await;
        }
    }
}

/// The controller of a [`ManualSource`]. It pushes deliveries, simulates rebalances, and reports what the worker did.
///
/// # Examples
///
/// ```
/// use einmal::worker::{Ack, Source};
/// use einmal::{Delivery, Position};
/// use einmal_testkit::{Settlement, manual_source};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let (mut controller, mut source) = manual_source();
/// let handle = controller.push(Delivery::new(Position::in_queue("payments"), Some("100".into())));
///
/// // A worker normally receives and settles the delivery.
/// source.next().await.unwrap().ack.settle();
/// assert_eq!(handle.wait().await, Settlement::Settled);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct SourceController {
    push: Option<mpsc::UnboundedSender<Incoming<ManualAck>>>,
    tracker: Arc<Tracker>,
    assignment: Assignment,
    pushed: usize,
}

impl SourceController {
    /// Pushes a delivery to the source, under the current assignment. After [`end`](Self::end), the delivery is
    /// dropped.
    pub fn push(&mut self, delivery: Delivery) -> Handle {
        let number = self.pushed;
        self.pushed += 1;
        self.tracker.change(|state| state.settlements.push(Settlement::Pending));
        let assignment = self.assignment.clone();
        let ack = ManualAck { number, tracker: Arc::clone(&self.tracker), assignment: assignment.clone() };
        if let Some(push) = &self.push {
            // If the source is gone, the delivery is dropped and its acknowledgement records `Settlement::Dropped`.
            let _ = push.send(Incoming { delivery, assignment, ack });
        }
        Handle { number, tracker: Arc::clone(&self.tracker) }
    }

    /// Signals that the assignment is being revoked. The worker should start no more handlers, but may settle running
    /// ones.
    pub fn close(&self) {
        self.assignment.closing.cancel();
    }

    /// Signals that the assignment is lost. Its deliveries can no longer be settled.
    pub fn lose(&self) {
        self.assignment.closing.cancel();
        self.assignment.lost.cancel();
    }

    /// Starts a new assignment for all later deliveries.
    pub fn reassign(&mut self) {
        self.assignment = Assignment::default();
    }

    /// Ends the source after the deliveries that were already pushed.
    pub fn end(&mut self) {
        self.push = None;
    }

    /// Returns the [numbers](Handle::number) of the settled deliveries, in the order in which they were settled.
    /// Deliveries that were settled too late are omitted.
    #[must_use]
    pub fn settled(&self) -> Vec<usize> {
        self.tracker.lock().settled.clone()
    }

    /// Returns the number of deliveries that the worker has received.
    #[must_use]
    pub fn taken(&self) -> usize {
        self.tracker.lock().taken
    }

    /// Waits until the worker has received at least `count` deliveries.
    pub async fn wait_taken(&self, count: usize) {
        self.tracker.wait_for(|state| (state.taken >= count).then_some(())).await;
    }

    /// Waits until the worker has received all deliveries and is asking for more.
    pub async fn wait_idle(&self) {
        let pushed = self.pushed;
        self.tracker.wait_for(|state| (state.waiting && state.taken == pushed).then_some(())).await;
    }

    /// Waits until no delivery is pending, and returns the settlement of each.
    pub async fn wait_all(&self) -> Vec<Settlement> {
        let done = |state: &SourceState| {
            (!state.settlements.contains(&Settlement::Pending)).then(|| state.settlements.clone())
        };
        self.tracker.wait_for(done).await
    }
}

/// Tracks one pushed delivery. Dropping the handle does not affect the delivery.
#[derive(Clone, Debug)]
pub struct Handle {
    number: usize,
    tracker: Arc<Tracker>,
}

impl Handle {
    /// Returns the delivery's index in push order, starting at 0.
    #[must_use]
    pub const fn number(&self) -> usize {
        self.number
    }

    /// Returns the delivery's current settlement.
    #[must_use]
    pub fn fate(&self) -> Settlement {
        self.tracker.lock().settlements.get(self.number).copied().unwrap_or(Settlement::Pending)
    }

    /// Waits until the delivery is no longer pending, and returns its settlement.
    pub async fn wait(&self) -> Settlement {
        let check = |state: &SourceState| {
            let settlement = state.settlements.get(self.number).copied()?;
            (settlement != Settlement::Pending).then_some(settlement)
        };
        self.tracker.wait_for(check).await
    }
}

/// A source for a worker that is controlled manually, through a [`SourceController`].
pub struct ManualSource {
    queue: mpsc::UnboundedReceiver<Incoming<ManualAck>>,
    tracker: Arc<Tracker>,
}

impl fmt::Debug for ManualSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ManualSource").field("waiting", &self.queue.len()).finish_non_exhaustive()
    }
}

#[async_trait]
impl Source for ManualSource {
    type Ack = ManualAck;

    async fn next(&mut self) -> Option<Incoming<ManualAck>> {
        // The guard clears `waiting` even if this future is dropped.
        let guard = WaitingGuard(Arc::clone(&self.tracker));
        let incoming = match self.queue.try_recv() {
            Ok(incoming) => Some(incoming),
            Err(_) => {
                self.tracker.change(|state| state.waiting = true);
                self.queue.recv().await
            }
        };
        drop(guard);
        if incoming.is_some() {
            self.tracker.change(|state| state.taken += 1);
        }
        incoming
    }
}

struct WaitingGuard(Arc<Tracker>);

impl Drop for WaitingGuard {
    fn drop(&mut self) {
        self.0.change(|state| state.waiting = false);
    }
}

/// The acknowledgement for one delivery of a [`ManualSource`].
#[derive(Debug)]
pub struct ManualAck {
    number: usize,
    tracker: Arc<Tracker>,
    assignment: Assignment,
}

impl ManualAck {
    fn record(&self, settlement: Settlement) {
        self.tracker.change(|state| {
            if let Some(slot) =
                state.settlements.get_mut(self.number).filter(|slot| **slot == Settlement::Pending)
            {
                *slot = settlement;
                if settlement == Settlement::Settled {
                    state.settled.push(self.number);
                }
            }
        });
    }
}

impl Ack for ManualAck {
    fn settle(self) {
        let lost = self.assignment.lost.is_cancelled();
        self.record(if lost { Settlement::SettledTooLate } else { Settlement::Settled });
    }
}

impl Drop for ManualAck {
    fn drop(&mut self) {
        self.record(Settlement::Dropped);
    }
}

#[cfg(test)]
mod tests {
    use einmal::Position;
    use futures_util::FutureExt;

    use super::*;

    fn delivery() -> Delivery {
        Delivery::new(Position::in_queue("q"), None)
    }

    #[tokio::test]
    async fn settlements_and_their_order_are_reported() {
        let (mut controller, mut source) = manual_source();
        let handles = [controller.push(delivery()), controller.push(delivery()), controller.push(delivery())];
        assert_eq!(controller.taken(), 0);
        let first = source.next().await.unwrap();
        let second = source.next().await.unwrap();
        let third = source.next().await.unwrap();
        third.ack.settle();
        first.ack.settle();
        drop(second);
        assert_eq!(controller.settled(), [2, 0]);
        assert_eq!(handles[1].wait().await, Settlement::Dropped);
        assert_eq!(
            controller.wait_all().await,
            [Settlement::Settled, Settlement::Dropped, Settlement::Settled]
        );
        assert_eq!(controller.wait_idle().now_or_never(), None, "the source is not being polled");
        let mut next = source.next();
        assert!(next.as_mut().now_or_never().is_none());
        assert_eq!(controller.wait_idle().now_or_never(), Some(()));
        controller.end();
        assert!(next.await.is_none());
    }

    #[tokio::test]
    async fn settling_after_assignment_loss_is_reported_as_too_late() {
        let (mut controller, mut source) = manual_source();
        let (old, new);
        old = controller.push(delivery());
        controller.close();
        let incoming = source.next().await.unwrap();
        assert!(incoming.assignment.closing.is_cancelled() && !incoming.assignment.lost.is_cancelled());
        controller.lose();
        controller.reassign();
        new = controller.push(delivery());
        incoming.ack.settle();
        source.next().await.unwrap().ack.settle();
        assert_eq!((old.wait().await, new.wait().await), (Settlement::SettledTooLate, Settlement::Settled));
        assert_eq!(controller.settled(), [1]);
    }

    #[tokio::test]
    async fn deliveries_are_dropped_when_the_source_is_dropped() {
        let (mut controller, source) = manual_source();
        let handle = controller.push(delivery());
        drop(source);
        assert_eq!(handle.wait().await, Settlement::Dropped);
        assert_eq!(controller.push(delivery()).wait().await, Settlement::Dropped);
    }
}
