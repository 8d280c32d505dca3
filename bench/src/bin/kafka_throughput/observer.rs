//! Watches a consumer's progress from outside: the messages that it has handled, and its group's committed offsets.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use einmal_bench::kafka::REQUEST_TIMEOUT;
use einmal_bench::now;
use einmal_bench::tracker::Tracker;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use crate::{Args, Measurement};

/// A run fails if it makes no progress for this long.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) struct Observer {
    tracker: Arc<Tracker>,
    messages: u64,
    /// Only fetches the committed offsets, and never joins the group.
    consumer: BaseConsumer,
    partitions: TopicPartitionList,
}

impl Observer {
    /// Creates an observer, and waits until it is connected to the group's coordinator.
    pub(crate) fn new(
        args: &Args,
        config: &ClientConfig,
        topic: &str,
        tracker: Arc<Tracker>,
    ) -> Result<Self> {
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition_range(topic, 0, args.partitions - 1);
        let observer = Self { tracker, messages: args.messages, consumer: config.create()?, partitions };
        observer.committed()?;
        Ok(observer)
    }

    fn committed(&self) -> Result<u64> {
        let since = now();
        let list = loop {
            match self.consumer.committed_offsets(self.partitions.clone(), REQUEST_TIMEOUT) {
                // A broker that has just started may not have a coordinator for the group yet.
                Err(error)
                    if error.rdkafka_error_code() == Some(RDKafkaErrorCode::NotCoordinator)
                        && since.elapsed() < REQUEST_TIMEOUT =>
                {
                    std::thread::sleep(POLL_INTERVAL);
                }
                other => break other?,
            }
        };
        let offset = |offset| match offset {
            Offset::Offset(offset) => u64::try_from(offset).unwrap_or_default(),
            _ => 0,
        };
        Ok(list.elements().into_iter().map(|element| offset(element.offset())).sum())
    }

    /// Waits until all messages are handled, or the consumer has stalled.
    pub(crate) fn wait_until_handled(&self) {
        let (mut handled, mut progress_at) = (0, now());
        while handled < self.messages && progress_at.elapsed() < STALL_TIMEOUT {
            std::thread::sleep(POLL_INTERVAL);
            let before = std::mem::replace(&mut handled, self.tracker.handled());
            if handled > before {
                progress_at = now();
            }
        }
    }

    /// Waits until all offsets are committed, and returns the time since the first message was handled.
    pub(crate) fn wait_until_committed(&self) -> Result<Measurement> {
        let since = now();
        let mut committed = self.committed()?;
        while committed != self.messages && since.elapsed() < STALL_TIMEOUT {
            std::thread::sleep(POLL_INTERVAL);
            committed = self.committed()?;
        }
        let (seconds, cpu_seconds) = self.tracker.elapsed()?;
        ensure!(committed == self.messages, "only {committed} of {} messages are committed", self.messages);
        Ok(Measurement { seconds, cpu_seconds })
    }
}
