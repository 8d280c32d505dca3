//! A Kafka worker in a test's own process, on the real broker.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use einmal::MemoryStore;
use einmal::worker::{Lanes, WorkerConfig};
use einmal_kafka::{KafkaWorker, KafkaWorkerBuilder};

use crate::kafka::Topic;
use crate::log_broker::id_of;
pub use crate::running::Runs;

/// A worker that runs.
pub type Running = crate::running::Running<KafkaWorker>;

impl Running {
    /// The worker of `builder`, in ordered lanes, on a store of its own: it counts what runs.
    ///
    /// # Errors
    /// When it can't be built.
    pub fn counting(builder: KafkaWorkerBuilder) -> Result<(Self, Runs)> {
        let runs = Runs::default();
        let config = WorkerConfig { lanes: Lanes::Partition, ..WorkerConfig::default() };
        let worker =
            builder.worker(config).dead_letters(None).build(MemoryStore::default(), runs.counter())?;
        Ok((Self::start(worker), runs))
    }

    /// The same in the group of a topic of numbered messages.
    ///
    /// # Errors
    /// When it can't be built.
    pub fn by_header(topic: &Topic) -> Result<(Self, Runs)> {
        Self::counting(KafkaWorker::builder(topic.config(topic.member()).build()?))
    }

    /// Waits until the worker has no health issue.
    ///
    /// # Errors
    /// As for `until`.
    pub async fn until_healthy(&self) -> Result<()> {
        self.until("good health", || Ok(self.worker().health().read().reasons.is_empty())).await
    }

    /// Waits until these offsets are committed.
    ///
    /// # Errors
    /// As for `until`.
    pub async fn until_committed(&self, topic: &Topic, all: &[usize]) -> Result<()> {
        let mut last = Vec::new();
        let committed = self.until("the commit", || {
            // A broker that has just started does not tell at once.
            last = topic.committed().unwrap_or_default();
            Ok(last == all)
        });
        let committed = committed.await;
        committed.with_context(|| format!("committed {last:?} of {all:?}"))
    }
}

/// Without repeats, in their order.
pub fn sorted(ids: impl IntoIterator<Item = String>) -> Vec<String> {
    let ids: BTreeSet<_> = ids.into_iter().collect();
    ids.into_iter().collect()
}

/// The ids of the messages of these numbers.
pub fn ids_of(numbers: impl IntoIterator<Item = usize>) -> Vec<String> {
    sorted(numbers.into_iter().map(id_of))
}
