//! Sending from code that has no handler.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::run::from_json;
use super::{Answer, Idempotent, RunError};
use crate::claim::{Claim, Fence};
use crate::error::StoreError;
use crate::handler::{Effect, Reply};
use crate::message::fingerprint::Fingerprint;
use crate::message::id::DedupKey;
use crate::outbox::Sender;
use crate::store::DedupStore;

impl<S: DedupStore, H> Idempotent<S, H> {
    /// As [`run`](Idempotent::run), for work that sends messages with its outcome. It needs an
    /// [outbox](crate::Settings::outbox).
    ///
    /// # Errors
    /// As there. While the outbox is full, [`RunError::Store`] says so and the work does not run.
    pub async fn run_sending<T, E, F, Fut>(
        &self,
        key: &DedupKey,
        fingerprint: Option<Fingerprint>,
        work: F,
    ) -> Result<Answer<T>, RunError<E>>
    where
        T: Serialize + DeserializeOwned,
        F: FnOnce(Sender) -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        let work = |claim: Claim| async move {
            let sender = scopeguard::guard(self.sender(&claim), |sender| drop(sender.close()));
            let value = work(sender.clone()).await?;
            Ok((value, scopeguard::ScopeGuard::into_inner(sender)))
        };
        let to_effect = |(value, sender): (T, Sender)| match serde_json::to_vec(&value) {
            Ok(bytes) => (value, Ok(Effect::from(Reply::bytes(bytes)).sending(sender))),
            // Here nothing is replayed, and the caller gets its value: so its messages count.
            Err(_) if !self.flow.mode.get().is_enforced() => {
                (value, Ok(Effect::from(()).sending(sender)))
            }
            Err(error) => (value, Err(error.classify())),
        };
        self.run_once(key, fingerprint, work, to_effect, from_json).await
    }

    /// For the work of [`run_claimed`](Idempotent::run_claimed), or under an [`unclaimed`](Idempotent::unclaimed) claim. Give it to
    /// [`Effect::sending`].
    #[must_use]
    pub fn sender(&self, claim: &Claim) -> Sender {
        Sender::from_claim(self.flow.outbox.clone(), claim, self.flow.mode.get())
    }

    /// For a program that only writes, in a transaction of its own. Ids are made of `key`, which nothing claims.
    ///
    /// [Close](Sender::close) it, and [attach](crate::TransactionalStore::attach) its entries to the transaction.
    ///
    /// # Errors
    /// As for [`check_outbox`](Idempotent::check_outbox).
    pub async fn sender_of(&self, key: DedupKey) -> Result<Sender, StoreError> {
        self.check_outbox().await?;
        Ok(Sender::new(self.flow.outbox.clone(), key, Fence::default()))
    }

    /// Whether work that sends may begin. Everything that claims a key asks this by itself.
    ///
    /// # Errors
    /// [`Full`](crate::StoreErrorKind::Full) at a bound of the outbox, or why the store's queue can't be used.
    pub async fn check_outbox(&self) -> Result<(), StoreError> {
        let Some(outbox) = &self.flow.outbox else { return Ok(()) };
        outbox.check_capacity().await
    }
}
