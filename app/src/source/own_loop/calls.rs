//! Connects the calls of `process` to the worker, which takes their deliveries when it has capacity.
//!
//! A call is registered before its future exists. So its place does not depend on when the future is polled, and a
//! future that is dropped without a poll counts as cancelled.
//!
//! Invariant: The deliveries of a partition or queue reach the worker in the order of their calls.
//! Tested by `calls_run_in_order_whichever_is_polled_first`.

use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::Poll;
use std::time::Duration;

use async_trait::async_trait;
use einmal::worker::{Ack, Incoming, Source};
use einmal::{Clock, Delivery};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::concurrency::ConcurrencyWarning;
use super::partition::{CallId, Partition, Submission};

/// The limits on the deliveries that are retained for cancelled calls. They are far above the worker's limits, because
/// one timeout can cancel all calls of a large batch.
const MAX_CANCELLED: usize = 100_000;
const MAX_CANCELLED_MIB: usize = 128;

/// A topic with a partition, or a queue.
type PartitionId = (Arc<str>, Option<i32>);

/// The calls of one consumer.
#[derive(Default)]
pub(super) struct Calls {
    state: Mutex<State>,
    became_ready: Notify,
    /// Why a cancelled delivery can't be finished. No call succeeds after that.
    refusal: OnceLock<String>,
    refused: CancellationToken,
}

#[derive(Default)]
struct State {
    /// Set by the worker's start.
    clock: Option<Arc<dyn Clock>>,
    call_count: u64,
    partitions: HashMap<PartitionId, Scheduled>,
    /// The partitions that may have a delivery for the worker. They take turns.
    ready: VecDeque<PartitionId>,
}

#[derive(Default)]
struct Scheduled {
    partition: Partition,
    is_in_ready: bool,
}

impl State {
    fn has_too_many_cancelled(&self) -> bool {
        let each = self.partitions.values().map(|scheduled| scheduled.partition.cancelled());
        let (count, bytes) = each.fold((0, 0), |sum, (count, bytes)| (sum.0 + count, sum.1 + bytes));
        count >= MAX_CANCELLED || bytes >= MAX_CANCELLED_MIB << 20
    }

    fn defeats(&self, concurrency: &ConcurrencyWarning, id: &PartitionId) -> bool {
        let calls = self.partitions.get(id).map_or(0, |scheduled| scheduled.partition.waiting_count());
        concurrency.applies(calls, self.partitions.len())
    }

    /// Schedules or removes a partition that has changed. Returns whether it has become ready.
    fn update(&mut self, id: &PartitionId) -> bool {
        let Some(scheduled) = self.partitions.get_mut(id).filter(|scheduled| !scheduled.is_in_ready) else {
            return false;
        };
        if scheduled.partition.next().is_some() {
            scheduled.is_in_ready = true;
            self.ready.push_back(id.clone());
            return true;
        }
        if scheduled.partition.is_empty() {
            self.partitions.remove(id);
        }
        false
    }

    fn submit_next(&mut self) -> Option<(PartitionId, Submission)> {
        loop {
            let id = self.ready.pop_front()?;
            let scheduled = self.partitions.get_mut(&id)?;
            scheduled.is_in_ready = false;
            let submission = scheduled.partition.submit_next();
            self.update(&id);
            if let Some(submission) = submission {
                return Some((id, submission));
            }
        }
    }
}

impl Calls {
    pub(super) fn add(self: &Arc<Self>, delivery: Delivery) -> Call {
        let position = delivery.position();
        let id = (Arc::clone(position.source()), position.partition());
        let mut state = self.lock();
        state.call_count += 1;
        let call = CallId { offset: position.offset(), number: state.call_count };
        if self.refusal().is_none() {
            let now = state.clock.as_ref().map(|clock| clock.monotonic());
            let partition = &mut state.partitions.entry(id.clone()).or_default().partition;
            let has_replaced = partition.add(call, delivery, now);
            if !has_replaced && partition.cancelled().0 > 0 && state.has_too_many_cancelled() {
                self.refuse(format!(
                    "the unfinished messages of cancelled calls have reached the limit of {MAX_CANCELLED} messages or \
                     {MAX_CANCELLED_MIB} MiB: restart the loop from its committed offsets, and let its calls wait longer"
                ));
            }
        }
        Call(Handle { calls: Arc::clone(self), partition: id, call })
    }

    /// Returns the source for a worker that is about to start.
    pub(super) fn source(
        self: &Arc<Self>,
        clock: Arc<dyn Clock>,
        retention: Duration,
        warning: Option<ConcurrencyWarning>,
    ) -> CallSource {
        self.lock().clock = Some(Arc::clone(&clock));
        CallSource { calls: Arc::clone(self), started_at: clock.monotonic(), clock, retention, warning }
    }

    pub(super) fn refusal(&self) -> Option<&str> {
        self.refusal.get().map(String::as_str)
    }

    /// Completes with the [`refusal`](Self::refusal).
    pub(super) async fn refused(&self) -> &str {
        self.refused.cancelled().await;
        self.refusal().unwrap_or_default()
    }

    fn refuse(&self, reason: String) {
        self.refusal.get_or_init(|| reason);
        self.refused.cancel();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Refers to one call in its partition.
struct Handle {
    calls: Arc<Calls>,
    partition: PartitionId,
    call: CallId,
}

impl Handle {
    fn change<T>(&self, change: impl FnOnce(&mut Partition, CallId) -> T) -> Option<T> {
        let mut state = self.calls.lock();
        let output = change(&mut state.partitions.get_mut(&self.partition)?.partition, self.call);
        if state.update(&self.partition) {
            self.calls.became_ready.notify_one();
        }
        Some(output)
    }
}

/// The loop's side of a call. Dropping it early cancels the call.
pub(super) struct Call(Handle);

impl Call {
    /// Completes only if the loop may acknowledge the message.
    pub(super) async fn settled(&self) {
        poll_fn(|context| {
            let polled = self.0.change(|partition, call| match self.0.calls.refusal() {
                Some(_) => Poll::Pending,
                None => partition.poll(call, context.waker()),
            });
            polled.unwrap_or(Poll::Pending)
        })
        .await;
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.0.change(Partition::end);
    }
}

/// The worker's side of a call.
pub(super) struct Reply(Handle);

impl Ack for Reply {
    fn settle(self) {
        self.0.change(Partition::settle);
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        self.0.change(Partition::release);
    }
}

/// Never ends, because a loop usually ends before the shutdown, and a source that ended with it would fail the service.
pub(super) struct CallSource {
    calls: Arc<Calls>,
    clock: Arc<dyn Clock>,
    started_at: Duration,
    retention: Duration,
    /// `None` once it has been logged.
    warning: Option<ConcurrencyWarning>,
}

impl CallSource {
    fn try_next(&mut self) -> Option<Incoming<Reply>> {
        let (partition, submission) = self.calls.lock().submit_next()?;
        let Submission { call, delivery, assignment, called_at, was_cancelled } = submission;
        if let Some(warning) = self.warning.take_if(|warning| self.calls.lock().defeats(warning, &partition))
        {
            warning.log(delivery.position());
        }
        // Another consumer may have got the partition during the call, and have handled the message at any time since.
        let age = || self.clock.monotonic().saturating_sub(called_at.unwrap_or(self.started_at));
        if was_cancelled && age() > self.retention {
            self.calls.refuse(format!(
                "the call for {} was cancelled, and is now older than the retention of {}, so submitting its message \
                 again could repeat the effect: restart the loop from its committed offsets",
                delivery.position(),
                humantime::format_duration(self.retention)
            ));
        }
        if self.calls.refusal().is_some() {
            return None;
        }
        let ack = Reply(Handle { calls: Arc::clone(&self.calls), partition, call });
        Some(Incoming { delivery, assignment, ack })
    }
}

#[async_trait]
impl Source for CallSource {
    type Ack = Reply;

    async fn next(&mut self) -> Option<Incoming<Reply>> {
        loop {
            if let Some(incoming) = self.try_next() {
                return Some(incoming);
            }
            self.calls.became_ready.notified().await;
        }
    }
}
