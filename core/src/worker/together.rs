//! Outcomes of messages without order, on their way to the disk in one call for many.
//!
//! Who is done and finds nobody at it stores for all, and the others are free to go: in a call of its own each message
//! would have to be woken for its answer, which costs more than what is stored.

use std::sync::{Mutex, MutexGuard, PoisonError};

use super::Shared;
use super::pipeline::Done;
use super::source::Ack;
use crate::claim::SettleAnswer;
use crate::settle::Unsettled;

/// Stored in one call, at most.
const MOST: usize = 1024;

pub(crate) struct Together<A: Ack>(Mutex<Waiting<A>>);

struct Waiting<A: Ack> {
    done: Vec<Done<A>>,
    /// Somebody stores.
    taken_care_of: bool,
}

impl<A: Ack> Together<A> {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(Waiting { done: Vec::new(), taken_care_of: false }))
    }

    fn lock(&self) -> MutexGuard<'_, Waiting<A>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes in what is done. Whether its giver must [store](Together::store), since nobody does.
    pub(crate) fn push(&self, done: Done<A>) -> bool {
        let mut waiting = self.lock();
        waiting.done.push(done);
        !std::mem::replace(&mut waiting.taken_care_of, true)
    }

    /// Stores and settles until nothing is left. Ends before when the store does not take an outcome at once, and hands
    /// back that one and all that have nobody any more, each with what is wrong with it. Without that the same can be sent
    /// again.
    pub(crate) async fn store(&self, shared: &Shared) -> Vec<(Done<A>, Option<Unsettled>)> {
        loop {
            let batch: Vec<_> = {
                let mut waiting = self.lock();
                if waiting.done.is_empty() {
                    waiting.taken_care_of = false;
                    return Vec::new();
                }
                let count = waiting.done.len().min(MOST);
                waiting.done.drain(..count).collect()
            };
            let requests: Vec<_> = batch.iter().map(|done| done.request(&shared.engine, None)).collect();
            let answers =
                shared.engine.call_many(requests.len(), shared.engine.store.settle_many(requests)).await;
            let mut left = Vec::new();
            let mut answers = answers.into_iter();
            for done in batch {
                let problem = match answers.next() {
                    Some(Ok(SettleAnswer::Applied(_))) => {
                        done.settle(shared);
                        continue;
                    }
                    Some(Ok(SettleAnswer::Refused(refusal))) => Some(shared.engine.refused(refusal)),
                    Some(Err(error)) => {
                        let error = shared.engine.note_store_error(error);
                        (!error.is_retryable()).then_some(Unsettled::OutcomeUnknown(Some(error)))
                    }
                    None => None,
                };
                left.push((done, problem));
            }
            if !left.is_empty() {
                let mut waiting = self.lock();
                waiting.taken_care_of = false;
                left.extend(waiting.done.drain(..).map(|done| (done, None)));
                return left;
            }
        }
    }
}
