//! Copies the dead letters of a topic into the store, from where operators can redrive them.

use einmal::Scope;
use einmal::operator::{Collected, Operator, OperatorError, Reading};
use tokio::sync::mpsc;

use crate::client::scan;
use crate::config::KafkaConfig;
use crate::error::{KafkaError, KafkaErrorKind};

/// The counts of dead letters that [`collect_dead_letters`] has read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Copied {
    /// Dead letters that this call stored.
    pub stored: u64,
    /// Dead letters that an earlier call had already stored, or whose messages have been completed since.
    pub known: u64,
    /// Dead letters that were skipped, because they name no scope and no default scope was given.
    pub without_scope: u64,
}

/// The reason why not all dead letters were copied. The next call skips those that were already copied.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CollectError {
    /// The broker has no such topic.
    #[error("there is no topic {0:?}")]
    NoTopic(String),
    /// Reading the topic failed: the broker is unreachable, denies access, or has a batch that can't be decompressed.
    #[error("the topic {topic:?} can't be read: {problem}")]
    #[doc(alias = "ReadFailed")]
    Unread {
        /// The name of the topic.
        topic: String,
        /// The cause of the failure.
        problem: String,
    },
    /// The client can't be created from its settings.
    #[error(transparent)]
    Kafka(#[from] KafkaError),
    /// The store failed, or does not support queues.
    #[error(transparent)]
    Store(#[from] OperatorError),
}

/// Copies the dead letters in the topics of `config` into the store.
///
/// Each topic is read up to the end that it has when its scan starts. The store remembers the copied dead letters, so
/// repeated calls store each one once. `scope` is the default for dead letters that name no scope.
///
/// This does not join the group of `config`, commit offsets or create topics.
///
/// A copied dead letter is remembered for ten years.
///
/// # Errors
/// Fails if a topic is a pattern, does not exist or can't be read, or if the store fails.
///
/// # Cancel safety
/// Dropping the future loses nothing. A dead letter that was in flight can be stored twice, but still runs only once.
pub async fn collect_dead_letters(
    config: &KafkaConfig,
    operator: &Operator,
    scope: Option<&Scope>,
) -> Result<Copied, CollectError> {
    let setup = |problem: String| KafkaError::new(KafkaErrorKind::Setup, problem);
    if let Some(pattern) = config.topics().iter().find(|topic| topic.starts_with('^')) {
        return Err(setup(format!(
            "dead letters are collected from a topic name, not from the pattern {pattern:?}"
        ))
        .into());
    }
    let config = config.with_fetched_credentials().await.map_err(setup)?;
    // Each dead letter is compared with the archive, which is then listed only once.
    let operator = &operator.snapshot();
    let mut copied = Copied::default();
    for topic in config.topics() {
        let config = config.clone();
        let topic = topic.as_str().into();
        let (sender, mut batches) = mpsc::channel(1);
        let reading = tokio::task::spawn_blocking(move || scan::run(config, topic, &sender));
        while let Some(batch) = batches.recv().await {
            for result in operator.collect_unless_completed(&batch, scope, Reading::Copies).await? {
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
