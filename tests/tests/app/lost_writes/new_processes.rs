//! A replica that starts after a failover rereads as one does that has survived it.

use super::program::{Program, runs};
use super::site::Site;

#[tokio::test(flavor = "multi_thread")]
async fn replica_that_starts_after_a_failover_rereads_what_no_commit_has_named() {
    let Some(mut site) = Site::new(Program::Inbox, 1).await else { return };
    site.book(0..3);
    let standby = site.server.standby();
    let mut killed = site.spawn();
    killed.until("partitions are assigned");
    let _blocker = site.server.block_saves().await;
    site.pay(3..6);
    site.until_committed();
    drop(killed);

    site.fail_over(standby);
    let replica = site.spawn();
    site.assert_booked(0..6);
    assert_eq!(runs(&replica.stop()).len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_that_was_stopped_or_killed_with_the_primary_rereads_a_lost_save() {
    let Some(mut site) = Site::new(Program::Inbox, 1).await else { return };
    site.book(0..3);
    let standby = site.server.standby();
    site.book(3..6);
    site.fail_over(standby);

    let mut killed = site.spawn();
    killed.until("the store has lost writes");
    site.assert_booked(0..6);
    let standby = site.server.standby();
    site.pay(6..9);
    site.until_saved();
    drop(killed);
    site.fail_over(standby);

    let mut replica = site.spawn();
    replica.until("the store has lost writes");
    site.assert_booked(0..9);
    assert_eq!(runs(&replica.stop()).len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn quiet_partition_is_reread_down_to_the_offset_that_a_tool_has_set() {
    let Some(mut site) = Site::new(Program::Inbox, 1).await else { return };
    site.pay(0..2);
    site.set_offset(0, 2, "");
    let mut killed = site.spawn();
    killed.until("partitions are assigned");
    let standby = site.server.standby();
    site.pay(2..8);
    site.until_committed();
    drop(killed);

    site.fail_over(standby);
    let replica = site.spawn();
    site.assert_booked(2..8);
    assert!(!replica.stop().contains("ERROR"));
}

#[tokio::test(flavor = "multi_thread")]
async fn broker_without_topic_ids_is_reread_and_may_gain_them() {
    let Some(mut site) = Site::new(Program::Inbox, 1).await else { return };
    let broker = site.proxy_broker().await;
    broker.hide_topic_ids();
    site.book(0..3);
    let standby = site.server.standby();
    site.book(3..6);
    site.fail_over(standby);
    let replica = site.spawn();
    site.assert_booked(0..6);
    replica.stop();
    let positions = "einmal.queue_dead WHERE queue = 'einmal:positions'";
    let by_name = format!("{positions} AND position('/{}' IN encode(body, 'escape')) > 0", site.topic.name);
    assert_eq!([positions, &by_name].map(|rows| site.server.count(rows)), [1, 1]);

    broker.resume();
    let log = site.book(6..7);
    assert!(runs(&log) == ["6"] && !log.contains("is read") && !log.contains("WARN"));
    let standby = site.server.standby();
    site.book(7..9);
    site.fail_over(standby);
    let replica = site.spawn();
    site.assert_booked(0..9);
    replica.stop();
}
