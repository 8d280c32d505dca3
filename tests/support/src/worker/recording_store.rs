//! A store wrapper that records the order in which outcomes are stored, and that can delay or fail their writes.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use einmal::claim::{ClaimAnswer, ClaimRequest, Refusal, SettleAnswer, SettleRequest, Transition};
use einmal::store::LocalState;
use einmal::store::steps::StepStore;
use einmal::{Capabilities, DedupKey, DedupStore, MemoryStore, StoreError, StoreErrorKind};
use tokio::sync::watch;

use crate::hooks::{Hooked, Hooks};

/// How the write of one outcome fails.
#[derive(Clone, Copy, Debug)]
pub enum WriteFault {
    /// The write is not applied, and returns an error that is not retryable, so its caller can't know the result.
    Unknown,
    /// The write is applied, but returns an error that is not retryable.
    UnknownApplied,
    /// The write is not applied, because a privilege is missing.
    Denied,
    /// The store refuses the write.
    Refused(Refusal),
}

pub type RecordingStore = Hooked<Recorder>;

#[derive(Clone, Debug)]
pub struct Recorder {
    pub inner: MemoryStore,
    outcomes: Arc<Mutex<Vec<String>>>,
    write_fault: Arc<Mutex<Option<(String, WriteFault)>>>,
    unreadable: Arc<Mutex<Option<String>>>,
    max_batch: Arc<Mutex<usize>>,
    /// Writes of completed outcomes wait while this is `true`.
    stalled: watch::Sender<bool>,
    /// Without local state, each user of the store behaves like a separate process.
    local: Option<LocalState>,
    has_queue: bool,
}

impl RecordingStore {
    pub fn new(inner: MemoryStore) -> Self {
        Self(Recorder {
            inner,
            outcomes: Arc::default(),
            write_fault: Arc::default(),
            unreadable: Arc::default(),
            stalled: watch::Sender::new(false),
            max_batch: Arc::new(Mutex::new(usize::MAX)),
            local: None,
            has_queue: false,
        })
    }

    /// Wraps `inner` as one process's connection to a store that several processes share.
    pub fn shared(inner: MemoryStore) -> Self {
        Self(Recorder { local: Some(LocalState::default()), ..Self::new(inner).0 })
    }

    pub fn with_queue(self) -> Self {
        Self(Recorder { has_queue: true, ..self.0 })
    }
}

impl Recorder {
    /// Sets whether writes of completed outcomes are held back. They continue when the stall ends.
    pub fn stall(&self, stalled: bool) {
        self.stalled.send_replace(stalled);
    }

    /// Makes a write of completed outcomes hang if it contains more than `max_batch` requests.
    pub fn hang_above(&self, max_batch: usize) {
        *self.max_batch.lock().unwrap() = max_batch;
    }

    /// Makes the next completion of `id` fail. In an ordered batch, all later requests are refused too.
    pub fn fail_next_write(&self, id: &str, fault: WriteFault) {
        *self.write_fault.lock().unwrap() = Some((id.to_owned(), fault));
    }

    /// Makes every claim of `id` fail as if its record could not be decoded.
    pub fn make_unreadable(&self, id: &str) {
        *self.unreadable.lock().unwrap() = Some(id.to_owned());
    }

    fn take_write_fault(&self, requests: &[SettleRequest]) -> Option<(usize, WriteFault)> {
        let mut write_fault = self.write_fault.lock().unwrap();
        let (id, fault) = write_fault.clone()?;
        let is_target = |request: &SettleRequest| {
            matches!(request.verb, Transition::Complete { .. }) && request.claim.key.id().as_str() == id
        };
        let index = requests.iter().position(is_target)?;
        *write_fault = None;
        Some((index, fault))
    }

    /// Returns the IDs of the stored outcomes, completed or dead-lettered, in the order of their writes.
    pub fn outcomes(&self) -> Vec<String> {
        self.outcomes.lock().unwrap().clone()
    }

    async fn has_outcome(&self, key: &DedupKey) -> bool {
        let record = self.inner.get(key).await.unwrap();
        record.is_some_and(|record| matches!(record.phase_name(), "completed" | "failed"))
    }
}

#[async_trait]
impl Hooks for Recorder {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.inner
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities().shared(self.local.is_some())
    }

    fn local_state(&self) -> Option<&LocalState> {
        self.local.as_ref()
    }

    fn queue(&self) -> Option<&dyn einmal::store::queue::QueueStore> {
        self.inner.queue().filter(|_| self.has_queue)
    }

    fn steps(&self) -> Option<&dyn StepStore> {
        self.inner.steps()
    }

    async fn claim_many(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer, StoreError>> {
        let unreadable = self.unreadable.lock().unwrap().clone();
        let keys: Vec<_> = requests.iter().map(|request| request.key.clone()).collect();
        let responses = self.inner.claim_many(requests).await;
        let response = |(key, response): (DedupKey, _)| match unreadable.as_deref() == Some(key.id().as_str())
        {
            true => Err(StoreError::new(StoreErrorKind::Undecodable, "it can't be decoded").with_key(&key)),
            false => response,
        };
        keys.into_iter().zip(responses).map(response).collect()
    }

    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer, StoreError>> {
        if requests.iter().any(|request| matches!(request.verb, Transition::Complete { .. })) {
            if requests.len() > *self.max_batch.lock().unwrap() {
                std::future::pending::<()>().await;
            }
            let _ = self.stalled.subscribe().wait_for(|stalled| !stalled).await.unwrap();
        }
        let mut unfinished = Vec::new();
        for request in &requests {
            if !self.has_outcome(&request.claim.key).await {
                unfinished.push(request.claim.key.clone());
            }
        }
        let responses = match self.take_write_fault(&requests) {
            None => self.inner.settle_many(requests).await,
            Some((index, fault)) => {
                let applied = if matches!(fault, WriteFault::UnknownApplied) { index + 1 } else { index };
                let later_requests = requests.iter().skip(index + 1).cloned().collect::<Vec<_>>();
                let mut responses =
                    self.inner.settle_many(requests.into_iter().take(applied).collect()).await;
                responses.truncate(index);
                responses.push(match fault {
                    WriteFault::Unknown | WriteFault::UnknownApplied => {
                        Err(StoreError::new(StoreErrorKind::Undecodable, "injected write fault"))
                    }
                    WriteFault::Denied => Err(StoreError::new(StoreErrorKind::Misuse, "permission denied")),
                    WriteFault::Refused(refusal) => Ok(SettleAnswer::Refused(refusal)),
                });
                if later_requests.iter().any(|request| request.group.is_none()) {
                    responses.extend(self.inner.settle_many(later_requests).await);
                } else {
                    responses
                        .extend(later_requests.iter().map(|_| Ok(SettleAnswer::Refused(Refusal::Behind))));
                }
                responses
            }
        };
        for key in unfinished {
            if self.has_outcome(&key).await {
                self.outcomes.lock().unwrap().push(key.id().as_str().to_owned());
            }
        }
        responses
    }
}
