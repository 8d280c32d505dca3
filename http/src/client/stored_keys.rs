//! Random keys that survive a restart.

use std::convert::Infallible;

use einmal::{
    Answer, DedupKey, DedupStore, Idempotent, InvalidSetting, MessageId, RunError, Scope, Settings,
    StoreError, StoreErrorKind,
};

use super::OperationKey;

/// Makes a random key for each operation, once, and keeps it in a store: after a restart the same operation is sent
/// under the same key. On a durable store, that is.
///
/// A key is forgotten when its operation is [confirmed](Self::confirmed), and at the end of the policy's retention:
/// make that longer than you go on trying.
#[derive(Debug)]
pub struct KeptKeys<S> {
    idempotent: Idempotent<S>,
    scope: Scope,
}

impl<S: DedupStore> KeptKeys<S> {
    /// Keeps its keys in `store`, apart from those of other scopes.
    ///
    /// # Errors
    /// When the settings don't suit the store.
    pub fn new(store: S, scope: Scope, settings: Settings) -> Result<Self, InvalidSetting> {
        Ok(Self { idempotent: Idempotent::without_handler(store, settings.scope(scope.clone()))?, scope })
    }

    /// The key of an operation. Every call gives the same, until it is confirmed.
    ///
    /// # Errors
    /// When the store failed: nothing may be sent then, for the key might not be there after a restart.
    ///
    /// # Cancel safety
    /// Call it again.
    pub async fn key_of(&self, operation: MessageId) -> Result<OperationKey, StoreError> {
        let key = DedupKey::new(self.scope.clone(), operation);
        let failed = |kind, message: &str| StoreError::new(kind, message).with_key(&key);
        loop {
            let generated = || std::future::ready(Ok::<_, Infallible>(OperationKey::random()));
            return match self.idempotent.run(&key, None, generated).await {
                Ok(Answer::Ran(generated) | Answer::Replayed(generated)) => Ok(generated),
                // Another call makes it just now.
                Ok(Answer::InProgress { retry_after } | Answer::NotYet { retry_after }) => {
                    self.idempotent.wait_for(&key, retry_after).await;
                    continue;
                }
                Ok(Answer::ReplayedWithoutResult | Answer::Conflict | Answer::GivenUp(_))
                | Err(RunError::Result(_)) => {
                    Err(failed(StoreErrorKind::Misuse, "what is kept under this name is no operation's key"))
                }
                Err(RunError::Store(error)) => Err(error),
                Err(error) => {
                    let message = "it is not known whether the operation's key was kept; ask for it again";
                    Err(failed(StoreErrorKind::Unavailable, message).with_source(error))
                }
            };
        }
    }

    /// Forgets the key of an operation whose answer is known: the next one of that name gets another.
    ///
    /// # Errors
    /// When the store failed. The key may be forgotten.
    pub async fn confirmed(&self, operation: MessageId) -> Result<(), StoreError> {
        let key = DedupKey::new(self.scope.clone(), operation);
        self.idempotent.store().forget(&key).await.map(drop)
    }
}
