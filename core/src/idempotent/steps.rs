//! Steps for code that has no handler.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::run::{from_json, to_json};
use super::{Answer, Idempotent, RunError};
use crate::flow::{self, Lease};
use crate::handler::Steps;
use crate::message::fingerprint::Fingerprint;
use crate::message::id::DedupKey;
use crate::mode::Mode;
use crate::store::DedupStore;

impl<S: DedupStore, H> Idempotent<S, H> {
    /// Like [`run`](Idempotent::run), for work that has [`Steps`]. If the work fails, the next call for `key` skips the
    /// steps that have finished. Where a message would be parked, the step only returns its error. Return that
    /// error, because `Ok` completes the operation without its remaining steps.
    ///
    /// # Errors
    /// See [`run`](Idempotent::run).
    pub async fn run_with_steps<T, E, F, Fut>(
        &self,
        key: &DedupKey,
        fingerprint: Option<Fingerprint>,
        work: F,
    ) -> Result<Answer<T>, RunError<E>>
    where
        T: Serialize + DeserializeOwned,
        F: FnOnce(Steps) -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        self.run_once(key, fingerprint, |_, steps| work(steps), to_json, from_json).await
    }

    /// For adapters: returns steps that always run and are not recorded, for work without a claim. Without a `key`,
    /// their idempotency keys are random.
    #[doc(hidden)]
    #[must_use]
    pub fn unclaimed_steps(&self, key: Option<&DedupKey>) -> Steps {
        match key {
            Some(key) => Lease::unclaimed(&self.flow, key.clone(), None, Mode::Off).steps(),
            None => flow::lease_without_key(&self.flow, None).steps(),
        }
    }
}
