//! Copies the letters of a topic into the store, where operators put them back.

use einmal::Scope;
use einmal::operator::{Collected, Operator, OperatorError, Reading};
use tokio::sync::mpsc;

use crate::client::rotation::current;
use crate::client::scan;
use crate::config::KafkaConfig;
use crate::error::{KafkaError, KafkaErrorKind};

/// What came of the letters that [`collect_letters`] has read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Copied {
    /// They are in the store now.
    pub stored: u64,
    /// They were copied before.
    pub known: u64,
    /// They don't say whose they are, and no scope was given. They are not stored.
    pub without_scope: u64,
}

/// Why not all letters were copied. Those that were are known to the next call.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CollectError {
    /// The broker has no such topic.
    #[error("there is no topic {0:?}")]
    NoTopic(String),
    /// The broker can't be reached, refuses, or has what the client can't unpack.
    #[error("the topic {topic:?} can't be read: {problem}")]
    Unread {
        /// Which.
        topic: String,
        /// Why.
        problem: String,
    },
    /// The client can't be made of its settings.
    #[error(transparent)]
    Kafka(#[from] KafkaError),
    /// The store failed, or has no queue.
    #[error(transparent)]
    Store(#[from] OperatorError),
}

/// Copies the dead letters in the topics of `config` into the store: all that each has when its turn comes. The store
/// remembers them, so that each comes once, however often this is called. `scope` is for letters that name none.
///
/// The group of `config` is not joined, nothing is committed, and no topic is made.
///
/// # Errors
/// When a topic is a pattern, is not there or can't be read, or when the store failed.
///
/// # Cancel safety
/// Nothing is lost when it is dropped. A letter that was on its way can be stored twice, and still runs once.
pub async fn collect_letters(
    config: &KafkaConfig,
    operator: &Operator,
    scope: Option<&Scope>,
) -> Result<Copied, CollectError> {
    let setup = |problem: String| KafkaError::new(KafkaErrorKind::Setup, problem);
    if let Some(pattern) = config.topics().iter().find(|topic| topic.starts_with('^')) {
        return Err(setup(format!("letters are collected by a topic's name, not by {pattern:?}")).into());
    }
    let client = match &config.password {
        Some(password) => config.with_password(&current(password).await.map_err(setup)?).client,
        None => config.client.clone(),
    };
    let mut copied = Copied::default();
    for topic in config.topics() {
        let (client, topic, (sender, mut batches)) =
            (client.clone(), topic.as_str().into(), mpsc::channel(1));
        let reading = tokio::task::spawn_blocking(move || scan::run(client, topic, &sender));
        while let Some(batch) = batches.recv().await {
            for result in operator.collect(&batch, scope, Reading::Copies).await? {
                match result {
                    Collected::Stored => copied.stored += 1,
                    Collected::Known => copied.known += 1,
                    Collected::NoScope => copied.without_scope += 1,
                }
            }
        }
        reading.await.map_err(|error| KafkaError::new(KafkaErrorKind::Panicked, error.to_string()))??;
    }
    Ok(copied)
}
