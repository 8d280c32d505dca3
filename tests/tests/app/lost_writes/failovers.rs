//! A running inbox rereads what a failover has lost.

use std::mem::ManuallyDrop;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use einmal_services::short_or_long;
use einmal_test_support::example::until;
use einmal_tests::kafka::Topic;
use einmal_tests::kafka_proxy::KafkaProxy;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::types::RDKafkaApiKey as Api;
use sqlx::Connection;

use super::program::{Kind, Program, Replica, runs};
use super::site::{Server, Site, TEST, event, send};

const PER_SECOND: i32 = 100;
const AUCTIONS: i32 = 6;

/// Sends payments until `is_done`, and returns their number. Every 97th fails once, and holds its key meanwhile.
fn send_load(topic: &Topic, is_done: &AtomicBool) -> i32 {
    let payment =
        |number| event(if number % 97 == 0 { Kind::Flaky } else { Kind::Booking }, number % 60, number);
    let mut sent = 0;
    while !is_done.load(SeqCst) && sent < 600 * PER_SECOND {
        send(topic, &Vec::from_iter((sent..sent + PER_SECOND / 4).map(payment)));
        sent += PER_SECOND / 4;
        std::thread::sleep(Duration::from_millis(250));
    }
    sent
}

#[tokio::test(flavor = "multi_thread")]
async fn three_replicas_survive_failovers_to_a_lagging_standby() {
    let Some(mut site) = Site::new(Program::Inbox, 6).await else { return };
    let mut replicas = [(); 3].map(|()| site.spawn());
    replicas.iter_mut().for_each(|replica| replica.until("partitions are assigned"));
    let producer = Arc::clone(&site.topic);
    let is_done = Arc::new(AtomicBool::new(false));
    let load = std::thread::spawn({
        let is_done = Arc::clone(&is_done);
        move || send_load(&producer, &is_done)
    });
    let mut lost = 0;
    for lag_seconds in [1, 5, 0, 2, 4, 0, 3, 5, 1, 2].into_iter().take(short_or_long(4, 10)) {
        let standby = site.server.standby();
        let replicated = site.server.count("ledger");
        let booked = replicated + lag_seconds * PER_SECOND;
        until("the lag", || site.server.count("ledger") >= booked);
        site.fail_over(standby);
        lost += booked - replicated;
        // Without a lag, the next failover meets the rewind of this one.
        until("a booking on the new server", || site.server.count("ledger") > replicated);
    }
    is_done.store(true, SeqCst);
    let sent = load.join().unwrap();

    site.until_committed();
    site.assert_booked(0..sent);
    let logs = replicas.map(Replica::stop).concat();
    site.assert_booked(0..sent);
    assert!(runs(&logs).len() >= usize::try_from(sent + lost).unwrap(), "the failovers have lost nothing");
    assert!(!logs.contains("seems to have been rewound"));
}

/// Fails over while the broker does not respond, after the replicas have lost their partitions.
fn fail_over_without_partitions(
    site: &mut Site,
    broker: &KafkaProxy,
    replicas: &mut [Replica],
    standby: Server,
) {
    broker.delay(&[Api::Fetch, Api::Heartbeat, Api::Metadata, Api::OffsetCommit, Api::OffsetFetch]);
    for replica in &mut *replicas {
        replica.until("lost=true");
    }
    site.fail_over(standby);
    broker.resume();
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_survives_a_failover_while_the_broker_stalls() {
    const BACKLOG: i32 = 3_000;
    let Some(mut site) = Site::new(Program::Inbox, 6).await else { return };
    let broker = site.proxy_broker().await;
    let mut replicas = [(); 3].map(|()| site.spawn());
    replicas.iter_mut().for_each(|replica| replica.until("partitions are assigned partitions=[("));
    let standby = site.server.standby();
    let payment =
        |number| event(if number % 10 == 0 { Kind::Flaky } else { Kind::Booking }, number % 997, number);
    send(&site.topic, &Vec::from_iter((0..BACKLOG).map(payment)));
    until("commits that the standby lacks", || site.topic.committed().unwrap().iter().sum::<usize>() >= 300);

    fail_over_without_partitions(&mut site, &broker, &mut replicas, standby);
    site.assert_booked(0..BACKLOG);
    for replica in replicas {
        replica.stop();
    }
    site.assert_booked(0..BACKLOG);
}

#[tokio::test(flavor = "multi_thread")]
async fn reassigned_partition_is_reread_although_the_standby_lacks_its_first_position() {
    let Some(mut site) = Site::new(Program::Inbox, 1).await else { return };
    let broker = site.proxy_broker().await;
    broker.delay(&[Api::JoinGroup]);
    let mut replicas = [site.spawn()];
    replicas[0].until("waiting for partitions");
    let standby = site.server.standby();
    let _blocker = site.server.block_saves().await;
    broker.resume();
    site.pay(0..6);
    site.until_committed();

    fail_over_without_partitions(&mut site, &broker, &mut replicas, standby);
    site.assert_booked(0..6);
}

#[tokio::test(flavor = "multi_thread")]
async fn route_without_a_transaction_does_not_prevent_the_reread() {
    let Some(mut site) = Site::new(Program::Routed, 1).await else { return };
    let mut replica = site.spawn();
    site.pay(0..2);
    site.until_committed();
    let standby = site.server.standby();
    site.pay(2..8);
    site.until_committed();

    site.fail_over(standby);
    site.assert_booked(0..8);
    replica.until("has ended, and all messages before offset 8 are committed again");
    replica.until("if they are redelivered. The Kafka inbox \"ledger\" ");
    assert!(replica.stop().contains("this consumer rereads"));
}

/// Each auction gets the bid `amount + account`.
fn bid(site: &Site, amount: i32) {
    send(
        &site.topic,
        &Vec::from_iter((0..AUCTIONS).map(|auction| event(Kind::Booking, auction, amount + auction))),
    );
}

fn close(topic: &Topic) {
    send(topic, &Vec::from_iter((0..AUCTIONS).map(|auction| event(Kind::Closing, auction, 0))));
}

#[track_caller]
fn assert_winners(site: &Site, amount: i32) {
    until("the winners", || site.server.count("winners") >= AUCTIONS);
    let expected = Vec::from_iter((0..AUCTIONS).map(|auction| vec![auction, amount + auction]));
    assert_eq!(site.server.query("SELECT * FROM winners ORDER BY account"), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn closing_never_overtakes_its_lost_bids() {
    let Some(mut site) = Site::new(Program::Inbox, 3).await else { return };
    let replica = site.spawn();
    bid(&site, 100);
    site.until_committed();
    let standby = site.server.standby();
    bid(&site, 200);
    site.until_committed();

    // The closings are the first messages that reach the new server.
    site.kill_server();
    close(&site.topic);
    standby.promote();
    site.switch_to(standby);
    assert_winners(&site, 200);
    replica.stop();
}

/// Closes the auctions on another topic, and returns a standby that has the due jobs, but not the last bids.
async fn close_with_jobs() -> Option<(Site, Topic, Replica, Server)> {
    let closings = Topic::for_test(TEST, 1, &[]).await.unwrap()?;
    let site = Site::new(Program::Auctions { closings: closings.name.clone() }, 3).await?;
    let replica = site.spawn();
    bid(&site, 100);
    site.until_committed();
    // The consumer commits the bids only after their handlers, so the jobs wait.
    let blocker = site.server.lock("ledger").await;
    bid(&site, 200);
    close(&closings);
    until("the jobs", || closings.committed().unwrap() == [AUCTIONS as usize]);
    let standby = site.server.standby();
    blocker.close().await.unwrap();
    assert_winners(&site, 200);
    Some((site, closings, replica, standby))
}

#[tokio::test(flavor = "multi_thread")]
async fn following_job_never_overtakes_the_lost_bids_of_another_topic() {
    let Some((mut site, _closings, replica, standby)) = close_with_jobs().await else { return };
    site.fail_over(standby);
    assert_winners(&site, 200);
    replica.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn following_job_waits_for_the_check_of_a_consumer_that_starts_after_the_loss() {
    let Some((mut site, _closings, replica, standby)) = close_with_jobs().await else { return };
    replica.stop();
    site.fail_over(standby);
    // A member that never rejoins keeps the group's next rebalance, and so the check, waiting.
    let absent: BaseConsumer = site
        .topic
        .member()
        .set("max.poll.interval.ms", "6000")
        .set("session.timeout.ms", "6000")
        .set("enable.auto.commit", "false")
        .create()
        .unwrap();
    // Dropping a client whose poll interval has expired can wait forever for the revocation.
    let absent = ManuallyDrop::new(absent);
    absent.subscribe(&[&site.topic.name]).unwrap();
    until("the other member", || {
        absent.poll(Duration::ZERO).is_none() && absent.assignment().unwrap().count() > 0
    });
    let replica = site.spawn();
    assert_winners(&site, 200);
    replica.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_retry_never_overtakes_a_lost_message_of_its_key() {
    let Some(mut site) = Site::new(Program::Inbox, 1).await else { return };
    let replica = site.spawn();
    site.pay(0..1);
    site.until_committed();
    let standby = site.server.standby();
    site.pay(6..7);
    site.until_committed();

    let _blocker = site.server.lock("ledger").await;
    send(&site.topic, &[event(Kind::FailsOnce, 0, 12), event(Kind::Booking, 0, 18)]);
    site.until_committed();
    until("the retry", || site.server.count("pg_locks WHERE NOT granted") == 1);
    site.fail_over(standby);
    site.assert_booked([0, 6, 12, 18]);
    replica.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn position_of_the_old_server_is_not_saved_on_the_new_one() {
    let Some(mut site) = Site::new(Program::Inbox, 1).await else { return };
    site.book(0..3);
    let standby = site.server.standby();
    standby.promote();
    let mut replica = site.spawn();
    replica.until("partitions are assigned");
    let _blocker = site.server.block_saves().await;
    site.pay(3..6);
    site.until_committed();

    // The replica is shutting down, so it does not rewind, and it tries to save its position.
    site.address.set_upstream(format!("127.0.0.1:{}", standby.cluster.port()));
    replica.terminate();
    replica.until("shutting down");
    site.address.cut();
    replica.until_shut_down();
    site.switch_to(standby);
    let replica = site.spawn();
    site.assert_booked(0..6);
    replica.stop();
}
