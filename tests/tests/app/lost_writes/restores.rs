//! A store that is far behind its group's commits stops the consumer.

use std::io::Write;
use std::process::Stdio;

use einmal::store::embedded::Incomplete;
use einmal::{SledConfig, SledStore};
use einmal_services::server_folder;

use super::program::{Program, Replica, Setup, runs};
use super::site::Site;

/// The third partition is still empty at the backup.
const PARTITIONS: usize = 3;

/// Starts the service twice, as a crash loop would, and returns its last log.
fn until_stopped(site: &Site) -> String {
    let [_, log] = [(); 2].map(|()| {
        let log = site.spawn().until_stopped();
        assert_eq!(runs(&log), [""; 0]);
        log
    });
    log
}

/// Does what the command in `log` does.
fn run_printed_command(site: &Site, log: &str) {
    let Setup { brokers, group, .. } = &site.setup;
    let (before, _) = log.split_once(&format!(
        " > offsets.csv && kafka-consumer-groups.sh --bootstrap-server {brokers} --group {group} --reset-offsets \
         --from-file offsets.csv --execute`"
    )).unwrap();
    let lines = Vec::from_iter(before.rsplit_once("' ").unwrap().1.split(' '));
    assert_eq!(lines.len(), PARTITIONS);
    for line in lines {
        let (partition, offset) =
            line.strip_prefix(&format!("{},", site.topic.name)).unwrap().split_once(',').unwrap();
        site.set_offset(partition.parse().unwrap(), offset.parse().unwrap(), "");
    }
}

/// Books two payments, calls `back_up`, books ten more, and calls `restore` more than twenty minutes later.
fn lose_payments<Backup>(
    site: &mut Site,
    back_up: impl FnOnce(&Site) -> Backup,
    restore: impl FnOnce(&mut Site, Backup),
) {
    site.book(0..2);
    let backup = back_up(site);
    site.book(2..12);
    // Any loss stops a consumer on an embedded store.
    if !matches!(site.setup.program, Program::Sled { .. }) {
        site.let_time_pass();
    }
    restore(site, backup);
}

fn assert_stops_and_is_repaired(site: &Site) {
    site.pay(12..15);
    let log = until_stopped(site);
    assert!(log.contains("repeat their calls to other systems"));
    run_printed_command(site, &log);
    let log = site.book(15..16);
    let mut ran = Vec::from_iter(runs(&log).iter().map(|id| id.parse::<i32>().unwrap()));
    ran.sort_unstable();
    assert_eq!(ran, Vec::from_iter(2..16));
}

fn dump(site: &Site) -> Vec<u8> {
    site.server.cluster.client("pg_dump").output().unwrap().stdout
}

/// Replaces the tables in one transaction, without a restart of the server.
fn restore_in_place(site: &Site, dump: &[u8]) {
    let mut psql = site.server.cluster.client("psql");
    psql.args(["--set=ON_ERROR_STOP=1", "--single-transaction", "--file=-"]);
    let mut psql = psql.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    let remove = einmal_services::postgres::drop_schema_sql("einmal") + "; DROP TABLE ledger, winners;\n";
    psql.stdin.take().unwrap().write_all(&[remove.as_bytes(), dump].concat()).unwrap();
    assert!(psql.wait().unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn running_inbox_rereads_after_a_restore_into_the_same_database() {
    let Some(site) = Site::new(Program::Inbox, 1).await else { return };
    site.book(0..2);
    let backup = dump(&site);
    let replica = site.spawn();
    site.pay(2..5);
    site.until_saved();

    restore_in_place(&site, &backup);
    site.pay(5..6);
    site.assert_booked(0..6);
    replica.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_stops_the_consumer_and_the_printed_command_repairs_it() {
    let Some(mut site) = Site::new(Program::Inbox, PARTITIONS).await else { return };
    lose_payments(&mut site, dump, |site, dump| restore_in_place(site, &dump));
    assert_stops_and_is_repaired(&site);
    site.assert_booked(0..16);
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_snapshot_stops_the_consumer() {
    let Some(mut site) = Site::new(Program::Inbox, PARTITIONS).await else { return };
    lose_payments(
        &mut site,
        |site| site.server.standby(),
        |site, snapshot| {
            site.kill_server();
            // Without a promotion, the timeline stays the same.
            snapshot.start_as_copy();
            site.switch_to(snapshot);
        },
    );
    assert_stops_and_is_repaired(&site);
    site.assert_booked(0..16);
}

#[tokio::test(flavor = "multi_thread")]
async fn imported_export_of_sled_stops_the_consumer() {
    let folder = server_folder().unwrap();
    let [live, restored] = ["live", "restored"].map(|name| folder.path().join(name).display().to_string());
    let Some(mut site) = Site::new(Program::Sled { path: live.clone() }, PARTITIONS).await else { return };
    let export = |_: &Site| {
        let mut export = Vec::new();
        SledStore::export(&SledConfig::new(&live).unwrap(), &mut export).unwrap();
        export
    };
    lose_payments(&mut site, export, |site, export| {
        SledStore::import(&SledConfig::new(&restored).unwrap(), &export[..], Incomplete::Refuse).unwrap();
        site.setup.program = Program::Sled { path: restored };
    });
    assert_stops_and_is_repaired(&site);
}

#[tokio::test(flavor = "multi_thread")]
async fn confirmation_skips_the_gap_and_stores_the_position() {
    let Some(mut site) = Site::new(Program::Inbox, PARTITIONS).await else { return };
    lose_payments(&mut site, |site| site.server.standby(), Site::fail_over);
    let log = site.spawn().until_stopped();
    let accept = log.split_once("EINMAL_ACCEPT=").unwrap().1.split_once(',').unwrap().0.to_owned();
    let mut confirmed = Replica::spawn(&Setup { accept, ..site.setup.clone() });
    confirmed.until("this change is confirmed");
    confirmed.stop();

    site.book(12..15);
    site.assert_booked([0, 1, 12, 13, 14]);
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_stops_a_consumer_without_a_transaction_on_a_broker_without_topic_ids() {
    let Some(mut site) = Site::new(Program::WithoutTx, 1).await else { return };
    let broker = site.proxy_broker().await;
    broker.hide_topic_ids();
    lose_payments(&mut site, |site| site.server.standby(), Site::fail_over);
    assert!(site.spawn().until_stopped().contains(&format!("{},0,2 ", site.topic.name)));
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_under_a_running_inbox_stops_it() {
    let Some(mut site) = Site::new(Program::Inbox, 1).await else { return };
    site.book(0..3);
    let backup = site.server.standby();
    site.book(3..6);
    site.let_time_pass();
    let replica = site.spawn();
    site.pay(6..7);
    site.until_committed();

    site.fail_over(backup);
    site.pay(7..8);
    let log = replica.until_stopped();
    assert!(log.contains(&format!("{},0,3 ", site.topic.name)));
    site.assert_booked(0..3);
}
