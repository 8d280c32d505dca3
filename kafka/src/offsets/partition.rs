//! The state of one assigned partition: its backlog, its deliveries in flight, and its commits.
//!
//! A delivery that is dropped unsettled starts a *recall*. To preserve order, the partition stops dispatching, waits
//! for its deliveries in flight, and then redelivers all unsettled messages in a new [`DispatchRound`].
//!
//! A blocked partition drops content that others need the memory for. The client then seeks back, and reads it again.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use einmal::__private::quota::Amount;
use einmal::__private::{TrackedPartition, settled_before, tombstone_after_gap};
use einmal::Delivery;
use einmal::worker::Incoming;
use tokio_util::sync::CancellationToken;

use crate::client::commit::OffsetCommit;
use crate::offsets::history::History;
use crate::offsets::lag::{Lag, LagSample};
use crate::offsets::offloaded::Offloaded;
use crate::offsets::tombstones::Predecessor;
use crate::offsets::{NextOffset, OffsetTracker, Received};
use crate::source::{AckSender, DeliveryRef, DispatchRound, Epoch, KafkaAck, TopicPartition};

/// A delivery that was dropped unsettled is redelivered after this time.
const REDELIVERY_DELAY: Duration = Duration::from_secs(1);

/// A commit that has no result after this time is considered lost.
const COMMIT_RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// A partition is slow if it settles none of its deliveries in flight for this long.
const SLOW_AFTER: Duration = Duration::from_secs(1);

/// After reading messages again, the client seeks forward if the first new message is further away than this.
const MAX_NEEDLESS_READS: i64 = 64;

/// How long a partition that can take new messages reads them before it seeks back again.
const SEEK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Partition {
    pub(crate) tp: Arc<TopicPartition>,
    pub(crate) epoch: Epoch,
    pub(crate) start: StartCheck,
    pub(crate) lag: Lag,
    /// As of the client's last statistics.
    pub(crate) has_leader: bool,
    pub(crate) history: History,
    /// It is `None` until the group's offset is known.
    pub(crate) tracked: Option<TrackedPartition>,
    pub(super) offloaded: Offloaded,
    /// The offset at which this epoch was made to begin, instead of the committed one.
    restarted_at: Option<i64>,
    first_received: Option<i64>,
    /// The lowest offset that the client can return next.
    position: i64,
    /// Whether the client has yet to seek to `position`. Its messages are ignored until then.
    must_seek: bool,
    next_seek_at: Duration,
    /// The first delivery of the current recall that was dropped while it was offloaded.
    first_without_content: Option<i64>,
    /// Whether offloaded deliveries must be settled before new ones are dispatched.
    is_held_back: bool,
    /// Whether a part of the backlog was dropped, which is not fetched again before it is needed.
    is_trimmed: bool,
    /// When a delivery was last settled, or none was in flight.
    progress_at: Duration,
    is_slow: bool,
    /// Cancelled when the epoch ends. A dispatch round within the epoch can end earlier.
    ended: CancellationToken,
    round: Arc<DispatchRound>,
    stage: Stage,
    tracker: OffsetTracker,
    predecessor: Predecessor,
    /// The received and unsettled messages that are not offloaded, retained for redelivery.
    held: BTreeMap<i64, Delivery>,
    /// The part of `held` that is dispatched, and whose ack still exists.
    in_flight: Amount,
    /// The part of `held` that waits to be dispatched, as offsets in order, each with its arrival time.
    waiting: VecDeque<(i64, Duration)>,
    waiting_bytes: usize,
    /// Whether the client has paused the partition.
    paused: bool,
    /// Whether the partition was ever paused in this epoch.
    was_paused: bool,
    next_commit_at: Duration,
    commit_sent_at: Option<Duration>,
    /// When the first of the consecutive failed commits was sent.
    failing_since: Option<Duration>,
}

/// The progress of the check that the committed offset belongs to the current topic, and that the store is not
/// behind it. No message is dispatched before the check is complete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StartCheck {
    /// The committed offset must be looked up, at `retry_at` or later.
    Unchecked {
        retry_at: Duration,
    },
    /// The committed offset or the start of the log is being looked up.
    LookingUp,
    /// The lookup has returned the committed offset and its metadata, or `None` if the group has no offset.
    Found(Option<(i64, String)>),
    /// The offset belongs to a deleted topic, so the client must seek to the start, at `retry_at` or later.
    Rewind {
        retry_at: Duration,
    },
    /// The committed offset belongs to other messages, so the partition is checked as one without an offset.
    Reset,
    /// The worker is reading the store's position, or waits for the commit of an earlier offset.
    Comparing,
    /// The lookup of the log's start has failed, and must be repeated at `retry_at` or later.
    NeedsLogStart {
        retry_at: Duration,
    },
    Checked,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Open,
    /// A recall is in progress. Handlers that still run at `cancel_handlers_at` are cancelled.
    Recalling {
        cancel_handlers_at: Duration,
        redeliver_at: Duration,
    },
    /// The partition is being revoked.
    Closing,
}

impl Partition {
    pub(crate) fn new(tp: Arc<TopicPartition>, epoch: Epoch, start: StartCheck, acks: AckSender) -> Self {
        Self {
            tp,
            epoch,
            start,
            lag: Lag::default(),
            has_leader: true,
            history: History::default(),
            tracked: None,
            restarted_at: None,
            first_received: None,
            offloaded: Offloaded::default(),
            position: 0,
            must_seek: false,
            next_seek_at: Duration::ZERO,
            first_without_content: None,
            is_held_back: false,
            is_trimmed: false,
            progress_at: Duration::ZERO,
            is_slow: false,
            ended: CancellationToken::new(),
            round: DispatchRound::new(acks),
            stage: Stage::Open,
            tracker: OffsetTracker::default(),
            predecessor: Predecessor::default(),
            held: BTreeMap::new(),
            in_flight: Amount::default(),
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            paused: false,
            was_paused: false,
            next_commit_at: Duration::ZERO,
            commit_sent_at: None,
            failing_since: None,
        }
    }

    /// Adds a message to the backlog.
    ///
    /// # Errors
    /// Returns the message if its offset is not higher than the previous one.
    pub(crate) fn receive(&mut self, delivery: Delivery, now: Duration) -> Result<(), Delivery> {
        let Some(offset) = delivery.position().offset() else { return Err(delivery) };
        if self.must_seek {
            return Ok(());
        }
        if offset < self.position {
            return Err(delivery);
        }
        self.first_received.get_or_insert(offset);
        self.record_deleted(self.position..offset);
        self.position = offset.saturating_add(1);
        let expected = (!self.is_new()).then(|| self.tracker.end());
        if self.tracker.received(offset) == Received::Backwards {
            self.next_seek_at = now + SEEK_INTERVAL;
            let delivery = self.with_marks(offset, delivery);
            self.offloaded.receive(offset, delivery);
            return Ok(());
        }
        if self.predecessor.receive(&delivery, offset, expected) {
            self.tracker.mark_after_gap(offset);
        }
        self.waiting.push_back((offset, now));
        self.waiting_bytes += delivery.size();
        self.held.insert(offset, delivery);
        Ok(())
    }

    /// Records the group's committed offset at the start of the epoch.
    pub(crate) const fn set_start_offset(&mut self, committed: Option<i64>) {
        self.predecessor.committed = committed;
    }

    /// Returns the offset of the first unsettled message, unless nothing has been received.
    pub(crate) fn first_unsettled(&self) -> Option<i64> {
        self.tracker.low_water_mark().map(NextOffset::get)
    }

    /// Returns the offset from which the client reads in this epoch, unless it chooses that itself.
    pub(crate) fn start_offset(&self) -> Option<i64> {
        self.restarted_at.or(self.predecessor.committed)
    }

    /// Returns the offsets that this epoch has dispatched, unless nothing has been received.
    pub(crate) fn dispatched(&self) -> Option<Range<i64>> {
        let end = self.waiting.front().map_or_else(|| self.tracker.end(), |(offset, _)| *offset);
        Some(self.first_received?..end)
    }

    /// Takes what the next epoch of this assignment inherits.
    pub(super) fn take_history(&mut self) -> (History, Option<TrackedPartition>) {
        let mut history = std::mem::take(&mut self.history);
        if self.start == StartCheck::Checked {
            history.record_settled(self.first_unsettled().unwrap_or(0), self.tracker.settled_early());
        }
        (history, self.tracked.take())
    }

    /// Makes a new epoch begin at `offset`, wherever the client is.
    pub(super) fn start_at(&mut self, offset: i64) {
        self.tracker = OffsetTracker::starting_at(offset);
        self.restarted_at = Some(offset);
        (self.position, self.must_seek) = (offset, true);
    }

    /// Has `offset` committed, unless a later one is due.
    pub(crate) const fn request_commit(&mut self, offset: i64) {
        self.tracker.requested = Some(NextOffset::at(offset));
    }

    fn with_marks(&self, offset: i64, delivery: Delivery) -> Delivery {
        let delivery = if self.history.was_settled(offset) { settled_before(delivery) } else { delivery };
        let is_after_gap = self.tracker.is_after_gap(offset) || self.predecessor.starts_with_gap(offset);
        if is_after_gap { tombstone_after_gap(delivery) } else { delivery }
    }

    /// Records that the log has none of `offsets`. If the worker waits for one, it drops the ack, which starts a recall.
    fn record_deleted(&mut self, offsets: Range<i64>) {
        if !offsets.is_empty()
            && let Some(offset) = self.offloaded.fail(offsets)
        {
            tracing::warn!(offset, "retention or compaction has deleted a waiting message of {}", self.tp);
        }
    }

    /// Records that the worker has dropped the content of a delivery.
    pub(crate) fn offload(&mut self, offset: i64) {
        let content = self.held.remove(&offset).map(|delivery| self.with_marks(offset, delivery));
        if let Some(delivery) = &content {
            self.in_flight = self.in_flight - Amount::of_one(delivery.size());
        }
        self.offloaded.insert(offset, content);
    }

    /// Returns the content of one offloaded delivery to the worker. Returns whether any was requested and ready.
    pub(crate) fn restore(&mut self, now: Duration) -> bool {
        let Some((offset, delivery)) = self.offloaded.restore() else { return false };
        self.add_in_flight(delivery.size(), now);
        self.held.insert(offset, delivery);
        true
    }

    fn add_in_flight(&mut self, size: usize, now: Duration) {
        if self.in_flight.messages == 0 {
            self.progress_at = now;
        }
        self.in_flight = self.in_flight + Amount::of_one(size);
    }

    pub(crate) const fn is_slow(&self) -> bool {
        self.is_slow
    }

    /// Returns whether its deliveries in flight have made no progress lately.
    pub(crate) fn is_stalled(&self, now: Duration) -> bool {
        self.in_flight.messages > 0 && now.saturating_sub(self.progress_at) >= SLOW_AFTER
    }

    /// Decides what the client reads next. `backlog_limit` is set if the partition is blocked.
    pub(crate) fn plan_fetch(&mut self, is_held_back: bool, backlog_limit: Option<Amount>, now: Duration) {
        if self.stage != Stage::Open {
            return;
        }
        self.is_held_back = is_held_back;
        self.is_slow |= self.is_stalled(now);
        match backlog_limit {
            Some(limit) => self.is_trimmed |= self.trim_backlog(limit),
            None => self.is_trimmed &= !self.waiting.is_empty(),
        }
        // Finish one pass over the log before the next, so that frequent retries can't starve later offsets.
        if let Some(offset) = self.offloaded.first_wanted(..self.position)
            && self.offloaded.first_wanted(self.position..).is_none()
            && (is_held_back || now >= self.next_seek_at)
        {
            self.seek_back(offset);
        }
        if self.offloaded.first_wanted(self.position..).is_some() {
            // The backlog's capacity is needed for the messages that are read again.
            self.trim_backlog(Amount::default());
        } else if !is_held_back
            && !self.offloaded.needs_fetch(self.position)
            && self.tracker.end().saturating_sub(self.position) > MAX_NEEDLESS_READS
        {
            (self.position, self.must_seek) = (self.tracker.end(), true);
        }
    }

    /// Drops the end of the backlog beyond `limit`, and returns whether there was any.
    fn trim_backlog(&mut self, limit: Amount) -> bool {
        let mut first_dropped = None;
        while (self.waiting.len() > limit.messages || self.waiting_bytes > limit.bytes)
            && let Some((offset, _)) = self.waiting.pop_back()
        {
            self.waiting_bytes =
                self.waiting_bytes.saturating_sub(self.held.get(&offset).map_or(0, Delivery::size));
            first_dropped = Some(offset);
        }
        first_dropped.inspect(|offset| self.forget_from(*offset)).is_some()
    }

    /// Forgets the messages from `offset` on, none of which the worker has, and arranges to receive them again.
    fn forget_from(&mut self, offset: i64) {
        drop(self.held.split_off(&offset));
        self.tracker.forget_from(offset);
        self.seek_back(offset);
    }

    const fn seek_back(&mut self, offset: i64) {
        if offset < self.position {
            (self.position, self.must_seek) = (offset, true);
        }
    }

    /// Calls `seek` if the client must move to another offset. `seek` returns whether it succeeded.
    pub(crate) fn seek_with(&mut self, seek: impl FnOnce(&TopicPartition, i64) -> bool) {
        self.must_seek = self.must_seek && !seek(&self.tp, self.position);
    }

    /// Dispatches the next waiting message, if the partition is open and its start offset is validated.
    pub(crate) fn dispatch(&mut self, now: Duration) -> Option<Incoming<KafkaAck>> {
        if self.stage != Stage::Open || self.start != StartCheck::Checked {
            return None;
        }
        let (offset, _) = self.waiting.pop_front()?;
        let delivery = self.with_marks(offset, self.held.get(&offset)?.clone());
        let size = delivery.size();
        self.waiting_bytes = self.waiting_bytes.saturating_sub(size);
        self.add_in_flight(size, now);
        let reference = DeliveryRef { tp: self.tp.clone(), epoch: self.epoch, offset };
        Some(self.round.incoming(delivery, reference))
    }

    pub(crate) fn settled(&mut self, offset: i64, now: Duration) {
        (self.is_slow, self.progress_at) = (self.is_stalled(now), now);
        if self.tracker.settle(offset)
            && let Some(delivery) = self.held.remove(&offset)
        {
            self.in_flight = self.in_flight - Amount::of_one(delivery.size());
        }
    }

    /// Records that a delivery was dropped unsettled, which starts a recall of an open partition.
    pub(crate) fn dropped(&mut self, offset: i64, now: Duration, drain_timeout: Duration) {
        if self.offloaded.remove(offset) {
            self.first_without_content =
                Some(self.first_without_content.map_or(offset, |first| first.min(offset)));
        } else {
            self.in_flight =
                self.in_flight - Amount::of_one(self.held.get(&offset).map_or(0, Delivery::size));
        }
        if self.stage != Stage::Open {
            return;
        }
        self.round.assignment.closing.cancel();
        self.stage = Stage::Recalling {
            cancel_handlers_at: now + drain_timeout,
            redeliver_at: now + REDELIVERY_DELAY,
        };
    }

    /// Completes a recall once it is due: moves all unsettled messages back to the backlog, and starts a new round.
    pub(crate) fn redeliver(&mut self, now: Duration) {
        let Stage::Recalling { cancel_handlers_at, redeliver_at } = self.stage else { return };
        if now >= cancel_handlers_at {
            self.round.assignment.lost.cancel();
        }
        if self.in_flight.messages > 0 || !self.offloaded.is_empty() || now < redeliver_at {
            return;
        }
        // This is logged only now, because a worker that shuts down can drop deliveries just before the partition closes.
        tracing::warn!(
            topic = &*self.tp.topic,
            partition = self.tp.partition,
            offset = self.held.keys().next().copied().into_iter().chain(self.first_without_content).min(),
            "a delivery was dropped unsettled; its partition is redelivered from that offset"
        );
        if let Some(offset) = self.first_without_content.take() {
            self.forget_from(offset);
        }
        self.round.assignment.lost.cancel();
        self.round = DispatchRound::new(self.round.acks.clone());
        self.stage = Stage::Open;
        self.waiting = self.held.keys().map(|offset| (*offset, now)).collect();
        self.waiting_bytes = self.held.values().map(Delivery::size).sum();
    }

    /// Stops dispatching, and signals the worker to start no further handler. Running handlers may finish.
    pub(crate) fn close(&mut self) {
        self.stage = Stage::Closing;
        self.round.assignment.closing.cancel();
    }

    /// Signals that the partition's deliveries can no longer be settled.
    pub(crate) fn mark_lost(&self) {
        self.ended.cancel();
        self.round.assignment.closing.cancel();
        self.round.assignment.lost.cancel();
    }

    pub(crate) const fn in_flight(&self) -> Amount {
        self.in_flight
    }

    /// Returns the backlog, and the offloaded content that waits to return to the worker.
    pub(crate) fn waiting(&self) -> Amount {
        Amount { messages: self.waiting.len(), bytes: self.waiting_bytes } + self.offloaded.ready()
    }

    pub(crate) fn measure_lag(&mut self, statistics: &rdkafka::statistics::Partition) -> LagSample {
        self.record_deleted(0..statistics.lo_offset);
        self.lag.measure(statistics, &self.tracker, self.paused)
    }

    /// Records the start of the log. If it has moved past messages that were never received, returns the offset of
    /// the first.
    pub(crate) fn observe_log_start(&mut self, start: i64) -> Option<i64> {
        let has_moved = std::mem::replace(&mut self.lag.probed_start, start) < start;
        (has_moved && self.paused && !self.is_new() && self.tracker.end() < start).then(|| self.tracker.end())
    }

    /// Returns whether no message has been received yet.
    pub(crate) const fn is_new(&self) -> bool {
        self.tracker.is_new()
    }

    pub(crate) const fn is_paused(&self) -> bool {
        self.paused
    }

    /// Records that the client has paused or resumed the partition.
    pub(crate) const fn set_paused(&mut self, paused: bool) {
        self.paused = paused;
        self.was_paused |= paused;
    }

    /// Returns whether to pause this partition when it has no capacity. That is the case if its next message has
    /// waited for `pause_after`, or if it was never paused and other partitions still wait for their first message.
    pub(crate) fn should_pause(&self, others_are_new: bool, pause_after: Duration, now: Duration) -> bool {
        let has_waited = |(_, received_at): &(i64, Duration)| now.saturating_sub(*received_at) >= pause_after;
        (others_are_new && !self.was_paused)
            || self.waiting.front().is_some_and(has_waited)
            || self.offloaded.ready().messages > 0
    }

    /// Returns whether fetching must stop for this partition, regardless of the others.
    pub(crate) fn is_full(&self, max_span: usize) -> bool {
        let has_enough = self.is_held_back || self.is_trimmed || self.tracker.span() >= max_span;
        self.stage != Stage::Open || (has_enough && !self.offloaded.needs_fetch(self.position))
    }

    /// Returns the commit that is due now, and marks it as in flight.
    pub(crate) fn commit(&mut self, now: Duration, interval: Duration) -> Option<OffsetCommit> {
        if self.commit_sent_at.is_some_and(|sent| now.saturating_sub(sent) >= COMMIT_RESPONSE_TIMEOUT) {
            self.tracker.abandon_commit();
        }
        let next = self.checked(self.tracker.due()).filter(|_| now >= self.next_commit_at)?;
        Some(self.start_commit(next, now, interval))
    }

    /// Until the check has passed, only a rewound offset is committed. Nothing is settled before that, but a gap in the
    /// offsets makes a commit `due` too.
    fn checked(&self, due: Option<NextOffset>) -> Option<NextOffset> {
        if self.start == StartCheck::Checked { due } else { due.and(self.tracker.requested) }
    }

    /// Lets the next commit ignore the commit interval.
    pub(crate) fn allow_commit_now(&mut self) {
        self.next_commit_at = Duration::ZERO;
    }

    /// Returns the final commit before the partition is released.
    pub(crate) fn final_commit(&mut self, now: Duration) -> Option<OffsetCommit> {
        let next = self.checked(self.tracker.final_commit_due())?;
        Some(self.start_commit(next, now, Duration::ZERO))
    }

    fn start_commit(&mut self, next: NextOffset, now: Duration, interval: Duration) -> OffsetCommit {
        self.tracker.committing(next);
        self.commit_sent_at = Some(now);
        self.next_commit_at = now + interval;
        OffsetCommit {
            tp: self.tp.clone(),
            epoch: self.epoch,
            next,
            record: None,
            metadata: None,
            ended: self.ended.clone(),
        }
    }

    /// Records the result of the commit of `next`. After a failure, the next commit waits until `retry_at`.
    pub(crate) fn committed(&mut self, next: NextOffset, ok: bool, retry_at: Duration) {
        if ok {
            self.failing_since = None;
        }
        if self.tracker.committed(next, ok) {
            let sent = self.commit_sent_at.take();
            if !ok {
                self.next_commit_at = retry_at;
                self.failing_since = self.failing_since.or(sent);
            }
        }
    }

    /// Returns whether a commit is in flight.
    pub(crate) const fn is_committing(&self) -> bool {
        self.tracker.in_flight().is_some()
    }

    /// Returns whether a settled offset is not known to be committed.
    pub(crate) fn has_uncommitted(&self) -> bool {
        self.tracker.in_flight().is_some() || self.checked(self.tracker.final_commit_due()).is_some()
    }

    /// Returns the time at which commits began to fail or to go unanswered, if settled offsets are still uncommitted.
    pub(crate) fn no_commit_since(&self) -> Option<Duration> {
        self.failing_since.or(self.commit_sent_at).filter(|_| self.has_uncommitted())
    }
}
