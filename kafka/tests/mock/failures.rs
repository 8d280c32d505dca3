//! Tests of failed commits, lost assignments, fatal client errors and an unavailable broker.

use std::time::Duration;

use einmal::worker::{Ack, Source};
use einmal_kafka::{KafkaConfig, KafkaErrorKind};
use rdkafka::types::{RDKafkaApiKey as Api, RDKafkaRespErr as Resp};

use crate::support::{Cluster, TIMEOUT, TOPIC, offset, until};

#[tokio::test]
async fn failed_commits_are_retried_and_reported_until_one_succeeds() {
    let cluster = Cluster::new(1);
    cluster.produce(0, 0..21);
    let mut member = cluster.start(cluster.config("retried").commit_failure_timeout(Duration::from_secs(1)));
    let mut taken = member.take(21).await;

    let failed = Resp::RD_KAFKA_RESP_ERR_OFFSET_METADATA_TOO_LARGE;
    cluster.mock.request_errors(Api::OffsetCommit, &[failed]);
    taken.drain(..5).for_each(|incoming| incoming.ack.settle());
    cluster.until_committed("retried", 5).await;
    taken.drain(..5).for_each(|incoming| incoming.ack.settle());
    cluster.until_committed("retried", 10).await;

    cluster.mock.request_errors(Api::OffsetCommit, &[failed; 20]);
    taken.drain(..5).for_each(|incoming| incoming.ack.settle());
    until("the consumer to become unready", || !member.health.read().ready).await;
    assert!(member.health.read().live, "failing commits must not be fatal");
    assert!(member.health.read().reasons[0].contains("no offset could be committed"));
    cluster.mock.clear_request_errors(Api::OffsetCommit);
    cluster.until_committed("retried", 15).await;
    until("the consumer to become ready again", || member.health.read().ready).await;

    drop(taken);
    member.close().await;
    assert_eq!(cluster.committed("retried", 1).get(&0), Some(&15));
}

/// More messages are settled after the failed commit, so the next commit has a higher offset.
#[tokio::test]
async fn failed_commit_is_not_resent_after_a_later_one() {
    let cluster = Cluster::new(1);
    cluster.produce(0, 0..21);
    let mut member = cluster.start(cluster.config("later").commit_failure_timeout(Duration::from_secs(1)));
    let mut taken = member.take(21).await;
    cluster.mock.request_errors(Api::OffsetCommit, &[Resp::RD_KAFKA_RESP_ERR_OFFSET_METADATA_TOO_LARGE; 20]);
    taken.drain(..5).for_each(|incoming| incoming.ack.settle());
    until("the consumer to become unready", || !member.health.read().ready).await;
    taken.drain(..5).for_each(|incoming| incoming.ack.settle());
    cluster.mock.clear_request_errors(Api::OffsetCommit);
    until("the consumer to become ready again", || member.health.read().ready).await;
    drop(taken);
    // Closing waits for the commit thread, so any stale commit would have been sent by then.
    member.close().await;
    assert_eq!(cluster.committed("later", 1).get(&0), Some(&10), "the failed commit of offset 5 was resent");
}

#[tokio::test]
async fn settling_after_a_lost_assignment_commits_nothing() {
    let cluster = Cluster::new(1);
    cluster.produce(0, 0..21);
    let mut member = cluster.start(cluster.config("lost"));
    let mut old = member.take(21).await;
    assert!(!old[20].assignment.lost.is_cancelled());

    cluster.mock.request_errors(Api::OffsetCommit, &[Resp::RD_KAFKA_RESP_ERR_ILLEGAL_GENERATION]);
    old.remove(0).ack.settle();
    until("the assignment to be lost", || old[0].assignment.lost.is_cancelled()).await;

    // The same client has the partition again, in a new epoch. Now settle the deliveries of the old epoch.
    let new = member.take(5).await;
    assert_eq!(new.iter().map(offset).collect::<Vec<_>>(), [0, 1, 2, 3, 4]);
    old.drain(4..).for_each(|incoming| incoming.ack.settle());
    new.into_iter().for_each(|incoming| incoming.ack.settle());
    cluster.until_committed("lost", 5).await;
    drop(old);
    member.close().await;
    assert_eq!(cluster.committed("lost", 1).get(&0), Some(&5), "5 to 20 were settled in the lost epoch only");
}

/// librdkafka keeps a lost partition paused, and would never fetch from it again.
#[tokio::test]
async fn partition_lost_while_paused_resumes_when_it_is_reassigned() {
    let cluster = Cluster::new(1);
    cluster.produce(0, 0..200);
    let config = cluster.config("lost-paused").queue(10, 1 << 20).pause_after(Duration::ZERO);
    let mut member = cluster.start(config);
    let first = member.next().await;
    let lost = first.assignment.lost.clone();
    // The queue is full and nothing is taken from it, so the partition is paused during this sleep.
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.mock.request_errors(Api::OffsetCommit, &[Resp::RD_KAFKA_RESP_ERR_ILLEGAL_GENERATION]);
    first.ack.settle();
    until("the assignment to be lost", || lost.is_cancelled()).await;
    // The queued deliveries were dropped with the partition, so the next one belongs to the new assignment.
    let again = member.next().await;
    assert!(!again.assignment.lost.is_cancelled());
    assert_eq!(offset(&again), 0);
    member.close().await;
}

#[tokio::test]
async fn fatal_error_ends_the_source_and_is_returned_by_close() {
    let cluster = Cluster::new(1);
    cluster.produce(0, 0..3);
    let mut client = cluster.client();
    // Only a static member can be fenced, and librdkafka can't destroy any other client that was.
    client.set("group.id", "fatal").set("group.instance.id", "same");
    let mut member = cluster.start(KafkaConfig::builder(client).topics([TOPIC]));
    let taken = member.take(3).await;
    let lost = taken[0].assignment.lost.clone();
    // Simulate another member joining with the same `group.instance.id`.
    cluster.mock.request_errors(Api::OffsetCommit, &[Resp::RD_KAFKA_RESP_ERR_FENCED_INSTANCE_ID]);
    taken.into_iter().for_each(|incoming| incoming.ack.settle());
    let end = tokio::time::timeout(TIMEOUT, member.source.next()).await.expect("the source must end");
    assert!(end.is_none());
    assert!(lost.is_cancelled() && !member.health.read().live);
    let error = member.consumer.close().await.unwrap_err();
    assert_eq!(error.kind(), KafkaErrorKind::Fatal, "{error}");
    assert!(error.is_retryable());
}

#[tokio::test]
async fn close_without_a_broker_ends_in_time_and_does_not_block_the_runtime() {
    let cluster = Cluster::new(1);
    cluster.produce(0, 0..21);
    let mut member = cluster.start(cluster.config("outage").close(Duration::from_secs(2)));
    let mut taken = member.take(21).await;
    taken.drain(..5).for_each(|incoming| incoming.ack.settle());
    cluster.until_committed("outage", 5).await;
    // The ID -1 means all brokers.
    cluster.mock.broker_down(-1).unwrap();
    taken.drain(..5).for_each(|incoming| incoming.ack.settle());
    drop(taken);
    drop(member.source);

    // This runtime has one thread, so the interval would not tick if closing blocked it.
    let mut ticks = 0;
    let mut ticking = tokio::time::interval(Duration::from_millis(10));
    let closing = member.consumer.close();
    tokio::pin!(closing);
    let closed = loop {
        tokio::select! {
            closed = &mut closing => break closed,
            _ = ticking.tick() => ticks += 1,
        }
        assert!(ticks < 4_000, "closing hangs");
    };
    assert!(ticks > 50, "{ticks} ticks");
    // The client may have been abandoned, which is reported as `NotClosed`.
    assert!(closed.is_ok() || closed.is_err_and(|error| error.kind() == KafkaErrorKind::NotClosed));
    cluster.mock.broker_up(-1).unwrap();
    assert!(cluster.committed("outage", 1)[&0] <= 10);
}

/// Without messages or commits, only the metadata check can notice that the broker is back.
#[tokio::test]
async fn idle_member_is_ready_again_when_its_broker_is_back() {
    let cluster = Cluster::new(1);
    cluster.produce(0, 0..1);
    let mut member = cluster.start(cluster.config("idle"));
    member.take(1).await.drain(..).for_each(|incoming| incoming.ack.settle());
    cluster.until_committed("idle", 1).await;
    cluster.mock.broker_down(-1).unwrap();
    until("the consumer to become unready", || !member.health.read().ready).await;
    cluster.mock.broker_up(-1).unwrap();
    until("the consumer to become ready again", || member.health.read().ready).await;
    member.close().await;
}

#[tokio::test]
async fn final_commit_with_a_stale_member_epoch_is_retried() {
    let cluster = Cluster::new(2);
    (0..2).for_each(|partition| cluster.produce(partition, 0..1));
    let mut client = cluster.client();
    client.set("group.id", "stale").set("group.protocol", "consumer");
    let config = KafkaConfig::builder(client).topics([TOPIC]);
    let mut member = cluster.start(config.clone());
    let mut taken = member.take(2).await;
    let _second = cluster.start(config);
    let revoked = || taken.iter().position(|incoming| incoming.assignment.closing.is_cancelled());
    until("the revocation", || revoked().is_some()).await;
    let moved = taken.remove(revoked().unwrap());
    cluster.mock.request_errors(Api::OffsetCommit, &[Resp::RD_KAFKA_RESP_ERR_STALE_MEMBER_EPOCH]);
    moved.ack.settle();
    until("the final commit", || cluster.committed("stale", 2).into_values().eq([1])).await;
}
