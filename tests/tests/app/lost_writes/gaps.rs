//! A short loss that is not read again is reported, and does not stop the consumer.

use super::program::{Program, runs};
use super::site::Site;

const REPORT: &str = "issue=\"lost writes\"";

#[tokio::test(flavor = "multi_thread")]
async fn consumer_without_a_transaction_reports_its_gap_at_the_failover_and_is_not_stopped_later() {
    let Some(mut site) = Site::new(Program::WithoutTx, 1).await else { return };
    site.book(0..2);
    let standby = site.server.standby();
    let mut replica = site.spawn();
    site.pay(2..4);
    site.until_saved();

    site.fail_over(standby);
    replica.until(REPORT);
    replica.until("Nothing reads the messages of \"ledger\" again");
    let log = replica.stop();
    assert!(log.contains("[0] from offset 2 to 3") && log.contains("does not reread"));
    assert_eq!(runs(&log).len(), 2);
    let log = site.book(4..5);
    assert!(runs(&log) == ["4"] && !log.contains(REPORT));
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_consumer_names_its_last_position_before_it_is_killed() {
    let Some(mut site) = Site::new(Program::WithoutTx, 1).await else { return };
    site.book(0..2);
    let standby = site.server.standby();
    let killed = site.spawn();
    site.pay(2..4);
    site.until_saved();
    drop(killed);

    site.fail_over(standby);
    let mut replica = site.spawn();
    replica.until(REPORT);
    assert!(replica.stop().contains("[0] from offset 2 to 3"));
}

#[tokio::test(flavor = "multi_thread")]
async fn reread_begins_at_the_start_of_the_log_and_reports_only_a_certain_loss() {
    let Some(mut site) = Site::new(Program::Inbox, 1).await else { return };
    site.setup.offset_reset = "latest".to_owned();
    site.set_offset(0, 0, "");
    site.book(0..2);
    let mut replica = site.spawn();
    replica.until("partitions are assigned");
    let _blocker = site.server.block_saves().await;
    site.pay(2..6);
    site.until_committed();
    site.delete_before(4).await;
    site.server.cluster.kill().unwrap();
    site.pay(6..9);
    site.server.cluster.start(&[]).unwrap();
    site.assert_booked(0..9);
    let log = replica.stop();
    assert!(log.contains("[0] from offset 4 to 5 is read again"));
    assert!(!log.contains(REPORT) && !log.contains("were deleted"));

    let standby = site.server.standby();
    site.book(9..13);
    site.delete_before(11).await;
    site.fail_over(standby);
    let replica = site.spawn();
    site.assert_booked((0..9).chain(11..13));
    let log = replica.stop();
    assert!(
        log.contains(REPORT) && log.contains("[0] from offset 9 to 10. Those messages are not read again")
    );
}
