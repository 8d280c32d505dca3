//! The store as one handler, worker or layer calls it.

use std::ops::Deref;
use std::sync::{Arc, PoisonError};

use tokio_util::sync::CancellationToken;

use super::LocalState;
use super::held::Taken;
use crate::claim::{ClaimAnswer, ClaimRequest, Token};
use crate::clock::Clock;
use crate::error::{StoreError, StoreErrorKind};
use crate::id::{DedupKey, Scope};
use crate::mode::ModeSwitch;
use crate::store::{DedupStore, DedupStoreExt};

/// A user of a store. Claims go through it, and are told what this process knows; all else is the store's.
#[derive(Debug)]
pub(crate) struct User {
    store: Arc<dyn DedupStore>,
    local: LocalState,
    /// Nobody outside of this process claims keys, and nobody in it behind its back.
    is_alone: bool,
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
    /// `only_process` says that no other process uses a store that many can share.
    pub(crate) fn new(
        store: Arc<dyn DedupStore>,
        only_process: bool,
        clock: Arc<dyn Clock>,
        mode: ModeSwitch,
    ) -> Arc<Self> {
        let known = store.local_state().cloned();
        let is_alone = only_process || (known.is_some() && !store.capabilities().shared);
        let local = known.unwrap_or_default();
        let user = Arc::new(Self { store, local, is_alone, clock, mode });
        user.local.0.upkeep.join(&user);
        user
    }

    /// Whether a key stays its holder's, however long the store is away.
    pub(crate) const fn is_alone(&self) -> bool {
        self.is_alone
    }

    /// Claims one key. Who gets it holds it here until it [lets go](User::let_go).
    pub(crate) async fn claim(&self, mut request: ClaimRequest) -> Result<ClaimAnswer, StoreError> {
        let asked = match self.ask(&mut request).await {
            Ok(asked) => asked,
            Err(answer) => return Ok(answer),
        };
        let answer = (*self.store).claim(request).await;
        asked.answered(&answer);
        answer
    }

    /// Claims keys of one group, up to the first that somebody else here holds or asks for: what is behind that is not
    /// looked at.
    pub(crate) async fn claim_many(
        &self,
        mut requests: Vec<ClaimRequest>,
    ) -> Vec<Result<ClaimAnswer, StoreError>> {
        let count = requests.len();
        let Some(first) = requests.first_mut() else { return Vec::new() };
        let mut answers = match self.ask(first).await {
            Err(answer) => vec![Ok(answer)],
            Ok(first) => {
                let mut asked = self.ask_behind(first, &mut requests);
                let answers = (*self.store).claim_many(requests).await;
                // A repeat can get the key where the record of the first expired between them.
                for (at, answer) in answers.iter().enumerate() {
                    if let (Some(&Err(first)), Ok(ClaimAnswer::Acquired(_))) = (asked.get(at), answer) {
                        asked.swap(first, at);
                    }
                }
                for (asked, answer) in asked.into_iter().zip(&answers) {
                    asked.into_iter().for_each(|asked| asked.answered(answer));
                }
                answers
            }
        };
        answers.resize(count, Ok(ClaimAnswer::Behind));
        answers
    }

    /// Cuts off what can't be asked for now. For each that is left the right to it; for a repeat of an earlier one,
    /// where that stands.
    fn ask_behind<'a>(
        &'a self,
        first: Asked<'a>,
        requests: &mut Vec<ClaimRequest>,
    ) -> Vec<Result<Asked<'a>, usize>> {
        let mut asked = Vec::with_capacity(requests.len());
        asked.push(Ok(first));
        while let (earlier, [next, ..]) = requests.split_at_mut(asked.len()) {
            let right = self.ask_now(next).ok().map(Ok);
            let is_same =
                |other: &ClaimRequest| other.key == next.key && other.fingerprint == next.fingerprint;
            let Some(right) = right.or_else(|| earlier.iter().position(is_same).map(Err)) else { break };
            if right.is_err() {
                // The first may have adopted this one's token, and both would be told that the claim is theirs.
                next.token = Token::random();
            }
            asked.push(right);
        }
        requests.truncate(asked.len());
        asked
    }

    /// The right to ask the store for a key; the answer where it need not be asked.
    async fn ask(&self, request: &mut ClaimRequest) -> Result<Asked<'_>, ClaimAnswer> {
        self.keep_tidy();
        loop {
            match self.ask_now(request) {
                Ok(asked) => return Ok(asked),
                Err(Taken::Held(answer)) => return Err(*answer),
                Err(Taken::Asked(changed)) => changed.cancelled().await,
            }
        }
    }

    fn ask_now(&self, request: &mut ClaimRequest) -> Result<Asked<'_>, Taken> {
        self.local.0.keys.ask(request, || self.clock.monotonic())?;
        Ok(Asked { user: self, key: Some(request.key.clone()) })
    }

    pub(crate) fn let_go(&self, key: &DedupKey) {
        self.local.0.keys.let_go(key);
    }

    /// Ends when this process lets go of `key`, through whichever handle it is held; `None` when it does not hold it.
    pub(crate) fn released(&self, key: &DedupKey) -> Option<CancellationToken> {
        self.local.0.keys.released(key)
    }

    /// Sees to it that what has expired is taken away, for as long as the store is used.
    pub(crate) fn keep_tidy(&self) {
        self.local.0.upkeep.begin(&self.local);
    }

    /// Notes that a consumer of this `kind` has `scope` by its name. Whether one of another kind has it too.
    pub(crate) fn shares_name(&self, scope: &Scope, kind: &'static str) -> bool {
        let mut named = self.local.0.named.lock().unwrap_or_else(PoisonError::into_inner);
        *named.entry(scope.clone()).or_insert(kind) != kind
    }

    /// Why expired records can't be taken away, if that failed the last time.
    pub(crate) fn upkeep_failed(&self) -> Option<StoreError> {
        self.local.0.upkeep.failed()
    }
}

/// A claim on its way. Dropped without an answer it is remembered, for the store may have made it.
struct Asked<'a> {
    user: &'a User,
    key: Option<DedupKey>,
}

impl Asked<'_> {
    fn answered(mut self, answer: &Result<ClaimAnswer, StoreError>) {
        if answer.as_ref().is_err_and(|error| error.kind() == StoreErrorKind::Unavailable) {
            return;
        }
        if let Some(key) = self.key.take() {
            let keys = &self.user.local.0.keys;
            if matches!(answer, Ok(ClaimAnswer::Acquired(_))) { keys.hold(&key) } else { keys.let_go(&key) }
        }
    }
}

impl Drop for Asked<'_> {
    fn drop(&mut self) {
        if let Some(key) = self.key.take() {
            self.user.local.0.keys.unanswered(&key, self.user.clock.monotonic());
        }
    }
}
