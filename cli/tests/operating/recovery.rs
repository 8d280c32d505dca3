//! Follows the manual's procedures for a user's database, with a service on Kafka and the `einmal` command.

mod discarded_error;
mod rebuild;
mod restore;

use std::hash::{BuildHasher, RandomState};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use einmal_app::kafka::rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use einmal_app::kafka::rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use einmal_app::kafka::rdkafka::producer::{FutureProducer, FutureRecord, Producer};
use einmal_app::kafka::rdkafka::{ClientConfig, Offset, TopicPartitionList};
use einmal_services::{Service, address_or_skip, mariadb};
use einmal_test_support::service::{TIMEOUT, until};
use sqlx::MySqlPool;

/// A topic with one partition.
struct Topic {
    name: String,
    hosts: String,
    producer: FutureProducer,
}

fn client(hosts: &str) -> ClientConfig {
    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", hosts);
    client
}

/// Returns the Kafka timestamp of `age` ago.
fn timestamp(age: Duration) -> i64 {
    (SystemTime::now() - age).duration_since(UNIX_EPOCH).unwrap().as_millis().try_into().unwrap()
}

impl Topic {
    async fn new() -> Option<Self> {
        let hosts = address_or_skip(Service::Kafka, "operating::recovery")?;
        let name = format!("recovery-{:x}", RandomState::new().hash_one(()));
        let admin: AdminClient<_> = client(&hosts).create().unwrap();
        let topic = NewTopic::new(&name, 1, TopicReplication::Fixed(1));
        admin.create_topics([&topic], &AdminOptions::new()).await.unwrap().remove(0).unwrap();
        // Each check has a new client, because a client caches the absence of a topic.
        until("the topic to exist", || {
            let probe: FutureProducer = client(&hosts).create().unwrap();
            probe.client().fetch_watermarks(&name, 0, TIMEOUT / 60).is_ok()
        })
        .await;
        let producer = client(&hosts).set("enable.idempotence", "true").create().unwrap();
        Some(Self { name, hosts, producer })
    }

    fn broker(&self) -> einmal_app::Kafka {
        einmal_app::Kafka::new(&self.hosts)
    }

    fn group(&self, name: &str) -> String {
        format!("{}-{name}", self.name)
    }

    async fn publish(&self, age: Duration, ids: &[&str]) {
        for id in ids {
            let payload = format!(r#"{{"id":"{id}"}}"#);
            let record = FutureRecord::to(&self.name).key(*id).payload(&payload).timestamp(timestamp(age));
            self.producer.send(record, TIMEOUT).await.unwrap();
        }
    }

    async fn until_len(&self, len: i64) {
        let end = || self.producer.client().fetch_watermarks(&self.name, 0, TIMEOUT).unwrap().1;
        until(&format!("{len} records"), || end() >= len).await;
    }

    /// Does what `kafka-consumer-groups.sh --reset-offsets --to-datetime` does.
    fn rewind(&self, group: &str, age: Duration) {
        let consumer: BaseConsumer = client(&self.hosts).set("group.id", self.group(group)).create().unwrap();
        let mut times = TopicPartitionList::new();
        times.add_partition_offset(&self.name, 0, Offset::Offset(timestamp(age))).unwrap();
        consumer.commit(&consumer.offsets_for_times(times, TIMEOUT).unwrap(), CommitMode::Sync).unwrap();
    }
}

async fn start_mysql() -> Option<(mariadb::Server, MySqlPool)> {
    let server = mariadb::Server::start(&mariadb::program_or_skip()?).unwrap();
    let pool = MySqlPool::connect(&server.address()).await.unwrap();
    einmal_app::step_table::create(&pool).await.unwrap();
    Some((server, pool))
}

/// Runs the command, which must succeed, and returns its standard output.
#[track_caller]
fn einmal(store: &str, arguments: &str) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_einmal"));
    command.env("EINMAL_STORE", store).stdin(Stdio::null());
    for (part, is_quoted) in arguments.split('"').zip([false, true].into_iter().cycle()) {
        command.args(if is_quoted { vec![part] } else { part.split_whitespace().collect() });
    }
    let output = command.output().unwrap();
    assert!(output.status.success(), "{arguments}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn sorted<T: Into<String>>(texts: impl IntoIterator<Item = T>) -> Vec<String> {
    let mut texts: Vec<String> = texts.into_iter().map(Into::into).collect();
    texts.sort();
    texts
}
