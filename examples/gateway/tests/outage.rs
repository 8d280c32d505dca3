//! Runs the edge guide's program on a 64 MiB disk through an outage that fills it, with kills and a wrong clock.
//!
//! `READING_BYTES` sets the size of a reading, and `SHOW_LOGS` prints the logs of a successful run.

#![allow(clippy::unwrap_used, reason = "tests report failures by panicking")]

mod aarch64;
mod rig;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use einmal_app::operator::{Filter, Operator};
use einmal_app::{SledStore, store};
use einmal_services::proxy::Proxy;
use einmal_services::{faketime, mosquitto, skip};
use rig::{Gateway, Receiver, SENSORS, broker, publish, reading_bytes};

// The store disbelieves any date before its build, so "today" is in the future.
const MONTH_AGO: &str = "+10d";
const TODAY: &str = "+40d";
const IN_TWO_WEEKS: &str = "+54d";
const EPOCH: &str = "@1970-01-02 00:00:00";

const FULL: &str = "the disk is almost full";
const INVALID: [&str; 4] =
    [" ", "not JSON", r#"{"id":"text","value":"hot"}"#, r#"{"id":"huge","sensor":"0","value":1.7e308}"#];

#[test]
fn equal_readings_without_an_id_are_all_forwarded_in_order() {
    let Some(program) = mosquitto::program_or_skip() else { return };
    let (broker, directory) = (broker(&program), tempfile::tempdir().unwrap());
    let uplink = broker.subscribe("readings", "%p").unwrap();
    let mut gateway = Gateway::start(directory.path(), &broker, &broker.address(), None);
    gateway.until("the subscription", |_| broker.log().contains("sensors/#"));
    let sent = [r#"{"contact":true,"linkquality":87}"#, r#"{"contact":false,"linkquality":87}"#].repeat(40);
    broker.publish("sensors/door", &sent, &[]).unwrap();
    gateway.until("the readings", |_| uplink.lines().len() >= sent.len());
    assert_eq!(uplink.lines(), sent);
}

fn start_named(directory: &Path, broker: &mosquitto::Server, name: &str) -> Gateway {
    Gateway::start_with(directory, broker, &broker.address(), |command| {
        command.env("DEVICE_NAME", name);
    })
}

#[test]
fn gateways_forward_equal_readings_under_different_ids_whatever_their_names() {
    let Some(program) = mosquitto::program_or_skip() else { return };
    let ids = ["north", "south", "north"].map(|name| {
        let (broker, directory) = (broker(&program), tempfile::tempdir().unwrap());
        let uplink = broker.subscribe("readings", "%P").unwrap();
        let mut gateway = start_named(directory.path(), &broker, name);
        gateway.until("the subscription", |_| broker.log().contains("sensors/#"));
        broker.publish("sensors/boiler", [r#"{"id":"1"}"#], &[]).unwrap();
        gateway.until("the reading", |_| !uplink.lines().is_empty());
        uplink.lines()[0].split(' ').find(|property| property.starts_with("message-id:")).unwrap().to_owned()
    });
    assert_eq!(std::collections::BTreeSet::from(ids).len(), 3);
}

#[test]
fn existing_store_keeps_its_scope() {
    let Some(program) = mosquitto::program_or_skip() else { return };
    // An empty name counts as none, which creates the same store as earlier versions did.
    for (names, scope) in [(["", "", "north"], "gateway"), (["north", "north", ""], "north")] {
        let (broker, directory) = (broker(&program), tempfile::tempdir().unwrap());
        let uplink = broker.subscribe("readings", "%p").unwrap();
        for (start, name) in names.into_iter().enumerate() {
            let mut gateway = start_named(directory.path(), &broker, name);
            gateway.until("the subscription", |_| broker.log().contains("sensors/#"));
            let readings = ["duplicate".into(), start.to_string()].map(|id| format!(r#"{{"id":"{id}"}}"#));
            broker.publish("sensors/boiler", &readings, &[]).unwrap();
            gateway.until("the new reading", |_| uplink.lines().contains(&readings[1]));
            gateway.until("the log", |log| {
                assert_eq!(log.contains("DEVICE_NAME"), !name.is_empty() && name != scope, "{log}");
                true
            });
            gateway.stop();
        }
        assert_eq!(uplink.lines().len(), 4, "{names:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn every_reading_arrives_and_counts_once() {
    const TEST: &str = "every_reading_arrives_and_counts_once";
    let Some(program) = mosquitto::program_or_skip() else { return };
    if faketime::library().is_none() {
        return skip(TEST, "faketime", ": install it");
    }
    let Some(disk) = small_disk(TEST) else { return };
    let (sensors, cloud) = (broker(&program), broker(&program));
    let receiver = Receiver::start(&cloud).await;
    let uplink = Proxy::start(format!("127.0.0.1:{}", cloud.port)).await.unwrap();
    let boot = |clock| Gateway::start(&disk, &sensors, &format!("mqtt://{}", uplink.address()), Some(clock));
    let bytes = reading_bytes(2000);
    let backlog = (40 << 20) / (bytes + 500);

    let mut gateway = boot(MONTH_AGO);
    gateway.until("the subscription", |_| sensors.log().contains("sensors/#"));
    sensors.publish("sensors/0", INVALID, &[]).unwrap();
    publish(&sensors, 0..SENSORS, bytes);
    gateway.until("the first readings", |_| receiver.numbers().len() >= SENSORS);
    uplink.down();
    drop(gateway);

    // The backlog starts with duplicates, which arrive after the clock has been corrected.
    publish(&sensors, 0..backlog, bytes);
    for (clock, mebibytes) in [(TODAY, 12), (EPOCH, 24)] {
        let size = || disk.join("edge-store/db").metadata().unwrap().len();
        boot(clock).until("the store to grow", |_| size() >= mebibytes << 20);
    }
    boot(TODAY).until("a full store", |log| log.contains(FULL));

    let refused = uplink.refused();
    let mut gateway = boot(IN_TWO_WEEKS);
    gateway.until("an offline boot on a full disk", |log| log.contains(FULL) && uplink.refused() > refused);
    uplink.resume();
    gateway.until("forwarding to resume", |_| receiver.numbers().len() >= backlog / 10);
    drop(gateway);

    let (mut gateway, count) = (boot(IN_TWO_WEEKS), backlog + SENSORS);
    gateway.until("the backlog", |_| receiver.numbers().len() >= backlog);
    publish(&sensors, backlog..count, bytes);
    gateway.until("new readings", |_| receiver.numbers().len() >= count);
    gateway.stop();
    check(&disk, &receiver.numbers(), count).await;
}

async fn check(disk: &Path, received: &[usize], count: usize) {
    let store = store::sled(disk.join("edge-store")).await.unwrap();
    for sensor in 0..SENSORS {
        let sent: Vec<_> = (sensor..count).step_by(SENSORS).collect();
        let arrived: Vec<_> = received.iter().copied().filter(|number| number % SENSORS == sensor).collect();
        assert_eq!(arrived, sent, "the readings of sensor {sensor}");
        let totals = store.view("totals").unwrap().get(sensor.to_string().as_bytes()).unwrap().unwrap();
        let totals: (usize, f64) = serde_json::from_slice(&totals).unwrap();
        assert_eq!(totals, (sent.len(), sent.iter().sum::<usize>() as f64), "the totals of sensor {sensor}");
    }
    check_dead_letters(&store).await;
    store.close().await.unwrap();
}

/// A kill can store a dead letter twice. The operator lists it once if its message has an ID. Without an ID, the
/// redelivery counts as a new message.
async fn check_dead_letters(store: &SledStore) {
    let dead_letters = Operator::new(store.clone()).dead_letters(&Filter::default(), 100).await.unwrap();
    let mut copies = BTreeMap::<&str, usize>::new();
    for dead_letter in &dead_letters {
        let payload = dead_letter.delivery.as_ref().unwrap().payload().unwrap();
        *copies.entry(str::from_utf8(payload).unwrap()).or_default() += 1;
    }
    assert!(copies.keys().eq(&BTreeSet::from(INVALID)), "{copies:?}");
    for payload in INVALID.into_iter().filter(|payload| payload.contains(r#""id""#)) {
        assert_eq!(copies.get(payload), Some(&1), "the dead letters of {payload}");
    }
}

/// Runs `test` again in a private mount namespace. Returns an empty disk there, and `None` here.
fn small_disk(test: &str) -> Option<PathBuf> {
    const DISK: &str = "EINMAL_TEST_DISK";
    if let Some(disk) = std::env::var_os(DISK) {
        return Some(disk.into());
    }
    if !Command::new("unshare").args(["--mount", "true"]).output().is_ok_and(|output| output.status.success())
    {
        skip(test, "loop-devices", ": it needs root, util-linux and mount");
        return None;
    }
    let (directory, mut child) = (tempfile::tempdir().unwrap(), Command::new("unshare"));
    let script =
        format!(r#"mount -t tmpfs -o size=64m einmal "${DISK}" && exec "$0" --exact {test} --nocapture"#);
    child
        .args(["--mount", "--propagation", "private", "sh", "-c", &script])
        .arg(std::env::current_exe().unwrap());
    let output = child.env(DISK, directory.path()).output().unwrap();
    let output = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    println!("{output}");
    assert!(output.contains("1 passed"), "the test failed on its disk");
    None
}
