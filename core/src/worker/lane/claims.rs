//! What comes next in a lane: what it is, and whether it may run.

use std::collections::VecDeque;
use std::sync::Arc;

use futures_util::future::{join, join_all};

use super::{Lane, Stopped};
use crate::attempt::{Company, Start};
use crate::claim::{ClaimAnswer, Token};
use crate::clock::timeout;
use crate::error::StoreError;
use crate::lease::Lease;
use crate::mode::Mode;
use crate::observe::ASK_MOST;
use crate::settle::Disposition;
use crate::worker::item::Item;
use crate::worker::source::Ack;

/// What the claim of an item came to.
pub(super) enum Next {
    Held { lease: Lease, start: Start },
    Answer(Result<ClaimAnswer, StoreError>),
}

impl<A: Ack> Lane<A> {
    /// Finds out what the next messages are. Look-ups go on side by side, and what is done is stored meanwhile.
    pub(super) async fn identify(&mut self) -> Result<(), Stopped> {
        let engine = &self.shared.engine;
        let mut next = self.window.iter_mut().take(self.pace.now());
        let Some(head) = next.next() else { return Ok(()) };
        let behind = next.filter(|item| item.identified.is_none()).map(Item::identify);
        // What has no answer by then is asked again, at the latest as the head: it must not hold up this one.
        let behind = timeout(&*engine.clock, ASK_MOST, join_all(behind));
        let found = tokio::select! {
            biased;
            (found, _) = join(head.identify(), behind) => found,
            broken = self.pipeline.broken() => return Err(broken.into()),
            never = self.recorder.go_on() => never,
        };
        match found {
            Err(unsettled) if engine.mode.get() == Mode::Enforce => {
                Err(Stopped::Wait(Disposition::Unsettled(unsettled)))
            }
            _ => {
                self.patience.identified(&self.shared);
                Ok(())
            }
        }
    }

    /// Claims from the window's head up to the first message without an id.
    pub(super) async fn claim_run(&mut self, company: Company) -> VecDeque<Next> {
        let engine = Arc::clone(&self.shared.engine);
        let mut requests = Vec::new();
        for item in self.window.iter().take(self.pace.now()) {
            let Some(Ok(identity)) = &item.identified else { break };
            // Only the first is sure to start at once.
            let started = requests.is_empty() && !self.pipeline.is_full();
            requests.push(engine.request(identity, item.token, started, Some(0)));
        }
        if requests.is_empty() {
            return VecDeque::new();
        }
        let sent_at = engine.clock.monotonic();
        let answers = engine.call_many(requests.len(), engine.store.claim_many(requests)).await;
        let behind = |answer: &Result<_, _>| matches!(answer, Ok(ClaimAnswer::Behind));
        let mut first = Some(company).filter(|_| !self.pipeline.is_full());
        let mut nexts = VecDeque::new();
        for (item, answer) in self.window.iter_mut().zip(answers.into_iter().take_while(|a| !behind(a))) {
            if answer.is_ok() {
                // A late call of this claim must not meet the next one under its token.
                item.token = Token::random();
            }
            if matches!(answer, Ok(ClaimAnswer::Acquired(_))) {
                self.patience.answered(&self.shared);
            }
            let start = first.take().map_or(Start::NotYet, Start::WithClaim);
            nexts.push_back(match answer {
                Ok(ClaimAnswer::Acquired(claim)) => {
                    Next::Held { lease: engine.hold(claim, sent_at, &item.delivery), start }
                }
                other => Next::Answer(other),
            });
        }
        nexts
    }
}
