//! Random idempotency keys that are saved in a store, so that they survive a restart of the client.

use std::convert::Infallible;

use einmal::{
    Answer, DedupKey, DedupStore, Idempotent, InvalidSetting, MessageId, RunError, Scope, Settings,
    StoreError, StoreErrorKind,
};

use super::OperationKey;

/// Stored idempotency keys: generates one random key per operation and saves it in a store. With a durable store, the
/// operation is sent with the same key after a restart.
///
/// A key is deleted when its operation is [confirmed](Self::confirmed), or when the retention in the [`Settings`]
/// expires. Choose a retention that is longer than the time for which you retry.
///
/// ```
/// use einmal::{MessageId, Scope, Settings};
/// use einmal_http::client::KeptKeys;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let store = einmal::MemoryStore::default();
/// let scope = Scope::new("bank-keys")?;
/// let keys = KeptKeys::new(store, scope.clone(), Settings::new(scope))?;
/// let payout = MessageId::new("payout-7")?;
/// let key = keys.key_of(payout.clone()).await?;
/// assert_eq!(keys.key_of(payout.clone()).await?.as_str(), key.as_str());
/// // Send the request with `key`, record its result, and only then delete the key.
/// keys.confirmed(payout).await?;
/// # Ok(())
/// # }
/// ```
#[doc(alias = "StoredKeys")]
#[derive(Debug)]
pub struct KeptKeys<S> {
    idempotent: Idempotent<S>,
    scope: Scope,
}

impl<S: DedupStore> KeptKeys<S> {
    /// Creates a key generator that saves its keys in `store` under `scope`.
    ///
    /// # Errors
    /// Fails if the settings are not valid for the store.
    pub fn new(store: S, scope: Scope, settings: Settings) -> Result<Self, InvalidSetting> {
        Ok(Self { idempotent: Idempotent::without_handler(store, settings.scope(scope.clone()))?, scope })
    }

    /// Returns the key of an operation. Every call returns the same key until the operation is confirmed.
    ///
    /// # Errors
    /// Fails if the store fails. Do not send the request in that case, because the key might not survive a restart.
    ///
    /// # Cancel safety
    /// This method is cancel safe. Call it again to get the key.
    #[doc(alias = "key_for")]
    pub async fn key_of(&self, operation: MessageId) -> Result<OperationKey, StoreError> {
        let key = DedupKey::new(self.scope.clone(), operation);
        let failed = |kind, message: &str| StoreError::new(kind, message).with_key(&key);
        loop {
            let generated = || std::future::ready(Ok::<_, Infallible>(OperationKey::random()));
            return match self.idempotent.run(&key, None, generated).await {
                Ok(Answer::Ran(generated) | Answer::Replayed(generated)) => Ok(generated),
                // A concurrent call is generating the key.
                Ok(Answer::InProgress { retry_after } | Answer::NotYet { retry_after }) => {
                    self.idempotent.wait_for(&key, retry_after).await;
                    continue;
                }
                Ok(Answer::ReplayedWithoutResult | Answer::Conflict | Answer::GivenUp(_))
                | Err(RunError::Result(_)) => Err(failed(
                    StoreErrorKind::Misuse,
                    "the record stored under this name is not an operation key",
                )),
                Err(RunError::Store(error)) => Err(error),
                Err(error) => {
                    let message = "the operation key may not have been stored; call `key_of` again";
                    Err(failed(StoreErrorKind::Unavailable, message).with_source(error))
                }
            };
        }
    }

    /// Deletes the key of an operation whose result is known. The next operation with that name gets a new key.
    ///
    /// # Errors
    /// Fails if the store fails. The key may or may not have been deleted.
    pub async fn confirmed(&self, operation: MessageId) -> Result<(), StoreError> {
        let key = DedupKey::new(self.scope.clone(), operation);
        self.idempotent.store().forget(&key).await.map(drop)
    }
}
