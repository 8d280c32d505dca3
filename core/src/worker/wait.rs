//! What a delivery does that can't be answered now: it waits, holding no slot and no claim.

use std::time::Duration;

use rand::RngExt;

use super::Shared;
use super::budget::Hold;
use super::health::{DEAD_LETTERS, LOOK_UPS, STORE};
use super::item::Item;
use super::source::Ack;
use crate::claim::Token;
use crate::error::StoreError;
use crate::names;
use crate::settle::{Later, Unsettled};
use crate::stop::Stop;

const FIRST: Duration = Duration::from_millis(50);
const MOST: Duration = Duration::from_secs(1);
const STORE_MOST: Duration = Duration::from_secs(10);

/// How one delivery, or the head of a lane, has waited so far.
#[derive(Debug, Default)]
pub(crate) struct Patience {
    rounds: u32,
    waited_for_copy: Duration,
    timed_out: bool,
    /// What holds it up, also while it is tried again: until that has worked, nothing more is taken in.
    held_up: Option<Hold>,
    /// The look-up of its id had no answer.
    no_id_now: Option<Hold>,
    /// It waits, also while it asks whether it still must.
    waiting: Option<Hold>,
}

/// Whether to process the delivery again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Again {
    Yes,
    No,
}

impl Patience {
    /// Growing, with jitter: what waits together must not come back together.
    fn pause(&mut self, most: Duration) -> Duration {
        let ceiling = FIRST.saturating_mul(1 << self.rounds.min(10)).min(most);
        self.rounds = self.rounds.saturating_add(1);
        ceiling.mul_f64(rand::rng().random_range(0.5..1.0))
    }

    /// It is known what it is.
    pub(crate) fn identified(&mut self, shared: &Shared) {
        if self.no_id_now.take().is_some() {
            self.rounds = 0;
            shared.look_for_recovery();
        }
    }

    /// It is claimed: nothing holds it up any more, however long its handler takes.
    pub(crate) fn answered(&mut self, shared: &Shared) {
        self.waiting = None;
        if self.held_up.take().is_some() {
            shared.look_for_recovery();
        }
    }

    /// The store does not take its outcome, or its claim.
    pub(crate) fn held_up_by_store(&mut self, shared: &Shared, error: &StoreError) {
        self.held_up = Some(shared.budget.held_up_by_store());
        shared.trouble(STORE, format!("the store failed: {error}"));
    }

    /// Gives the delivery back to a broker that takes it, where it would wait in memory for longer than the
    /// policy's `max_wait`. Whether it is gone. A copy of what runs in this process stays: it is told when that ends.
    pub(crate) async fn leave_to_broker<A: Ack>(
        &mut self,
        shared: &Shared,
        item: &mut Item<A>,
        why: Later,
        retry_after: Duration,
    ) -> bool {
        let most = shared.engine.policy.max_wait();
        let is_long = match why {
            Later::InProgress => self.waited_for_copy >= most && !runs_here(shared, item),
            Later::NotYet | Later::Failed => retry_after > most,
            Later::FailedUncharged => false,
        };
        if !is_long {
            return false;
        }
        self.waiting.get_or_insert_with(|| shared.budget.waiting());
        item.return_later(why, retry_after).await
    }

    /// Waits until asking again makes sense.
    pub(crate) async fn later<A: Ack>(
        &mut self,
        shared: &Shared,
        item: &mut Item<A>,
        why: Later,
        retry_after: Duration,
    ) -> Again {
        self.held_up = None;
        shared.look_for_recovery();
        item.token = Token::random();
        self.waiting.get_or_insert_with(|| shared.budget.waiting());
        if why == Later::FailedUncharged {
            // No back-off, and yet no spinning.
            let pause = self.pause(MOST).max(retry_after);
            return sleep(shared, pause, item.no_start()).await;
        }
        if why != Later::InProgress {
            self.rounds = 0;
            return sleep(shared, retry_after, item.no_start()).await;
        }
        let (began, stop) = (shared.engine.clock.monotonic(), item.no_start());
        let here = item.key().and_then(|key| shared.engine.store.released(key));
        let again = match here {
            // A copy in this process: it says when it is done.
            Some(let_go) => tokio::select! {
                () = let_go.cancelled() => Again::Yes,
                again = sleep(shared, retry_after.max(FIRST), stop) => again,
            },
            None => {
                let pause = self.pause(MOST).min(retry_after.max(FIRST));
                sleep(shared, pause, stop).await
            }
        };
        self.waited_for_copy += shared.engine.clock.monotonic().saturating_sub(began);
        if self.waited_for_copy >= shared.engine.policy.max_wait() && !self.timed_out {
            self.timed_out = true;
            let (key, position) = (item.key().map(tracing::field::display), item.delivery.position());
            tracing::warn!(key, %position, "a copy still runs after the longest wait");
            let scope = shared.engine.scope_label.clone();
            metrics::counter!(names::WAIT_TIMED_OUT, "scope" => scope).increment(1);
        }
        again
    }

    /// Waits until what went wrong may have passed. Fatal troubles stop the worker.
    pub(crate) async fn unsettled<A: Ack>(
        &mut self,
        shared: &Shared,
        item: &mut Item<A>,
        unsettled: Unsettled,
    ) -> Again {
        let (key, position) = (item.key().map(tracing::field::display), item.delivery.position());
        if unsettled.is_fatal() {
            tracing::error!(key, %position, "the message stays unsettled");
            shared.fail(unsettled);
            return Again::No;
        }
        match unsettled {
            Unsettled::Cancelled => return Again::No,
            Unsettled::Store(error) => {
                tracing::warn!(key, %position, %error, "the store failed; the message waits for it");
                self.held_up_by_store(shared, &error);
                return sleep(shared, self.pause(STORE_MOST), item.no_start()).await;
            }
            Unsettled::DeadLetter(error) => {
                self.held_up = Some(shared.budget.held_up_by_dead_letters());
                shared.trouble(DEAD_LETTERS, error.to_string());
                self.waiting.get_or_insert_with(|| shared.budget.waiting());
                let pause = self.pause(STORE_MOST);
                item.token = Token::random();
                return sleep(shared, pause, item.no_start()).await;
            }
            Unsettled::NoIdNow(not_now) => {
                tracing::warn!(%position, %not_now, "the look-up of the message's id has no answer; the message waits");
                self.no_id_now = Some(shared.budget.held_up_by_look_ups());
                shared.trouble(LOOK_UPS, format!("the look-up of a message id has no answer: {not_now}"));
                self.waiting.get_or_insert_with(|| shared.budget.waiting());
                return sleep(shared, self.pause(STORE_MOST), item.no_start()).await;
            }
            other => {
                tracing::warn!(key, %position, problem = %other, "not settled; it is processed again");
                // Most often it is the store that could not be reached: that shows with the next claim.
                let store = matches!(other, Unsettled::LeaseLost | Unsettled::OutcomeUnknown(_));
                self.held_up = store.then(|| shared.budget.held_up_by_store());
            }
        }
        shared.look_for_recovery();
        item.token = Token::random();
        self.waiting.get_or_insert_with(|| shared.budget.waiting());
        sleep(shared, self.pause(MOST), item.no_start()).await
    }
}

fn runs_here<A: Ack>(shared: &Shared, item: &Item<A>) -> bool {
    item.key().is_some_and(|key| shared.engine.store.released(key).is_some())
}

async fn sleep(shared: &Shared, duration: Duration, stop: Stop<'_>) -> Again {
    tokio::select! {
        biased;
        () = stop.asked() => Again::No,
        () = shared.engine.clock.sleep(duration) => Again::Yes,
    }
}
