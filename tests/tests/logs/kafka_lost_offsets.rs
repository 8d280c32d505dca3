//! Tests the warning about a group that has lost its offsets, and the changes that must not cause it.

use std::path::Path;
use std::process::Command;

use einmal::worker::Rebuild;
use einmal::{Context, Failure, Scope, SledConfig, SledStore};
use einmal_kafka::{KafkaWorker, KafkaWorkerBuilder};
use einmal_tests::kafka::{Topic, WAIT_TIMEOUT, options, until};
use einmal_tests::kafka_worker::{Running, Runs};
use rdkafka::admin::NewPartitions;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::{Offset, TopicPartitionList};
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use crate::capture::capture_logs;

struct Fixture {
    topic: Topic,
    store: SledStore,
    _folder: TempDir,
}

impl Fixture {
    async fn new(test: &str, partitions: usize) -> Option<Self> {
        Self::in_folder(test, partitions, tempfile::tempdir().unwrap()).await
    }

    async fn in_folder(test: &str, partitions: usize, folder: TempDir) -> Option<Self> {
        capture_logs();
        let topic = Topic::for_test(test, partitions, &[]).await.unwrap()?;
        let store = SledStore::open(SledConfig::new(folder.path().join("store")).unwrap()).await.unwrap();
        Some(Self { topic, store, _folder: folder })
    }

    fn builder(&self, group: &str) -> KafkaWorkerBuilder {
        let mut client = self.topic.member();
        client.set("group.id", group);
        KafkaWorker::builder(self.topic.config(client).build().unwrap())
    }

    fn start_with(&self, builder: KafkaWorkerBuilder) -> Running {
        Running::start(builder.build(self.store.clone(), Runs::default().counter()).unwrap())
    }

    fn start(&self) -> Running {
        self.start_with(self.builder(&self.topic.name))
    }

    /// Counts how often a worker has made sure that the store has, or does not have, a record of the topic's offsets.
    fn updates(&self, has_offsets: bool) -> usize {
        let state = format!("has_offsets={has_offsets}");
        capture_logs().count(&["updated the record of offsets", &self.topic.name, &state])
    }

    /// Runs a worker until it has committed `offsets` and recorded that.
    async fn consume(&self, offsets: &[usize]) {
        let before = self.updates(true);
        let worker = self.start();
        worker.until_committed(&self.topic, offsets).await.unwrap();
        worker.until("the record", || Ok(self.updates(true) > before)).await.unwrap();
        let reasons = worker.worker().health().read().reasons;
        assert!(!reasons.concat().contains("offset"), "{reasons:?}");
        worker.stop().await.unwrap();
    }

    async fn delete_offsets(&self) {
        let admin = self.topic.admin().unwrap();
        let deleted = admin.delete_groups(&[self.topic.name.as_str()], &options()).await.unwrap();
        assert!(deleted.iter().all(Result::is_ok), "{deleted:?}");
    }

    fn warnings(&self) -> usize {
        capture_logs().count(&["WARN", "may have been missed", &self.topic.name])
    }
}

/// A partition without an offset is delivered only after the check, so the check is complete after this.
async fn until_received(worker: &Running, count: u64) {
    worker.until("the messages", || Ok(worker.worker().summary().received >= count)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recreated_topic_and_deleted_offsets_are_each_reported_once() {
    let Some(test) = Fixture::new("lost_offsets_once", 2).await else { return };
    test.topic.produce(0..2).unwrap();
    test.consume(&[1, 1]).await;
    test.consume(&[1, 1]).await;
    assert_eq!(test.warnings(), 0, "a first adoption and a restart");

    test.topic.recreate().await.unwrap();
    test.topic.produce(10..12).unwrap();
    test.consume(&[1, 1]).await;
    assert_eq!(test.warnings(), 1);

    // Nothing is committed for an empty topic, so the next start finds no offset either.
    test.topic.recreate().await.unwrap();
    let idle = test.start();
    idle.until("the warning", || Ok(test.updates(false) == 2)).await.unwrap();
    idle.stop().await.unwrap();
    test.topic.produce(20..22).unwrap();
    test.consume(&[1, 1]).await;
    assert_eq!(test.warnings(), 2);

    test.delete_offsets().await;
    test.consume(&[1, 1]).await;
    assert_eq!(test.warnings(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recreation_that_a_running_consumer_has_reported_is_not_reported_again() {
    let Some(test) = Fixture::new("lost_offsets_running", 1).await else { return };
    test.topic.produce(0..1).unwrap();
    let worker = test.start();
    worker.until("the record", || Ok(test.updates(true) == 1)).await.unwrap();
    test.topic.recreate().await.unwrap();
    worker.until("the recreation", || Ok(test.updates(false) == 1)).await.unwrap();
    let causes = ["WARN", &test.topic.name, "was deleted and recreated", "leads to another cluster"];
    assert_eq!(capture_logs().count(&causes), 1);
    let rewind = ["WARN", &test.topic.name, "is read from its start", "or the cluster has changed"];
    worker.until("the rewind", || Ok(capture_logs().count(&rewind) > 0)).await.unwrap();
    worker.stop().await.unwrap();
    test.topic.produce(1..2).unwrap();
    test.consume(&[1]).await;
    assert_eq!(test.warnings(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_update_before_the_first_commit_is_not_reported() {
    let Some(test) = Fixture::new("lost_offsets_uncommitted", 2).await else { return };
    let release = CancellationToken::new();
    let start = || {
        let release = release.clone();
        let blocked = move |_: Context| {
            let release = release.clone();
            async move {
                release.cancelled().await;
                Ok::<(), Failure>(())
            }
        };
        Running::start(test.builder(&test.topic.name).build(test.store.clone(), blocked).unwrap())
    };
    test.topic.produce(0..2).unwrap();
    let old = start();
    until_received(&old, 2).await;
    let new = start();
    until_received(&new, 1).await;
    assert_eq!(test.topic.committed().unwrap(), [0, 0]);
    release.cancel();
    old.stop().await.unwrap();
    new.until_committed(&test.topic, &[1, 1]).await.unwrap();
    new.stop().await.unwrap();
    assert_eq!(test.warnings(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_gets_only_an_added_partition_reports_nothing() {
    let Some(mut test) = Fixture::new("lost_offsets_added", 1).await else { return };
    test.topic.produce(0..1).unwrap();
    test.consume(&[1]).await;
    let more = NewPartitions::new(&test.topic.name, 2);
    test.topic.admin().unwrap().create_partitions([&more], &options()).await.unwrap();
    test.topic.partitions = 2;
    let client: BaseConsumer = test.topic.client().create().unwrap();
    let metadata = || client.fetch_metadata(Some(&test.topic.name), WAIT_TIMEOUT).unwrap();
    until("the new partition", || Ok(metadata().topics()[0].partitions().len() == 2)).await.unwrap();

    // The range assignor gives the first partition to the member with the lowest ID.
    let member = |id: &str| {
        let mut client = test.topic.member();
        client.set("client.id", id).set("partition.assignment.strategy", "range");
        test.start_with(KafkaWorker::builder(test.topic.config(client).build().unwrap()))
    };
    let old = member("a");
    old.until("the assignment", || Ok(test.updates(true) == 2)).await.unwrap();
    let new = member("b");
    let checks = || capture_logs().count(&["checked the group's offsets", &test.topic.name]);
    let is_assigned = || Ok(checks() > 0 || test.updates(true) > 2);
    new.until("the check", is_assigned).await.unwrap();
    old.stop().await.unwrap();
    test.topic.produce(1..3).unwrap();
    new.until_committed(&test.topic, &[2, 1]).await.unwrap();
    new.stop().await.unwrap();
    assert_eq!(test.warnings(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_topic_new_group_and_rebuild_are_not_reported() {
    let Some(test) = Fixture::new("lost_offsets_new", 1).await else { return };
    let name = &test.topic.name;
    test.topic.produce(0..1).unwrap();
    test.consume(&[1]).await;

    // Its name starts with the name of the first topic, so its warnings are counted too.
    let second = Topic::create(test.topic.brokers.clone(), name, 1, &[]).await.unwrap();
    second.produce(1..2).unwrap();
    let both = test.topic.config(test.topic.member()).topics([name, &second.name]).build().unwrap();
    for builder in [
        KafkaWorker::builder(both),
        test.builder(&format!("{name}-renamed")).scope(Scope::new(name).unwrap()),
        test.builder(&format!("{name}-rebuilt")).rebuilds(Rebuild::new(name)),
    ] {
        let worker = test.start_with(builder);
        until_received(&worker, 1).await;
        worker.stop().await.unwrap();
    }
    assert_eq!(test.warnings(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_of_0_1_6_reports_nothing_until_offsets_are_lost() {
    let folder = tempfile::tempdir().unwrap();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("released/data/0.1.6/sled.tar.gz");
    let tar = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(folder.path()).status();
    assert!(tar.unwrap().success());
    let Some(test) = Fixture::in_folder("lost_offsets_upgrade", 2, folder).await else { return };
    test.topic.produce(0..1).unwrap();
    let tool: BaseConsumer = test.topic.member().create().unwrap();
    let mut offsets = TopicPartitionList::new();
    offsets.add_partition_offset(&test.topic.name, 0, Offset::Offset(1)).unwrap();
    until("the commit", || Ok(tool.commit(&offsets, CommitMode::Sync).is_ok())).await.unwrap();
    test.consume(&[1, 0]).await;
    assert_eq!(test.warnings(), 0);

    test.delete_offsets().await;
    test.consume(&[1, 0]).await;
    assert_eq!(test.warnings(), 1);
}
