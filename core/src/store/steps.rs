//! [`StepStore`], the optional part of a store that holds the results of a handler's steps.

use std::fmt;

use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::claim::{Claim, Fence, Phase, Record, Refusal, Stage};
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::message::id::DedupKey;

pub use super::step_value::StepState;

/// Stores the steps of unfinished operations. [`DedupStore::steps`](super::DedupStore::steps) returns it.
///
/// # Contract
///
/// - **Independence.** Steps are stored beside the key's record. They MUST survive the record's outcome and expiry,
///   `forget` and `force`.
/// - **Fencing.** Checking the claim and writing the step MUST be atomic with respect to other claims of the key. A
///   later owner therefore reads every step that an earlier owner will ever write.
/// - **Durability.** A write MUST NOT return before the step is as durable as an outcome, even if it is a retry that
///   changes nothing.
/// - **Limits.** A store that refuses new keys MUST still accept steps, because their effects have already happened.
///   The caller limits their number and size.
#[async_trait]
pub trait StepStore: Send + Sync {
    /// Returns all steps of `key`, in any order.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read or a step cannot be decoded. A step MUST NOT be skipped.
    async fn read_steps(&self, key: &DedupKey) -> Result<Vec<StoredStep>, StoreError>;

    /// Stores a step of the claimed key, unless [`check_claim`] refuses. An existing step of that name is overwritten
    /// only if the write [replaces](StepWrite::replaces) it. The key's record does not change.
    ///
    /// # Errors
    /// Returns an error if the store failed. The step may have been written, so retry with the same request.
    async fn write_step(&self, claim: &Claim, step: StepWrite) -> Result<Result<(), Refusal>, StoreError>;

    /// Removes those steps of each key whose fencing token is at most the given one, atomically for each key.
    ///
    /// The removal need not be durable on return. It MUST be durable once a later change of the key's record is.
    ///
    /// # Errors
    /// Returns an error if the store failed. The steps of some keys may have been removed.
    async fn remove_steps(&self, keys: Vec<(DedupKey, Fence)>) -> Result<(), StoreError>;

    /// Durably removes the step `name` if its fencing token is at most `up_to`. An operator uses this to let an
    /// interrupted step run again.
    ///
    /// # Errors
    /// Returns an error if the store failed. The step may have been removed.
    async fn remove_step(&self, key: &DedupKey, name: &str, up_to: Fence) -> Result<(), StoreError>;

    /// Returns about `limit` keys that have steps, from all scopes and in any order. `after` is the
    /// [`next`](StepPage::next) cursor of the previous page.
    ///
    /// A key that has steps throughout the scan MUST appear on at least one page. Any page may be empty.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read.
    async fn keys_with_steps(&self, after: Option<Bytes>, limit: usize) -> Result<StepPage, StoreError>;
}

/// A request to store one step.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepWrite {
    /// Identifies the step among those of its key. It has 1 to 255 bytes and no control characters.
    pub name: String,
    /// Increases with each write of one claim, so that a write that timed out cannot undo a later one.
    pub revision: u32,
    /// The step's state and result. It is opaque to the store, and as private as a payload.
    pub value: Bytes,
}

impl StepWrite {
    /// Returns whether this write by `claim` is newer than the `stored` step of the same name.
    #[must_use]
    pub fn replaces(&self, claim: &Claim, stored: &StoredStep) -> bool {
        (claim.fence, self.revision) > (stored.fence, stored.revision)
    }

    /// Returns the step that the store holds after this write.
    #[must_use]
    pub fn into_stored(self, claim: &Claim, now: Timestamp) -> StoredStep {
        let Self { name, revision, value } = self;
        StoredStep { name, fence: claim.fence, revision, at: now, value }
    }
}

/// The latest write of a step. The embedded stores persist its serde form.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredStep {
    /// The [name](StepWrite::name) of the step.
    pub name: String,
    /// The fencing token of the claim that wrote it.
    pub fence: Fence,
    /// The [revision](StepWrite::revision) of the write.
    pub revision: u32,
    /// When it was written, in [store time](super::DedupStore::store_time).
    pub at: Timestamp,
    /// The [value](StepWrite::value) of the write.
    pub value: Bytes,
}

/// One page of [`StepStore::keys_with_steps`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepPage {
    /// Keys that have at least one step.
    pub keys: Vec<DedupKey>,
    /// The opaque cursor for the next page, or `None` if the scan has ended.
    pub next: Option<Bytes>,
}

/// Checks that `claim` still holds the key of `record` to run its handler. As for an outcome, an expired lease does not
/// matter until the key is taken over.
///
/// # Errors
/// Returns the reason why the claim may not write a step.
pub fn check_claim(record: Option<&Record>, claim: &Claim, now: Timestamp) -> Result<(), Refusal> {
    let record = record.filter(|record| !record.is_expired(now) && record.generation == claim.generation);
    let record = record.ok_or(Refusal::Superseded)?;
    match record.phase {
        Phase::InProgress { token, stage: Stage::Run, .. }
            if token == claim.token && record.fence == claim.fence =>
        {
            Ok(())
        }
        _ if claim.fence < record.fence => Err(Refusal::TakenOver),
        _ => Err(Refusal::AlreadyEnded),
    }
}

impl fmt::Debug for StepWrite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StepWrite")
            .field("name", &self.name)
            .field("revision", &self.revision)
            .field("bytes", &self.value.len())
            .finish()
    }
}

impl fmt::Debug for StoredStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredStep")
            .field("name", &self.name)
            .field("fence", &self.fence)
            .field("revision", &self.revision)
            .field("at", &self.at)
            .field("bytes", &self.value.len())
            .finish()
    }
}
