//! The store as one handler, worker or layer calls it.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::LocalState;
use super::held::Taken;
use super::writes::PendingWrites;
use crate::claim::{ClaimAnswer, ClaimRequest};
use crate::clock::Clock;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::mode::ModeSwitch;
use crate::policy::Policy;
use crate::store::{DedupStore, missing_answer};
use crate::worker::HealthCell;

/// A user of a store. Claims go through it, and are told what this process knows; all else is the store's.
#[derive(Debug)]
pub(crate) struct User {
    store: Arc<dyn DedupStore>,
    local: LocalState,
    /// Nobody outside of this process claims keys, and nobody in it behind its back.
    is_exclusive: bool,
    pub(super) retention: Duration,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) mode: ModeSwitch,
}

impl Deref for User {
    type Target = dyn DedupStore;

    fn deref(&self) -> &Self::Target {
        &*self.store
    }
}

impl User {
    pub(crate) fn new(
        store: Arc<dyn DedupStore>,
        policy: &Policy,
        clock: Arc<dyn Clock>,
        mode: ModeSwitch,
    ) -> Arc<Self> {
        let known = store.local_state().cloned();
        let is_exclusive = policy.only_process() || (known.is_some() && !store.capabilities().shared);
        let local = known.unwrap_or_default();
        let user =
            Arc::new(Self { store, local, is_exclusive, retention: policy.rules().retention, clock, mode });
        user.local.0.upkeep.join(&user);
        user
    }

    /// The store itself.
    pub(crate) fn inner(&self) -> Arc<dyn DedupStore> {
        Arc::clone(&self.store)
    }

    pub(crate) fn writes(&self) -> &Arc<PendingWrites> {
        &self.local.0.writes
    }

    /// Whether the upkeep has not reached the store for several seconds.
    pub(crate) fn is_unavailable(&self) -> bool {
        self.health().has_issue(super::upkeep::UNAVAILABLE)
    }

    pub(crate) fn health(&self) -> &HealthCell {
        self.local.health()
    }

    /// Whether a key stays its holder's, however long the store is away.
    pub(crate) const fn is_exclusive(&self) -> bool {
        self.is_exclusive
    }

    /// Whether it is sure that `other` has another store.
    pub(crate) fn is_other_than(&self, other: &Self) -> bool {
        let can_tell = |user: &Self| user.store.local_state().is_some();
        let are_shared = self.capabilities().shared && other.capabilities().shared;
        can_tell(self) && can_tell(other) && !are_shared && !Arc::ptr_eq(&self.local.0, &other.local.0)
    }

    /// Claims the keys of one group, or keys without any. Who gets one holds it here until it [lets go](User::let_go).
    ///
    /// A key that somebody else here holds or asks for is answered `Behind`, as is the rest of its group. Only the first of
    /// a group, and a key that comes alone, is waited for and answered as the store would. A repeat within a group is
    /// answered by what its original got, and does not stop the group.
    pub(crate) async fn claim_many(
        &self,
        mut requests: Vec<ClaimRequest>,
    ) -> Vec<Result<ClaimAnswer, StoreError>> {
        self.keep_tidy();
        let count = requests.len();
        let mut answers = loop {
            match self.ask(&mut requests) {
                Ok(_) if requests.is_empty() => break Vec::new(),
                Ok(asked) => break asked.answered(self.store.claim_many(requests).await),
                Err(Taken::Held(answer)) => break vec![Ok(*answer)],
                Err(Taken::Asked(changed)) => changed.cancelled().await,
            }
        };
        answers.resize(count, Ok(ClaimAnswer::Behind));
        answers
    }

    /// Takes the rights to ask the store, and leaves the requests that it can be asked.
    fn ask(&self, requests: &mut Vec<ClaimRequest>) -> Result<Asked<'_>, Taken> {
        let mut table = self.local.0.keys.lock();
        let head = requests.first().filter(|first| first.group.is_some() || requests.len() == 1);
        if let Some(taken) = head.and_then(|head| table.taken(head)) {
            return Err(taken);
        }
        let mut rights = Vec::with_capacity(requests.len());
        while let (earlier, [next, ..]) = requests.split_at_mut(rights.len()) {
            let is_free = table.ask(next, || self.clock.monotonic());
            let is_same =
                |other: &ClaimRequest| other.key == next.key && other.fingerprint == next.fingerprint;
            rights.push(if is_free {
                Right::To(next.key.clone())
            } else if next.group.is_none() {
                Right::None
            } else if let Some(first) = earlier.iter().rposition(is_same) {
                Right::Of(first)
            } else {
                break;
            });
        }
        drop(table);
        let mut each = rights.iter();
        requests.retain(|_| matches!(each.next(), Some(Right::To(_))));
        Ok(Asked { user: self, rights })
    }

    pub(crate) fn let_go(&self, key: &DedupKey) {
        self.local.0.keys.lock().let_go(key);
    }

    /// Ends when this process lets go of `key`, through whichever handle it is held; `None` when it does not hold it.
    pub(crate) fn released(&self, key: &DedupKey) -> Option<CancellationToken> {
        self.local.0.keys.lock().released(key)
    }

    /// Sees to it that what has expired is taken away, for as long as the store is used.
    pub(crate) fn keep_tidy(&self) {
        self.local.0.upkeep.begin(&self.local);
    }

    pub(crate) const fn local(&self) -> &LocalState {
        &self.local
    }

    /// Why expired records can't be taken away, if that failed the last time.
    pub(crate) fn upkeep_failed(&self) -> Option<StoreError> {
        self.local.0.upkeep.failed()
    }
}

/// Claims on their way. Those without an answer are remembered, for the store may have made them.
struct Asked<'a> {
    user: &'a User,
    rights: Vec<Right>,
}

/// Whether the store is asked for a key.
enum Right {
    To(DedupKey),
    /// It repeats an earlier request of its group.
    Of(usize),
    None,
}

impl Asked<'_> {
    fn answered(
        mut self,
        mut answers: Vec<Result<ClaimAnswer, StoreError>>,
    ) -> Vec<Result<ClaimAnswer, StoreError>> {
        for at in 0..self.rights.len() {
            match (self.rights.get(at), answers.get(at)) {
                (Some(Right::None), _) => answers.insert(at, Ok(ClaimAnswer::Behind)),
                (Some(&Right::Of(original)), _) => {
                    let answer = match answers.get(original) {
                        Some(Ok(ClaimAnswer::Acquired(claim))) => {
                            Ok(ClaimAnswer::InProgress { retry_after: claim.rules.lease })
                        }
                        other => other.cloned().unwrap_or(Ok(ClaimAnswer::Behind)),
                    };
                    answers.insert(at, answer);
                }
                (_, None) => answers.push(Err(missing_answer())),
                _ => {}
            }
        }
        let mut table = self.user.local.0.keys.lock();
        for (right, answer) in self.rights.drain(..).zip(&answers) {
            let Right::To(key) = right else { continue };
            match answer {
                Ok(ClaimAnswer::Acquired(_)) => table.hold(&key),
                Err(error) if error.kind() == StoreErrorKind::Unavailable => {
                    table.unanswered(&key, self.user.clock.monotonic())
                }
                _ => table.let_go(&key),
            }
        }
        answers
    }
}

impl Drop for Asked<'_> {
    fn drop(&mut self) {
        for right in &self.rights {
            if let Right::To(key) = right {
                self.user.local.0.keys.lock().unanswered(key, self.user.clock.monotonic());
            }
        }
    }
}
