//! Step 4: writes all outcomes that are not part of a transaction.
//!
//! The writer sends all waiting outcomes in one call, and retries until the store responds. Only one call is in
//! flight at a time, so in strict order the durable outcomes are always a prefix.
//!
//! A completion is retried even after its lease has expired. The store accepts it unless another process has claimed
//! the key, so a long outage does not repeat finished effects.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::cancellation::Stop;
use crate::claim::{Refusal, SettleAnswer, Standing, Transition};
use crate::error::{StoreError, StoreErrorKind};
use crate::flow::disposition::Unsettled;
use crate::flow::store_client::Responses;
use crate::flow::{Flow, Lease, Order, Write, modes};
use crate::logs::repeats::log_repeated;
use crate::message::id::DedupKey;
use crate::policy::Backoff;
use crate::process_state::writes::Retrying;
use crate::store::queue::{self, QueueChanges};

const RETRY_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(20), Duration::from_secs(1));

/// An outcome that is waiting to be written.
pub(crate) trait WriterEntry: Send {
    fn lease(&self) -> &Lease;
    fn write(&self) -> Write;
    fn queue_changes(&self) -> Option<QueueChanges>;
    fn wait_limit(&self) -> WaitLimit<'_>;
}

/// How long the caller waits for a failing store. After that, the outcome of a finished handler is stored in the
/// [background](super::background).
#[derive(Clone, Copy)]
pub(crate) enum WaitLimit<'a> {
    /// Until the store has accepted or refused the write, however long that takes.
    Stored,
    /// Until a stop is requested and the lease has expired too.
    Stopped(Stop<'a>),
    /// Until the lease is lost. On an exclusive store a lease is never lost, so the given deadline applies.
    LeaseEnds(Option<Duration>),
}

impl WaitLimit<'_> {
    pub(crate) fn lease_ends(flow: &Flow) -> Self {
        Self::LeaseEnds(flow.client.store.is_exclusive().then(|| flow.clock.monotonic() + flow.client.lease))
    }

    const fn has_caller(self) -> bool {
        !matches!(self, Self::Stored)
    }

    /// Returns whether a write that failed with `error` is retried. A `Misuse` error, such as a missing privilege, is
    /// returned immediately under `LeaseEnds`. Otherwise it is retried until its cause is fixed.
    fn retries(self, error: &StoreError) -> bool {
        error.is_retryable()
            || (error.kind() == StoreErrorKind::Misuse && !matches!(self, Self::LeaseEnds(_)))
    }

    fn has_passed(self, flow: &Flow, lease: &Lease) -> bool {
        match self {
            Self::Stored => false,
            Self::Stopped(stop) => stop.is_requested() && lease.remaining().is_none(),
            Self::LeaseEnds(at) => {
                lease.held.lost.is_raised() || at.is_some_and(|at| at <= flow.clock.monotonic())
            }
        }
    }

    /// Waits until the limit has passed.
    async fn passed(self, flow: &Flow, lease: &Lease) {
        while !self.has_passed(flow, lease) {
            let remaining = match self {
                Self::Stored => std::future::pending().await,
                Self::Stopped(stop) => {
                    stop.requested().await;
                    lease.remaining().unwrap_or_default()
                }
                Self::LeaseEnds(None) => return lease.held.lost.raised().await,
                Self::LeaseEnds(Some(at)) => at.saturating_sub(flow.clock.monotonic()),
            };
            tokio::select! {
                () = lease.held.lost.raised() => {}
                () = flow.clock.sleep(remaining) => {}
            }
        }
    }
}

/// A call in flight. It yields the responses, and whether it timed out.
type Call<'a> = BoxFuture<'a, (Responses<SettleAnswer>, bool)>;

/// A queue of outcomes that are written in batches. Its owner drives it by calling [`step`](Self::step).
pub(crate) struct Writer<'a, E> {
    flow: &'a Flow,
    order: Order,
    /// In arrival order. The entries at the front may be in flight.
    entries: VecDeque<E>,
    call: Option<Call<'a>>,
    /// The maximum number of entries in one call. It is halved after a timeout, which the size of the batch may have
    /// caused.
    max_batch: usize,
    backoff: Duration,
    /// Reports the store's error to the health checks while a write is being retried.
    retry_guard: Option<Retrying<'a>>,
}

impl<'a, E: WriterEntry> Writer<'a, E> {
    pub(crate) const fn new(flow: &'a Flow, order: Order) -> Self {
        Self {
            flow,
            order,
            entries: VecDeque::new(),
            call: None,
            max_batch: usize::MAX,
            backoff: Duration::ZERO,
            retry_guard: None,
        }
    }

    pub(crate) fn push(&mut self, entry: E) {
        self.entries.push_back(entry);
    }

    pub(crate) const fn entries(&self) -> &VecDeque<E> {
        &self.entries
    }

    pub(crate) fn take_entries(&mut self) -> VecDeque<E> {
        self.call = None;
        std::mem::take(&mut self.entries)
    }

    pub(crate) fn entry_for_key(&mut self, key: &DedupKey) -> Option<&mut E> {
        self.entries.iter_mut().rfind(|entry| entry.lease().claim().key == *key)
    }

    /// Makes one call to the store, and passes each entry that now has a final result to `on_decided`. Returns the
    /// error that blocks the remaining entries.
    ///
    /// In strict order, an entry that fails also fails all entries after it.
    ///
    /// # Cancel safety
    /// If the future is dropped, the next `step` resumes the same call.
    pub(crate) async fn step(
        &mut self,
        mut on_decided: impl FnMut(E, Result<Standing, Unsettled>),
    ) -> Option<StoreError> {
        let Self { flow, order, entries, call, max_batch, backoff, retry_guard } = self;
        let flow = *flow;
        let is_strict = *order == Order::Strict;
        let passed = entries.front().map(|first| first.wait_limit().passed(flow, first.lease()))?;
        let in_flight =
            call.get_or_insert_with(|| send(flow, entries.iter().take(*max_batch), *order, *backoff));
        let (responses, timed_out) = tokio::select! {
            biased;
            responses = in_flight => responses,
            () = passed => (Vec::new(), false),
        };
        *call = None;
        let sent_count = responses.len();
        let entry_count = entries.len();
        *max_batch =
            if timed_out { sent_count.div_ceil(2) } else { max_batch.saturating_add(1 + *max_batch / 8) };
        // If the store stays unavailable, an operator can switch out of `Enforce` to end the wait.
        let stops_waiting = responses.iter().any(Result::is_err) && !flow.mode.get().is_enforced();

        let mut responses = responses.into_iter();
        let mut blocked_by = None;
        let mut earlier_waits = false;
        let mut earlier_failed = false;
        let mut earlier_undecided = false;
        // Each entry is taken from the front, and goes to the back if it is still undecided.
        for _ in 0..entry_count {
            let Some(entry) = entries.pop_front() else { break };
            let response =
                responses.next().map(|response| modes::apply_to_write(flow, entry.lease(), response));
            let result = match response {
                _ if is_strict && earlier_undecided => Some(Err(unknown_result(&entry, None))),
                _ if is_strict && earlier_failed => Some(Err(Unsettled::Refused(Refusal::Behind))),
                _ if is_strict && earlier_waits => None,
                Some(Ok(SettleAnswer::Applied(standing))) => Some(Ok(standing)),
                Some(Ok(SettleAnswer::Refused(refusal))) => Some(Err(flow.client.count_refusal(refusal))),
                Some(Err(error)) if !entry.wait_limit().retries(&error) => {
                    Some(Err(unknown_result(&entry, Some(error))))
                }
                _ if entry.wait_limit().has_passed(flow, entry.lease()) => {
                    Some(Err(unknown_result(&entry, None)))
                }
                _ if stops_waiting
                    && entry.wait_limit().has_caller()
                    && entry.lease().is_enforced()
                    && entry.lease().remaining().is_none() =>
                {
                    Some(Err(unknown_result(&entry, None)))
                }
                Some(Err(error)) if blocked_by.is_none() => {
                    let (key, position, attempt) = entry.lease().log_fields();
                    log_repeated!(warn, flow.client.repeats, error;
                        %key, position, attempt, %error, verb = ?entry.write().transition, "the store failed; retrying the write");
                    blocked_by = Some(error);
                    None
                }
                Some(Err(_)) | None => None,
            };
            earlier_waits |= result.is_none();
            earlier_failed |= matches!(result, Some(Err(_)));
            earlier_undecided |= matches!(&result, Some(Err(unsettled)) if unsettled.is_undecided());
            match result {
                Some(result) => on_decided(entry, result),
                None => entries.push_back(entry),
            }
        }
        // Try the entries that were not in this call next.
        if timed_out && !is_strict {
            entries.rotate_left(sent_count.min(entries.len()));
        }
        // One outcome that the store keeps failing must not slow down the others.
        let next_backoff =
            if entries.len() < entry_count { RETRY_BACKOFF.initial } else { RETRY_BACKOFF.after(*backoff) };
        *backoff = if blocked_by.is_some() { next_backoff } else { Duration::ZERO };
        *retry_guard = blocked_by.clone().map(|error| flow.client.store.writes().retrying(error));
        blocked_by
    }
}

fn send<'a, 'e, E: WriterEntry + 'e>(
    flow: &'a Flow,
    entries: impl Iterator<Item = &'e E> + Clone,
    order: Order,
    backoff: Duration,
) -> Call<'a> {
    let group = |lease: &Lease| order.group().filter(|_| lease.is_enforced());
    let has_queue_changes = entries.clone().any(|entry| entry.queue_changes().is_some());
    let queue_changes =
        if has_queue_changes { entries.clone().map(E::queue_changes).collect() } else { Vec::new() };
    let requests: Vec<_> =
        entries.map(|entry| entry.lease().request(entry.write(), group(entry.lease()))).collect();
    Box::pin(async move {
        if !backoff.is_zero() {
            flow.clock.sleep(backoff).await;
        }
        let began = flow.clock.monotonic();
        let limit = flow.client.call_timeout();
        (
            flow.client.write_with(requests, queue_changes, limit).await,
            flow.clock.monotonic() >= began + limit,
        )
    })
}

/// Returns the error for a write that may or may not have been applied. `OutcomeUnknown` says that the handler has
/// had its effect, so it is used only for a completion.
fn unknown_result(entry: &impl WriterEntry, error: Option<StoreError>) -> Unsettled {
    match entry.write().transition {
        Transition::Complete { .. } => Unsettled::OutcomeUnknown(error),
        _ => error.map_or(Unsettled::LeaseLost, Unsettled::Store),
    }
}

/// Writes a single transition, and waits at most until the lease expires.
pub(in crate::flow) async fn write_one(
    flow: &Flow,
    lease: &mut Lease,
    transition: impl Into<Write>,
) -> Result<Standing, Unsettled> {
    let single = SingleWrite {
        lease,
        write: transition.into(),
        outbox_entries: None,
        wait_limit: WaitLimit::lease_ends(flow),
    };
    let written = write(flow, single).await;
    if !written.as_ref().is_err_and(Unsettled::is_undecided) {
        lease.unstored_transition = None;
    }
    written
}

pub(in crate::flow) async fn write(flow: &Flow, single: SingleWrite<'_>) -> Result<Standing, Unsettled> {
    let mut writer = Writer::new(flow, Order::Any);
    let mut written = None;
    writer.push(single);
    loop {
        writer.step(|_, result| written = Some(result)).await;
        if let Some(result) = written {
            return result;
        }
    }
}

pub(in crate::flow) struct SingleWrite<'a> {
    pub(in crate::flow) lease: &'a Lease,
    pub(in crate::flow) write: Write,
    pub(in crate::flow) outbox_entries: Option<&'a Arc<[queue::Entry]>>,
    pub(in crate::flow) wait_limit: WaitLimit<'a>,
}

impl WriterEntry for SingleWrite<'_> {
    fn lease(&self) -> &Lease {
        self.lease
    }

    fn write(&self) -> Write {
        self.write.clone()
    }

    fn queue_changes(&self) -> Option<QueueChanges> {
        self.lease.queue_changes(&self.write, self.outbox_entries)
    }

    fn wait_limit(&self) -> WaitLimit<'_> {
        self.wait_limit
    }
}
