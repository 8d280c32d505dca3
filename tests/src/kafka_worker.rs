//! Helpers for a Kafka worker that runs inside the test process.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use einmal::MemoryStore;
use einmal::worker::{Lanes, WorkerConfig};
use einmal_kafka::{KafkaWorker, KafkaWorkerBuilder};

use crate::kafka::Topic;
use crate::log_broker::id_of;
pub use crate::running::Runs;

/// A running Kafka worker.
pub type Running = crate::running::Running<KafkaWorker>;

impl Running {
    /// Starts a worker with partition lanes, a new memory store, and a handler that counts its runs.
    ///
    /// # Errors
    /// If the worker can't be built.
    pub fn counting(builder: KafkaWorkerBuilder) -> Result<(Self, Runs)> {
        let runs = Runs::default();
        let config = WorkerConfig { lanes: Lanes::Partition, ..WorkerConfig::default() };
        let worker =
            builder.worker(config).dead_letters(None).build(MemoryStore::default(), runs.counter())?;
        Ok((Self::start(worker), runs))
    }

    /// Starts a [counting](Self::counting) worker in the consumer group of `topic`. It reads IDs from the
    /// `message-id` header.
    ///
    /// # Errors
    /// If the worker can't be built.
    pub fn by_header(topic: &Topic) -> Result<(Self, Runs)> {
        Self::counting(KafkaWorker::builder(topic.config(topic.member()).build()?))
    }

    /// Waits until the worker has no health issue.
    ///
    /// # Errors
    /// See [`until`](Self::until).
    pub async fn until_healthy(&self) -> Result<()> {
        self.until("all health issues to clear", || Ok(self.worker().health().read().reasons.is_empty()))
            .await
    }

    /// Waits until the partitions' committed offsets equal `all`.
    ///
    /// # Errors
    /// See [`until`](Self::until).
    pub async fn until_committed(&self, topic: &Topic, all: &[usize]) -> Result<()> {
        let mut last = Vec::new();
        let committed = self.until("the commit", || {
            // The request can fail while the broker is starting.
            last = topic.committed().unwrap_or_default();
            Ok(last == all)
        });
        let committed = committed.await;
        committed.with_context(|| format!("the committed offsets are {last:?}, expected {all:?}"))
    }
}

/// Sorts `ids` and removes duplicates.
pub fn sorted(ids: impl IntoIterator<Item = String>) -> Vec<String> {
    let ids: BTreeSet<_> = ids.into_iter().collect();
    ids.into_iter().collect()
}

/// Returns the distinct IDs of the messages with these numbers, sorted.
pub fn ids_of(numbers: impl IntoIterator<Item = usize>) -> Vec<String> {
    sorted(numbers.into_iter().map(id_of))
}
