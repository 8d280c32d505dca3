//! Deliveries that are processed in order.
//!
//! A lane claims a run of messages from its head and stops at the first that must wait: it holds no claim
//! behind one that waits, so that two lanes with copies of each other's messages can't block each other, and
//! few behind slow ones. It runs one handler after the other; an outcome may be on its way to the disk while
//! the next handler runs.

mod claims;
mod streak;

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;

use self::claims::Next;
use self::streak::Streak;
use super::Shared;
use super::item::Item;
use super::pace::Pace;
use super::pipeline::{Broken, Done, Pipeline};
use super::recorder::Recorder;
use super::source::Ack;
use super::wait::{Again, Patience};
use crate::attempt::{Company, Effect, Ended, Start};
use crate::claim::{Failing, Stage, Token};
use crate::delivery::Delivery;
use crate::engine::Stored;
use crate::lease::Lease;
use crate::mode::Mode;
use crate::observe::Look;
use crate::settle::{Disposition, Later, Unsettled};
use crate::stop::Stop;

pub(crate) struct Lane<A: Ack> {
    shared: Arc<Shared>,
    /// Taken from the lane's queue and not answered, in order.
    window: VecDeque<Item<A>>,
    pace: Pace,
    pipeline: Pipeline<A>,
    recorder: Recorder,
    patience: Patience,
    streak: Streak,
}

/// Why a run of messages ended before its last.
enum Stopped {
    /// The message at the window's head must wait.
    Wait(Disposition),
    /// An outcome was refused or is not known.
    Broken(Broken),
}

impl From<Broken> for Stopped {
    fn from(broken: Broken) -> Self {
        Self::Broken(broken)
    }
}

impl<A: Ack> Lane<A> {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let pipeline = Pipeline::new(Arc::clone(&shared));
        let recorder = Recorder::new(Arc::clone(&shared.engine));
        let (window, pace) = (VecDeque::new(), Pace::new(shared.engine.policy.pipeline()));
        Self {
            shared,
            window,
            pace,
            pipeline,
            recorder,
            patience: Patience::default(),
            streak: Streak::default(),
        }
    }

    /// How many more items the lane can look at.
    pub(crate) fn room(&self) -> usize {
        self.shared.engine.policy.pipeline().saturating_sub(self.window.len())
    }

    pub(crate) fn push(&mut self, items: impl IntoIterator<Item = Item<A>>) {
        self.window.extend(items);
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.window.is_empty() && self.pipeline.is_empty() && self.recorder.is_empty()
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.window.is_empty()
    }

    /// Stores what is done, with nothing else to do.
    ///
    /// # Cancel safety
    /// Dropped, it goes on where it was with the next call.
    pub(crate) async fn store_done(&mut self) -> Result<(), Broken> {
        self.recorder.drain().await;
        self.pipeline.drain().await
    }

    /// Processes a run of messages from the window's head.
    pub(crate) async fn advance(&mut self) {
        // A span that is closing starts nothing more; the broker delivers these to whoever has it next.
        self.window.retain(|item| !item.is_closing());
        match self.run().await {
            Ok(()) => {}
            Err(Stopped::Broken(broken)) => self.restart(broken).await,
            Err(Stopped::Wait(disposition)) => self.wait(disposition).await,
        }
    }

    /// A slot to run in; claims nothing before it has one, and stores meanwhile what is done. `None` when it
    /// is not wanted any more.
    async fn slot(&mut self) -> Result<Option<(OwnedSemaphorePermit, Company)>, Stopped> {
        let Some(head) = self.window.front() else { return Ok(None) };
        if head.is_closing() {
            return Ok(None);
        }
        let no_start = head.no_start();
        let slots = Arc::clone(&self.shared.slots);
        let slot = async {
            let slot = slots.acquire_owned().await.ok()?;
            Some((slot, Company::new(false).await))
        };
        tokio::select! {
            biased;
            slot = slot => Ok(slot),
            () = no_start.asked() => Ok(None),
            broken = self.pipeline.broken() => Err(broken.into()),
            never = self.recorder.go_on() => never,
        }
    }

    async fn run(&mut self) -> Result<(), Stopped> {
        self.identify().await?;
        let Some((_slot, company)) = self.slot().await? else { return Ok(()) };
        match self.shared.engine.mode.get() {
            Mode::Enforce => self.recorder.drain().await,
            mode => {
                drop(company);
                return self.observe_head(mode).await;
            }
        }
        let mut nexts = self.claim_run(company).await;
        if nexts.is_empty() {
            return self.without_id().await;
        }
        let (claimed, began) = (nexts.len(), self.shared.engine.clock.monotonic());
        let mut stale = false;
        while let Some(next) = nexts.pop_front() {
            let runs = matches!(next, Next::Held { .. });
            let ended = self.one(next).await;
            let took = self.shared.engine.clock.monotonic().saturating_sub(began);
            if ended.is_ok() && self.pace.has_time(took, claimed - nexts.len()) {
                stale |= runs;
                continue;
            }
            // What took long is stored before anything else begins, and so is what this may be a copy of.
            let store_first = match &ended {
                Ok(()) => true,
                Err(Stopped::Wait(Disposition::Later { why: Later::InProgress, .. })) => {
                    stale || !self.pipeline.is_empty()
                }
                Err(_) => false,
            };
            let ended =
                if store_first { self.pipeline.drain().await.map_err(Stopped::Broken) } else { ended };
            // Claimed and not started: given back, uncharged, before the lane waits.
            let held = nexts.iter().filter_map(|next| match next {
                Next::Held { lease, .. } => Some(lease),
                Next::Answer(_) => None,
            });
            self.shared.engine.give_back(held.collect()).await;
            return ended;
        }
        Ok(())
    }

    fn head(&self) -> Option<Delivery> {
        self.window.front().map(|item| item.delivery.clone())
    }

    async fn without_id(&mut self) -> Result<(), Stopped> {
        let Some(head) = self.window.front() else { return Ok(()) };
        let Some(Err(no_id)) = &head.identified else { return Ok(()) };
        let disposition = self.shared.engine.without_id(&head.delivery, no_id.clone()).await;
        self.answer_head(disposition)
    }

    /// Processes the message at the window's head.
    async fn one(&mut self, next: Next) -> Result<(), Stopped> {
        let Some(delivery) = self.head() else { return Ok(()) };
        let engine = Arc::clone(&self.shared.engine);
        match next {
            Next::Held { lease, start } => match lease.claim.stage.clone() {
                Stage::Run => self.run_head(lease, start).await,
                Stage::DeadLetter(reason) => {
                    drop(start);
                    self.drain_before(&lease).await?;
                    let disposition = engine.publish(lease, &delivery, reason, false).await;
                    self.answer_head(disposition)
                }
            },
            Next::Answer(answer) => {
                let Some(identity) = self.window.front().and_then(Item::identity) else { return Ok(()) };
                // What was acquired is held, and no such answer.
                let disposition = engine.decided(answer, engine.clock.monotonic(), identity, &delivery).await;
                self.answer_head(disposition)
            }
        }
    }

    /// Stores what came before the holder of `lease`, whose own outcome must not be durable earlier.
    async fn drain_before(&mut self, lease: &Lease) -> Result<(), Stopped> {
        let drained = self.pipeline.drain().await;
        if drained.is_err() {
            self.shared.engine.give_back(vec![lease]).await;
        }
        drained.map_err(Stopped::Broken)
    }

    /// Runs the handler of the window's head, while earlier outcomes go to the disk.
    async fn run_head(&mut self, mut lease: Lease, mut start: Start) -> Result<(), Stopped> {
        if let Err(broken) = self.pipeline.make_room().await {
            self.shared.engine.give_back(vec![&lease]).await;
            return Err(broken.into());
        }
        let mut conflicts = 0;
        loop {
            let mut ended = match self.attempt_head(&lease, start).await? {
                Ended::Done(Effect { reply, commit: None }, context) => {
                    if let Some(item) = self.window.pop_front() {
                        self.patience = Patience::default();
                        self.streak = Streak::default();
                        self.pipeline.push(Done { item, lease, context, reply });
                    }
                    return Ok(());
                }
                // Given back before anything else: there may be little time left.
                Ended::Stopped(unsettled) => {
                    let disposition = self.shared.engine.leave(&lease, unsettled).await;
                    return self.answer_head(disposition);
                }
                other => other,
            };
            // Anything else is stored after all that came before it.
            self.drain_before(&lease).await?;
            let Some(item) = self.window.front() else { return Ok(()) };
            let (delivery, no_more) = (item.delivery.clone(), item.no_more());
            let engine = &self.shared.engine;
            if let Ended::Failed { failing: Failing::Retry { delay }, asked, .. } = &mut ended {
                self.streak.failed(&self.shared, delivery.position());
                *delay = asked.unwrap_or_else(|| self.streak.shorten(*delay, &engine.policy));
            }
            match engine.store_outcome(lease, ended, &delivery, no_more, &mut |_| ()).await {
                Stored::As(disposition) => return self.answer_head(disposition),
                Stored::RunAgain(same) => (lease, start) = (same, Start::Before),
            }
            conflicts += 1;
            self.shared.engine.after_conflict(conflicts).await;
        }
    }

    async fn attempt_head(&mut self, lease: &Lease, start: Start) -> Result<Ended, Stopped> {
        let Some(item) = self.window.front() else { return Ok(Ended::Stopped(Unsettled::Cancelled)) };
        let shared = Arc::clone(&self.shared);
        let (delivery, no_more) = (item.delivery.clone(), item.no_more());
        if item.is_closing() {
            return Ok(Ended::Stopped(Unsettled::Cancelled));
        }
        // The handler that is not wanted any more is dropped here, before its claim is given back.
        let broken = tokio::select! {
            biased;
            ended = shared.engine.attempt(&*shared.handler, lease, &delivery, start, no_more) => {
                return Ok(ended);
            }
            broken = self.pipeline.broken() => broken,
        };
        shared.engine.give_back(vec![lease]).await;
        Err(Stopped::Broken(broken))
    }

    /// The window's head, in a mode that obeys no answer of the store.
    async fn observe_head(&mut self, mode: Mode) -> Result<(), Stopped> {
        // What was claimed under `Enforce` ends under it, and first.
        self.pipeline.drain().await?;
        self.patience.answered(&self.shared);
        let shared = Arc::clone(&self.shared);
        let engine = &shared.engine;
        self.recorder.make_room(engine.policy.pipeline()).await;
        let Some(item) = self.window.front_mut() else { return Ok(()) };
        if item.key().is_some_and(|key| self.recorder.holds(key)) {
            self.recorder.drain().await;
        }
        if item.is_closing() {
            return Ok(());
        }
        let mut done = Vec::new();
        let no_more = Stop::either(&shared.cancelled, &item.assignment.lost);
        let token = std::mem::replace(&mut item.token, Token::random());
        let look = Look { mode, token, counted: &mut item.counted, later: Some(&mut done) };
        let identified = item.identified.as_ref();
        let disposition = tokio::select! {
            biased;
            disposition = engine.observe(&*shared.handler, &item.delivery, identified, look, no_more, |_| ()) => disposition,
            never = self.recorder.go_on() => never,
        };
        self.recorder.extend(done);
        self.answer_head(disposition)
    }

    fn answer_head(&mut self, disposition: Disposition) -> Result<(), Stopped> {
        match disposition {
            Disposition::Settle(settled) => {
                self.patience = Patience::default();
                self.streak.settled(&settled);
                self.shared.look_for_recovery();
                if let Some(item) = self.window.pop_front() {
                    item.settle(&settled);
                }
                Ok(())
            }
            other => Err(Stopped::Wait(other)),
        }
    }

    /// Puts back what is not durable, so that it is processed again in its order.
    pub(crate) async fn restart(&mut self, broken: Broken) {
        let back = self.pipeline.take_back();
        // Refused where the outcome is stored after all, which the next claim then tells.
        self.shared.engine.give_back(back.iter().map(|done| &done.lease).collect()).await;
        for Done { mut item, .. } in back.into_iter().rev() {
            item.token = Token::random();
            self.window.push_front(item);
        }
        self.wait(Disposition::Unsettled(broken.0)).await;
    }

    /// Waits for the head, which holds its lane.
    async fn wait(&mut self, disposition: Disposition) {
        self.recorder.drain().await;
        if let Err(broken) = self.pipeline.drain().await {
            return Box::pin(self.restart(broken)).await;
        }
        let Some(mut head) = self.window.pop_front() else { return };
        let again = match disposition {
            Disposition::Settle(_) => Again::Yes,
            Disposition::Later { why, retry_after } => {
                self.patience.later(&self.shared, &mut head, why, retry_after).await
            }
            Disposition::Unsettled(unsettled) => {
                self.patience.unsettled(&self.shared, &mut head, unsettled).await
            }
        };
        // Not wanted any more: dropped, and with it what is behind it, at the next look.
        if again == Again::Yes {
            self.window.push_front(head);
        }
    }
}
