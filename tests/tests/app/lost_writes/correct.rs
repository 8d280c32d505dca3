//! What loses nothing neither stops a consumer, nor runs a message twice.

use std::sync::Arc;

use einmal_services::server_folder;
use einmal_test_support::example::until;
use einmal_test_support::service::TIMEOUT;
use einmal_tests::kafka::options;
use rdkafka::admin::NewPartitions;
use rdkafka::consumer::{BaseConsumer, Consumer};
use sqlx::Connection;

use super::program::{Event, Kind, Program, runs};
use super::site::{Site, event, send};

const CHECKS: &str = "the store has restarted or failed over";

#[tokio::test(flavor = "multi_thread")]
async fn restart_and_switchover_reread_only_duplicates() {
    let Some(mut site) = Site::new(Program::Inbox, 2).await else { return };
    let mut replica = site.spawn();
    send(&site.topic, &[event(Kind::Ignored, 0, 1000)]);
    site.pay(0..30);
    site.until_committed();
    site.restart_server();
    replica.until_count(CHECKS, 2);
    site.pay(30..60);
    site.until_saved();

    let standby = site.server.standby();
    site.fail_over(standby);
    replica.until_count(CHECKS, 4);
    replica.until("another timeline");
    site.pay(60..90);
    site.until_committed();
    let log = replica.stop();
    site.assert_booked(0..90);
    assert_eq!(runs(&log).len(), 90 + 1);
    for alarm in
        ["has lost", "another timeline", "rewound", "went backwards", "dropped unsettled", "are cancelled"]
    {
        assert!(!log.lines().any(|line| line.contains(alarm) && !line.contains(" INFO ")), "{alarm}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_does_not_reread_a_conflict_from_before_the_last_save() {
    let Some(site) = Site::new(Program::Inbox, 1).await else { return };
    let replica = site.spawn();
    site.pay(0..1);
    send(&site.topic, &[Event { amount: 7, ..event(Kind::Booking, 1, 0) }]);
    site.until_saved();
    let dead_letters = "einmal.queue_dead WHERE queue = 'consumer:ledger'";
    assert_eq!(site.server.count(dead_letters), 1);

    site.restart_server();
    site.pay(2..3);
    site.until_committed();
    let log = replica.stop();
    assert!(log.contains("the consumer drains") && !log.contains("is read again"));
    assert_eq!(site.server.count(dead_letters), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn handler_that_runs_during_a_switchover_is_not_cancelled() {
    let Some(site) = Site::new(Program::Inbox, 2).await else { return };
    let replica = site.spawn();
    site.pay(0..2);
    site.until_committed();
    let standby = site.server.standby();
    standby.promote();
    let blocker = site.server.lock("ledger").await;
    site.pay(2..3);
    until("the handler's statement", || site.server.count("pg_locks WHERE NOT granted") == 1);

    // Only the handler's connection stays open. Any other, even one that is busy or still opening, could keep the store
    // on the old server, which still works.
    site.address.set_upstream(format!("127.0.0.1:{}", standby.cluster.port()));
    until("the drain", || {
        site.server.query(
            "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
            WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()
                AND pid NOT IN (SELECT pid FROM pg_locks WHERE relation = 'ledger'::regclass)",
        );
        replica.has_logged("the consumer drains")
    });
    blocker.close().await.unwrap();
    site.assert_booked(0..3);
    until("the reread payment", || standby.count("ledger") == 3);
    assert!(!replica.stop().contains("are cancelled"));
}

#[tokio::test(flavor = "multi_thread")]
async fn handler_without_a_transaction_is_not_run_again() {
    let Some(mut site) = Site::new(Program::WithoutTx, 1).await else { return };
    let replica = site.spawn();
    site.pay(0..2);
    site.until_committed();
    let standby = site.server.standby();
    site.pay(2..4);
    site.until_committed();
    site.fail_over(standby);
    site.pay(4..5);
    site.until_committed();
    assert_eq!(runs(&replica.stop()).len(), 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn rebalance_during_a_store_outage_waits_for_the_store() {
    let Some(site) = Site::new(Program::Inbox, 2).await else { return };
    let [mut staying, mut leaving] = [(); 2].map(|()| site.spawn());
    staying.until("partitions are assigned partitions=[(");
    leaving.until("partitions are assigned partitions=[(");
    site.pay(0..12);
    site.until_saved();

    site.address.down();
    let left = leaving.stop();
    site.pay(12..24);
    staying.until("while the store is unavailable");
    site.address.resume();
    site.assert_booked(0..24);
    assert_eq!(runs(&(left + &staying.stop())).len(), 24);
}

#[tokio::test(flavor = "multi_thread")]
async fn resets_in_both_directions_and_a_mirror_pass() {
    let Some(mut site) = Site::new(Program::Inbox, 1).await else { return };
    site.book(0..6);
    site.set_offset(0, 2, "");
    assert_eq!(runs(&site.book(6..7)), ["6"]);
    site.set_offset(0, 7, "einmal:0.900@1f:another-cluster:another-topic");
    assert_eq!(runs(&site.book(7..8)), ["7"]);

    // Even a failover does not bring back the messages that an operator has skipped.
    let standby = site.server.standby();
    site.pay(8..11);
    site.set_offset(0, 11, "");
    let replica = site.spawn();
    site.pay(11..12);
    site.until_saved();
    site.fail_over(standby);
    site.pay(12..13);
    site.assert_booked((0..8).chain(11..13));
    replica.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn added_partitions_and_a_recreated_topic_pass() {
    let Some(mut site) = Site::new(Program::Inbox, 1).await else { return };
    site.book(0..6);
    let more = NewPartitions::new(&site.topic.name, 2);
    site.topic.admin().unwrap().create_partitions([&more], &options()).await.unwrap();
    Arc::get_mut(&mut site.topic).unwrap().partitions = 2;
    let client: BaseConsumer = site.topic.client().create().unwrap();
    let metadata = || client.fetch_metadata(Some(&site.topic.name), TIMEOUT).unwrap();
    until("the new partition", || metadata().topics()[0].partitions().len() == 2);
    site.book(6..12);

    site.topic.recreate().await.unwrap();
    site.book(12..14);
    site.book(14..16);
    site.assert_booked(0..16);
}

#[tokio::test(flavor = "multi_thread")]
async fn staging_copy_with_another_group_passes() {
    let Some(mut site) = Site::new(Program::Inbox, 1).await else { return };
    site.book(0..3);
    let copy = site.server.standby();
    site.book(3..6);

    site.fail_over(copy);
    site.setup.group.push_str("-staging");
    for end in [7, 8] {
        let replica = site.spawn();
        site.pay(end - 1..end);
        site.assert_booked(0..end);
        replica.stop();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_that_take_turns_on_their_own_embedded_stores_pass() {
    let folder = server_folder().unwrap();
    let Some(mut site) = Site::new(Program::Inbox, 1).await else { return };
    site.setup.accept = "new-store".to_owned();
    for (number, store) in (0..).zip(["one", "other", "one"]) {
        site.setup.program = Program::Sled { path: folder.path().join(store).display().to_string() };
        assert_eq!(runs(&site.book(number..number + 1)), [number.to_string()]);
    }
}
