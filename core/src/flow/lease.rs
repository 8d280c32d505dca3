//! A held claim is a guard. It is renewed while it lives. Dropped before its handler has started, it is given back in the
//! background; dropped after that, it lapses. If it carries a final failure that is not stored yet, that is
//! stored in the background instead.

mod give_back;
mod renew;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;

use super::background::{self, Finished};
use super::batch::Part;
use super::isolation::RunPermit;
use super::{Flow, NotDone, Order};
use crate::claim::{Claim, Counters, Failing, Fence, SettleRequest, Stage, Token, Verb};
use crate::handler::{Context, Held};
use crate::jobs::Ticket;
use crate::message::delivery::{Delivery, Position};
use crate::message::id::DedupKey;
use crate::mode::Mode;
use crate::outcome::{Outcome, StoredResult};
use crate::stop::Signal;
use crate::store::queue::{Attached, Entry};

pub(crate) use renew::Leases;

#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) held: Arc<Held>,
    /// An attempt ends in the mode in which it began. `Off` also for what is observed and has no key.
    pub(crate) mode: Mode,
    /// Where it is renewed. `None` for a run that no store knows of.
    renewed: Option<(Arc<Leases>, usize)>,
    pub(super) permit: Option<RunPermit>,
    /// The store has yet to be told that the handler starts.
    pub(super) must_announce: bool,
    pub(super) part: Part,
    /// Where copies of its message in the same batch find its outcome, once that is durable.
    pub(super) for_copies: Option<Arc<OnceLock<Outcome>>>,
    /// A handler has run under it, and has not said that it failed.
    pub(super) is_effect_open: bool,
    /// Its release is the end of its job.
    pub(super) is_ignored: bool,
    /// Its message was found late before, by a run under this same claim.
    pub(super) is_seen_late: bool,
    /// The handler's rejection, or the confirmation of the dead letter, until the store has accepted or refused it.
    pub(super) unstored: Option<Box<(Arc<Flow>, Verb)>>,
    gives_back: bool,
}

impl Lease {
    /// Of a claim that was asked for at `sent_at`.
    pub(super) fn new(
        leases: &Arc<Leases>,
        claim: Claim,
        position: Option<Position>,
        job: Option<Arc<Ticket>>,
        mode: Mode,
        sent_at: Duration,
    ) -> Self {
        let held = Arc::new(Held { claim, position, lost: Signal::default(), job });
        let renewed = Some((Arc::clone(leases), leases.insert(Arc::clone(&held), mode, sent_at)));
        Self {
            held,
            mode,
            renewed,
            permit: None,
            part: Part::Open,
            for_copies: None,
            must_announce: mode == Mode::Enforce,
            is_effect_open: false,
            is_ignored: false,
            is_seen_late: false,
            unstored: None,
            gives_back: true,
        }
    }

    /// For a run without a claim: attempt 1, fence 0.
    pub(crate) fn unclaimed(flow: &Flow, key: DedupKey, position: Option<Position>, mode: Mode) -> Self {
        let claim = Claim {
            key,
            token: Token::random(),
            fence: Fence::default(),
            generation: Fence::default(),
            stage: Stage::Run,
            counters: Counters::default(),
            interrupted: false,
            alone: false,
            first_at: flow.clock.wall(),
            rules: flow.policy.rules(),
        };
        let held = Arc::new(Held { claim, position, lost: Signal::default(), job: None });
        Self {
            held,
            mode,
            renewed: None,
            permit: None,
            part: Part::Open,
            for_copies: None,
            must_announce: false,
            is_effect_open: false,
            is_ignored: false,
            is_seen_late: false,
            unstored: None,
            gives_back: false,
        }
    }

    pub(crate) fn claim(&self) -> &Claim {
        &self.held.claim
    }

    /// For a run of its handler.
    pub(super) fn context(&self, flow: &Flow, delivery: &Delivery) -> Context {
        Context::new(delivery.clone(), Arc::clone(&self.held), flow.outbox.clone(), self.mode)
    }

    pub(crate) const fn is_claimed(&self) -> bool {
        self.renewed.is_some()
    }

    pub(crate) fn is_enforced(&self) -> bool {
        self.mode == Mode::Enforce
    }

    pub(super) fn runs_alone(&self) -> bool {
        self.claim().alone && self.is_enforced()
    }

    /// Whether its handler is to run, and can do so beside others.
    pub(super) fn is_ordinary(&self) -> bool {
        self.is_enforced() && self.claim().stage == Stage::Run && !self.claim().alone
    }

    /// Its completion is durable. The time that the copies get is this process's, not the store's.
    pub(super) fn tell_copies(&self, result: Option<&Bytes>) {
        if let (Some(copies), Some((leases, _))) = (&self.for_copies, &self.renewed) {
            let result = StoredResult::within(result.cloned(), self.claim().rules.max_result);
            let _ = copies.set(Outcome {
                result,
                at: leases.client.clock.wall(),
                attempt: self.claim().attempt(),
            });
        }
    }

    /// From here on there may be an effect.
    pub(crate) const fn start(&mut self) {
        (self.must_announce, self.gives_back) = (false, false);
    }

    /// If the handler has rejected or parked the message, that decision is stored whatever happens to this lease.
    pub(super) fn keep_rejection(&mut self, flow: &Arc<Flow>, not_done: &NotDone) {
        if let NotDone::Failed { failing: Failing::ForGood(reason), error, .. } = not_done
            && self.is_enforced()
        {
            flow.dead_letters.note_error(self.claim(), error.clone());
            self.unstored = Some(Box::new((Arc::clone(flow), Verb::Fail(Failing::ForGood(reason.clone())))));
        }
    }

    /// Moves the claim into a new lease that outlives this one.
    fn successor(&mut self) -> Self {
        Self {
            held: Arc::clone(&self.held),
            renewed: self.renewed.take(),
            permit: None,
            part: Part::Open,
            for_copies: None,
            unstored: None,
            gives_back: false,
            ..*self
        }
    }

    /// How long it can still be relied on; `None` when it was lost, or not renewed in time.
    pub(super) fn left(&self) -> Option<Duration> {
        let (leases, place) = self.renewed.as_ref()?;
        leases.left(*place)
    }

    pub(super) fn request(&self, verb: Verb, group: Option<u32>) -> SettleRequest {
        let mut claim = self.claim().clone();
        if let Some(job) = self.job_ended_by(&verb) {
            claim.rules.retention = job.retention;
        }
        SettleRequest { claim, verb, group }
    }

    /// What is written together with `verb`: what was `sent`, and the entry of a job that ends by it.
    pub(super) fn attached(&self, verb: &Verb, sent: Option<&Arc<[Entry]>>) -> Option<Attached> {
        let done = self.job_ended_by(verb).map(Ticket::entry);
        (sent.is_some() || done.is_some())
            .then(|| Attached { entries: sent.cloned().unwrap_or_default(), done })
    }

    fn job_ended_by(&self, verb: &Verb) -> Option<&Ticket> {
        self.held
            .job
            .as_deref()
            .filter(|_| self.is_ignored || matches!(verb, Verb::Complete { .. } | Verb::DeadLettered))
    }

    /// Key, position and attempt, for a line of the log.
    pub(super) fn log_fields(&self) -> (&DedupKey, Option<impl tracing::Value>, u32) {
        (&self.claim().key, self.held.position.as_ref().map(tracing::field::display), self.claim().attempt())
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some(unstored) = self.unstored.take() {
            let (flow, verb) = *unstored;
            background::store(&flow, Order::Any, [Finished::Failure(self.successor(), verb)]);
        } else if self.gives_back
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(self.successor().give_back());
        } else if let Some((leases, place)) = self.renewed.take() {
            leases.remove(place);
            leases.client.store.let_go(&self.claim().key);
        }
    }
}
