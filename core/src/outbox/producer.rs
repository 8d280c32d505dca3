//! [`Producer`], which sends outbox messages from code that has no handler.

use std::sync::Arc;

use super::{Message, Outbox, SendError, Sender};
use crate::error::{InvalidSetting, StoreError, StoreErrorKind};
use crate::idempotent::{Answer, Idempotent, RunError};
use crate::message::id::{DedupKey, InvalidId, MessageId, Scope};
use crate::settings::Settings;
use crate::store::DedupStore;
use crate::store::transactional::TransactionalStore;

/// The prefix of each destination's scope. It is part of the stored keys.
const SCOPE: &str = "outbox";

/// Sends messages through the outbox from any code, once for each ID. A [relay](crate::relay) on the same store
/// delivers them. It is cheap to clone.
///
/// Headers are not compared when an ID is repeated. To store several messages atomically, use
/// `Idempotent::run_sending`. For a tokio-postgres transaction, close a sender from `Idempotent::unique_sender`, and
/// pass the result to `PostgresStore::push_in`.
///
/// ```
/// use einmal::outbox::{Message, Produced, Producer};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let producer = Producer::new(einmal::MemoryStore::default(), ["mails"])?;
/// let mail = Message::to("mails").json("Welcome, Ada")?;
/// assert_eq!(producer.send("welcome-ada", mail.clone()).await?, Produced::New);
/// assert_eq!(producer.send("welcome-ada", mail).await?, Produced::Duplicate);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Producer(Idempotent<Arc<dyn DedupStore>>);

/// The result of [`Producer::send`]. In both cases the message is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Produced {
    /// This call stored the message.
    New,
    /// An earlier call stored the message.
    Duplicate,
}

/// The error of [`Producer::send`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProduceError {
    /// The ID, or the name of the destination, can't be part of a key.
    #[error(transparent)]
    InvalidId(#[from] InvalidId),
    /// The message is invalid, or its destination is not declared.
    #[error(transparent)]
    InvalidMessage(SendError),
    /// The ID was used for a message with another payload, key, address or name, or another CloudEvent source, type
    /// or subject.
    #[error("{0} was already used for a different message: give each message its own ID")]
    Conflict(DedupKey),
    /// Another call with the same ID has not finished within the policy's `max_wait`.
    #[error("another call is still storing {0}: try again with the same ID")]
    InProgress(DedupKey),
    /// The store failed, or the outbox is full.
    #[error("{0} may not have been stored, so try again with the same ID: {1}")]
    Store(DedupKey, Box<RunError<SendError>>),
}

impl Producer {
    /// Creates a producer that may send to `destinations`. It remembers each ID for eight days.
    ///
    /// # Errors
    /// Fails if the store has no queue, or if `destinations` is empty or has an invalid name.
    pub fn new(
        store: impl DedupStore,
        destinations: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<Self, InvalidSetting> {
        let scope = Scope::new(SCOPE).map_err(|error| InvalidSetting::new("scope", error.to_string()))?;
        Self::with_settings(store, Settings::new(scope).outbox(Outbox::new(destinations)))
    }

    /// Creates a producer with your own [outbox](Settings::outbox) limits or [retention](Settings::policy). The scope
    /// of `settings` only labels the metrics.
    ///
    /// # Errors
    /// Fails if the settings have no outbox or are invalid, or if the store has no queue.
    pub fn with_settings(store: impl DedupStore, settings: Settings) -> Result<Self, InvalidSetting> {
        let idempotent = Idempotent::without_handler(Arc::new(store) as Arc<dyn DedupStore>, settings)?;
        if idempotent.flow.outbox.is_none() {
            return Err(InvalidSetting::new("outbox", "must be set for a producer"));
        }
        Ok(Self(idempotent))
    }

    /// Stores `message` in the outbox, unless a message with this `id` was already sent to the same destination. The
    /// ID is recorded in the scope `outbox:DESTINATION`, and the receiver sees a UUID instead. Once the ID has expired, a
    /// call sends the message again, under the same UUID if its payload is equal.
    ///
    /// # Errors
    /// See [`ProduceError`]. It is always safe to repeat the call with the same ID, also after dropping its future.
    pub async fn send(&self, id: impl AsRef<str>, message: Message) -> Result<Produced, ProduceError> {
        let key = DedupKey::new(
            Scope::new(format!("{SCOPE}:{}", message.destination))?,
            MessageId::new(id.as_ref())?,
        );
        let flow = &self.0.flow;
        let fingerprint = message.fingerprint();
        // Validate before the claim, whose fingerprint would make the corrected message a conflict.
        let trial = Sender::new(flow.outbox.clone(), key.clone());
        trial.send(message.clone()).map_err(ProduceError::InvalidMessage)?;
        if super::is_suppressed() {
            return Ok(Produced::New);
        }
        let deadline = flow.clock.monotonic() + flow.policy.max_wait();
        loop {
            let send = |sender: Sender| std::future::ready(sender.send(message.clone()).map(drop));
            match Box::pin(self.0.run_sending(&key, fingerprint, send)).await {
                Ok(Answer::Ran(())) => return Ok(Produced::New),
                Ok(Answer::Replayed(()) | Answer::ReplayedWithoutResult) => {
                    return self.confirm_duplicate(key, &message).await;
                }
                Ok(Answer::Conflict | Answer::GivenUp(_)) => return Err(ProduceError::Conflict(key)),
                Err(RunError::Work(error)) => return Err(ProduceError::InvalidMessage(error)),
                Err(error) => return Err(ProduceError::Store(key, Box::new(error))),
                // The other call may still fail, so this one can't report a duplicate yet.
                Ok(Answer::InProgress { .. } | Answer::NotYet { .. }) => {}
            }
            let left = deadline.saturating_sub(flow.clock.monotonic());
            if left.is_zero() {
                return Err(ProduceError::InProgress(key));
            }
            self.0.wait_for(&key, left).await;
        }
    }

    /// Adds `message` to `tx`, a transaction in the producer's `store` that you commit yourself. Each call sends a
    /// message with a new ID.
    ///
    /// # Errors
    /// Fails if the outbox is full or the transaction is unusable. An invalid message or an undeclared destination is
    /// a [`Misuse`](StoreErrorKind::Misuse).
    pub async fn send_in<S: TransactionalStore>(
        &self,
        store: &S,
        tx: &mut S::Tx,
        message: Message,
    ) -> Result<(), StoreError> {
        let sender = self.0.unique_sender().await?;
        sender
            .send(message)
            .map_err(|error| StoreError::new(StoreErrorKind::Misuse, error.to_string()).without_advice())?;
        store.attach(tx, sender.close().into()).await
    }

    /// Compares `message` with the stored fingerprint, which the store does not do if their versions differ.
    async fn confirm_duplicate(&self, key: DedupKey, message: &Message) -> Result<Produced, ProduceError> {
        let stored = match self.0.flow.client.get(&key).await {
            Ok(record) => record.and_then(|record| record.fingerprint),
            Err(error) => return Err(ProduceError::Store(key, Box::new(RunError::Store(error)))),
        };
        match [None, message.fingerprint(), message.content_fingerprint()].contains(&stored) {
            true => Ok(Produced::Duplicate),
            false => Err(ProduceError::Conflict(key)),
        }
    }
}
