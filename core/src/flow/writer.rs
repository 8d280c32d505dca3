//! Step 4: the one writer of outcomes. It sends whatever is done in one call, and sends it again until it is answered.
//!
//! One call is under way at a time, so that what is durable of a strict order is always a prefix.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::client::Answers;
use super::disposition::Unsettled;
use super::{Flow, Lease, Order, observe};
use crate::claim::{Refusal, SettleAnswer, Standing, Verb};
use crate::error::StoreError;
use crate::mode::Mode;
use crate::stop::Stop;

const RETRY_FIRST: Duration = Duration::from_millis(20);
const RETRY_MOST: Duration = Duration::from_secs(1);

/// What waits to be written.
pub(crate) trait Entry: Send {
    fn lease(&self) -> &Lease;
    fn verb(&self) -> Verb;
    fn until(&self) -> Until<'_>;
}

/// For how long a store is waited for that does not answer.
#[derive(Clone, Copy)]
pub(crate) enum Until<'a> {
    Stored,
    /// Until this is asked for, and the lease is over too. That alone is no reason: while nobody has taken the key over,
    /// the store takes the outcome, and what ran during an outage does not run again after it.
    Stopped(Stop<'a>),
    /// Until the lease is lost; until this time where it never is.
    LeaseEnds(Option<Duration>),
}

impl Until<'_> {
    pub(crate) fn lease_ends(flow: &Flow) -> Self {
        Self::LeaseEnds(flow.client.store.is_alone().then(|| flow.clock.monotonic() + flow.client.lease))
    }

    fn is_over(self, flow: &Flow, lease: &Lease) -> bool {
        match self {
            Self::Stored => false,
            Self::Stopped(stop) => stop.is_asked() && lease.left().is_none(),
            Self::LeaseEnds(at) => {
                lease.held.lost.is_raised() || at.is_some_and(|at| at <= flow.clock.monotonic())
            }
        }
    }

    async fn over(self, flow: &Flow, lease: &Lease) {
        while !self.is_over(flow, lease) {
            let left = match self {
                Self::Stored => std::future::pending().await,
                Self::Stopped(stop) => {
                    stop.asked().await;
                    lease.left().unwrap_or_default()
                }
                Self::LeaseEnds(None) => return lease.held.lost.raised().await,
                Self::LeaseEnds(Some(at)) => at.saturating_sub(flow.clock.monotonic()),
            };
            tokio::select! {
                () = lease.held.lost.raised() => {}
                () = flow.clock.sleep(left) => {}
            }
        }
    }
}

pub(crate) struct Writer<'a, E> {
    flow: &'a Flow,
    order: Order,
    /// In the order in which they came. The first of them can be under way.
    entries: VecDeque<E>,
    call: Option<BoxFuture<'a, Answers<SettleAnswer>>>,
    back_off: Duration,
}

impl<'a, E: Entry> Writer<'a, E> {
    pub(crate) const fn new(flow: &'a Flow, order: Order) -> Self {
        Self { flow, order, entries: VecDeque::new(), call: None, back_off: Duration::ZERO }
    }

    pub(crate) fn push(&mut self, entry: E) {
        self.entries.push_back(entry);
    }

    pub(crate) const fn entries(&self) -> &VecDeque<E> {
        &self.entries
    }

    /// Makes one call, and gives each entry that it has decided to `ended`. Returns the error that holds up the others.
    ///
    /// In a strict order an entry that is not stored ends all behind it.
    ///
    /// # Cancel safety
    /// Dropped, it goes on where it was with the next call.
    pub(crate) async fn step(
        &mut self,
        mut ended: impl FnMut(E, Result<Standing, Unsettled>),
    ) -> Option<StoreError> {
        let Self { flow, order, entries, call, back_off } = self;
        let (flow, is_strict) = (*flow, *order == Order::Strict);
        let over = entries.front().map(|first| first.until().over(flow, first.lease()))?;
        let under_way = call.get_or_insert_with(|| send(flow, entries, *order, *back_off));
        let answers = tokio::select! {
            biased;
            answers = under_way => answers,
            () = over => Vec::new(),
        };
        *call = None;

        let (mut answers, mut held_up) = (answers.into_iter(), None);
        let (mut one_waits, mut one_failed) = (false, false);
        // Each is taken from the front, and what is not decided goes to the back.
        for _ in 0..entries.len() {
            let Some(entry) = entries.pop_front() else { break };
            let answer = answers.next().map(|answer| observe::written(flow, entry.lease(), answer));
            let result = match answer {
                _ if is_strict && one_failed => Some(Err(Unsettled::Refused(Refusal::Behind))),
                _ if is_strict && one_waits => None,
                Some(Ok(SettleAnswer::Applied(standing))) => Some(Ok(standing)),
                Some(Ok(SettleAnswer::Refused(refusal))) => Some(Err(flow.client.refused(refusal))),
                Some(Err(error)) if !error.is_retryable() => Some(Err(not_known(&entry, Some(error)))),
                _ if entry.until().is_over(flow, entry.lease()) => Some(Err(not_known(&entry, None))),
                // A switch of the mode is the way out when the store does not come back.
                Some(Err(_)) if flow.mode.get() != Mode::Enforce && entry.lease().left().is_none() => {
                    Some(Err(not_known(&entry, None)))
                }
                Some(Err(error)) if held_up.is_none() => {
                    let (key, position, attempt) = entry.lease().names();
                    tracing::warn!(%key, position, attempt, %error, verb = ?entry.verb(), "the store failed; sending it again");
                    held_up = Some(error);
                    None
                }
                Some(Err(_)) | None => None,
            };
            one_waits |= result.is_none();
            one_failed |= matches!(result, Some(Err(_)));
            match result {
                Some(result) => ended(entry, result),
                None => entries.push_back(entry),
            }
        }
        *back_off =
            if held_up.is_some() { (*back_off * 2).clamp(RETRY_FIRST, RETRY_MOST) } else { Duration::ZERO };
        held_up
    }
}

fn send<'a>(
    flow: &'a Flow,
    entries: &VecDeque<impl Entry>,
    order: Order,
    back_off: Duration,
) -> BoxFuture<'a, Answers<SettleAnswer>> {
    let group = |lease: &Lease| order.group().filter(|_| lease.is_enforced());
    let requests =
        entries.iter().map(|entry| entry.lease().request(entry.verb(), group(entry.lease()))).collect();
    Box::pin(async move {
        if !back_off.is_zero() {
            flow.clock.sleep(back_off).await;
        }
        flow.client.write(requests, flow.client.longest_call()).await
    })
}

/// The store may have it, or not. Only a completion has an effect behind it.
fn not_known(entry: &impl Entry, error: Option<StoreError>) -> Unsettled {
    match entry.verb() {
        Verb::Complete { .. } => Unsettled::OutcomeUnknown(error),
        _ => error.map_or(Unsettled::LeaseLost, Unsettled::Store),
    }
}

/// A batch of one.
pub(super) async fn write_one(
    flow: &Flow,
    lease: &Lease,
    verb: Verb,
    until: Until<'_>,
) -> Result<Standing, Unsettled> {
    let (mut writer, mut written) = (Writer::new(flow, Order::Any), None);
    writer.push(One(lease, verb, until));
    loop {
        writer.step(|_, result| written = Some(result)).await;
        if let Some(result) = written {
            return result;
        }
    }
}

struct One<'a>(&'a Lease, Verb, Until<'a>);

impl Entry for One<'_> {
    fn lease(&self) -> &Lease {
        self.0
    }

    fn verb(&self) -> Verb {
        self.1.clone()
    }

    fn until(&self) -> Until<'_> {
        self.2
    }
}
