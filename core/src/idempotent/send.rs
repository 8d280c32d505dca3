//! The outbox for code that has no handler.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::run::from_json;
use super::{Answer, Idempotent, RunError};
use crate::claim::Claim;
use crate::error::StoreError;
use crate::handler::{Effect, Reply};
use crate::message::fingerprint::Fingerprint;
use crate::message::id::DedupKey;
use crate::outbox::Sender;
use crate::store::DedupStore;

impl<S: DedupStore, H> Idempotent<S, H> {
    /// Like [`run`](Idempotent::run), for work that sends messages with its outcome. It needs an
    /// [outbox](crate::Settings::outbox).
    ///
    /// # Errors
    /// See [`run`](Idempotent::run). While the outbox is full, it returns [`RunError::Store`] and the work does not
    /// run.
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
        let work = |claim: Claim, _| async move {
            let sender = scopeguard::guard(self.sender(&claim), |sender| drop(sender.close()));
            let value = work(sender.clone()).await?;
            Ok((value, scopeguard::ScopeGuard::into_inner(sender)))
        };
        let to_effect = |(value, sender): (T, Sender)| match serde_json::to_vec(&value) {
            Ok(bytes) => (value, Ok(Effect::from(Reply::bytes(bytes)).sending(sender))),
            // Outside `Enforce`, nothing is replayed and the caller gets its value, so the messages are still sent.
            Err(_) if !self.flow.mode.get().is_enforced() => (value, Ok(Effect::from(()).sending(sender))),
            Err(error) => (value, Err(error.classify())),
        };
        self.run_once(key, fingerprint, work, to_effect, from_json).await
    }

    /// For adapters: creates the sender for work under `claim`. Pass it to [`Effect::sending`].
    #[doc(hidden)]
    #[must_use]
    pub fn sender(&self, claim: &Claim) -> Sender {
        Sender::from_claim(self.flow.outbox.clone(), claim, self.flow.mode.get())
    }

    /// Creates a sender for a program that only produces messages, in a transaction of its own. Every message gets
    /// a new ID, which is the same on each of its deliveries.
    ///
    /// [Close](Sender::close) the sender, and [attach](crate::TransactionalStore::attach) its entries to the
    /// transaction.
    ///
    /// # Errors
    /// The same as for [`check_outbox`](Idempotent::check_outbox).
    pub async fn unique_sender(&self) -> Result<Sender, StoreError> {
        self.check_outbox().await?;
        Ok(self.sender(&self.unclaimed()))
    }

    /// Like [`unique_sender`](Self::unique_sender), but each ID is derived from `key` and the message's
    /// [name](crate::outbox::Message::named) or position. Use it if the same event can be committed twice, and its
    /// receivers should see a duplicate.
    ///
    /// **`key` must identify the event, not the order or customer that it concerns.** The key is not claimed, so a
    /// different message with the same key and name gets the same ID, and receivers drop it. That is logged as an
    /// error if the earlier message is among the last 10,000 that this process sent in this way.
    ///
    /// # Errors
    /// The same as for [`check_outbox`](Idempotent::check_outbox).
    pub async fn sender_of(&self, key: DedupKey) -> Result<Sender, StoreError> {
        self.check_outbox().await?;
        Ok(Sender::from_unclaimed_key(self.flow.outbox.clone(), key))
    }

    /// Checks that the outbox has capacity for more work. Every claim does this automatically.
    ///
    /// # Errors
    /// [`Full`](crate::StoreErrorKind::Full) when a limit of the outbox is reached, or an error if the store's queue
    /// is unusable.
    pub async fn check_outbox(&self) -> Result<(), StoreError> {
        let Some(outbox) = &self.flow.outbox else { return Ok(()) };
        outbox.check_capacity().await
    }
}
