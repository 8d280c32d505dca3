//! Runs `kafka_worker` as a child process, and reads its consumer group's offsets.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use serde_json::Value;

pub(crate) use crate::worker::{Worker, ledger, lines};

pub(crate) const PARTITIONS: i32 = 6;

pub(crate) fn program() -> Command {
    crate::worker::program(env!("CARGO_BIN_EXE_kafka_worker"))
}

pub(crate) fn run_program(args: &[&str]) -> Output {
    program().args(args).output().unwrap()
}

/// Runs `produce`, and returns its summary, which a worker's bookings must match.
pub(crate) fn produce(brokers: &str, topic: &str, extra_args: &[&str]) -> Value {
    let args = ["produce", "--brokers", brokers, "--topic", topic, "--json"];
    crate::worker::produced(program().args(args).args(extra_args))
}

/// Starts `consume` with its store in `folder`. Short timeouts let the group notice a killed member within seconds.
pub(crate) fn start(brokers: &str, topic: &str, folder: &Path, extra_args: &[&str]) -> Worker {
    let store = folder.join("store");
    let mut command = program();
    command.args(["consume", "--brokers", brokers, "--topic", topic, "--group", topic, "--json"]);
    command.args(["--metrics", "127.0.0.1:0", "--revoke-drain", "2s", "--report-every", "1s"]);
    command.args(["--set", "session.timeout.ms=6000", "--set", "heartbeat.interval.ms=500"]);
    command.arg("--store").arg(store).args(extra_args);
    Worker::spawn(&mut command)
}

/// Observes the consumer group that is named after a topic, without joining it.
pub(crate) struct Group {
    observer: BaseConsumer,
    topic: String,
}

impl Group {
    pub(crate) fn new(brokers: &str, topic: &str) -> Self {
        let mut client = ClientConfig::new();
        client.set("bootstrap.servers", brokers).set("group.id", topic);
        Self { observer: client.create().unwrap(), topic: topic.to_owned() }
    }

    /// Returns the sum of the committed offsets of all partitions.
    pub(crate) fn committed(&self) -> usize {
        let mut list = TopicPartitionList::new();
        list.add_partition_range(&self.topic, 0, PARTITIONS - 1);
        let list = self.observer.committed_offsets(list, Duration::from_secs(30)).unwrap();
        let offset = |offset| match offset {
            Offset::Offset(offset) => usize::try_from(offset).unwrap(),
            _ => 0,
        };
        list.elements().iter().map(|element| offset(element.offset())).sum()
    }
}
