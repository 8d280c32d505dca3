//! End-to-end tests of the gateway, with kills, a device that disconnects and resends, and invalid input.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

mod sim;

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::process::{Command, Stdio};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use sim::{Device, Downstream, Gateway, until};

const PROGRAM: &str = env!("CARGO_BIN_EXE_einmal-edge");
const SENSORS: usize = 20;
const MAX_SENSORS: usize = 30;

/// Returns a multiple of 0.25, so that floating-point sums are exact.
fn value_of(number: usize) -> f64 {
    f64::from(u32::try_from(number * 7919 % 4001).unwrap()) / 4.0 - 500.0
}

fn event(number: usize) -> String {
    let sensor = format!("s{}", number % SENSORS);
    json!({"id": format!("e{number}"), "sensor": sensor, "at": number, "value": value_of(number)}).to_string()
}

/// Returns the expected totals of the first `events` events, keyed by sensor.
fn expected_totals(events: usize) -> BTreeMap<String, Value> {
    let mut totals = BTreeMap::new();
    for sensor in 0..SENSORS.min(events) {
        let values: Vec<f64> =
            (0..events).filter(|number| number % SENSORS == sensor).map(value_of).collect();
        let (min, max) = (values.iter().copied().reduce(f64::min), values.iter().copied().reduce(f64::max));
        let total = json!({"count": values.len(), "sum": values.iter().sum::<f64>(), "min": min, "max": max});
        totals.insert(format!("s{sensor}"), total);
    }
    totals
}

fn gateway(data: &Path, from: &str, to: &str) -> Gateway {
    let mut command = Command::new(PROGRAM);
    command.args(["run", "--from", from, "--to", to, "--max-letters", "1", "--max-file", "1"]);
    command.args(["--max-sensors", &MAX_SENSORS.to_string(), "--data"]);
    Gateway::start(
        command
            .arg(data)
            .env("RUST_LOG", std::env::var("RUST_LOG").unwrap_or_else(|_| "error".into()))
            .stdin(Stdio::null()),
    )
}

fn totals(data: &Path) -> BTreeMap<String, Value> {
    let output = Command::new(PROGRAM).args(["totals", "--data"]).arg(data).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let line = |line: &str| {
        let mut line: Value = serde_json::from_str(line).unwrap();
        (line["sensor"].as_str().unwrap().to_owned(), line["totals"].take())
    };
    String::from_utf8(output.stdout).unwrap().lines().map(line).collect()
}

fn dead_letters(data: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(data.join("dead-letters.jsonl")).unwrap();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns a process's peak resident memory in KiB.
#[cfg(target_os = "linux")]
fn peak_memory(child: &Gateway) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmHWM:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

fn directory_size(path: &Path) -> u64 {
    let entry = |entry: std::io::Result<std::fs::DirEntry>| {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_dir() {
            directory_size(&entry.path())
        } else {
            entry.metadata().unwrap().len()
        }
    };
    std::fs::read_dir(path).unwrap().map(entry).sum()
}

/// The gateway is killed with events in flight, and the device resends events after every reconnect.
#[test]
fn repeatedly_killed_gateway_counts_each_event_once_and_forwards_it_under_one_key() {
    const EVENTS: usize = 6_000;
    const KILLS: usize = 25;
    let dir = tempfile::tempdir().unwrap();
    let (device, downstream) = (Device::start((0..EVENTS).map(event).collect()), Downstream::start());
    let (from, to) = (format!("tcp:{}", device.address()), format!("tcp:{}", downstream.address()));
    let mut random = StdRng::seed_from_u64(4);
    let mut in_flight = 0;
    for kill in 0..KILLS {
        let before = downstream.count();
        let mut child = gateway(dir.path(), &from, &to);
        let more = random.random_range(1..120);
        downstream.wait_for_count(before + more);
        child.kill();
        let (seen, settled) = (downstream.count(), device.settled());
        assert!(settled <= seen, "an event was settled before it was forwarded");
        assert!(settled < EVENTS, "all events were settled before kill {kill}");
        in_flight += usize::from(settled < seen);
    }
    assert!(in_flight > KILLS / 2, "work was in flight at {in_flight} kills only");
    let mut child = gateway(dir.path(), &from, &to);
    until("all events to be settled", || device.settled() == EVENTS);
    #[cfg(target_os = "linux")]
    {
        let peak_memory = peak_memory(&child);
        println!("{peak_memory} KiB at the peak");
        assert!(peak_memory <= 64 << 10, "{peak_memory} KiB");
    }
    child.terminate();

    assert_eq!(totals(dir.path()), expected_totals(EVENTS));
    let mut keys: HashMap<usize, Vec<String>> = HashMap::new();
    for (key, event) in downstream.seen() {
        let number = usize::try_from(event["at"].as_u64().unwrap()).unwrap();
        assert_eq!(event["value"].as_f64(), Some(value_of(number)));
        keys.entry(number).or_default().push(key);
    }
    assert!(
        (0..EVENTS).all(|number| keys.get(&number).is_some_and(|keys| keys.len() == 1)),
        "every event must have exactly one key"
    );
    let on_disk = directory_size(dir.path());
    assert!(on_disk <= 32 << 20, "{on_disk} bytes");
    assert!(dead_letters(dir.path()).is_empty(), "a kill must not dead-letter an event");
    assert!(device.repeated() > 0);
    println!("{} lines were repeated, {} forwarded twice", device.repeated(), downstream.repeated());
}

/// An invalid line is dead-lettered unchanged, and does not block later lines.
#[test]
fn invalid_lines_are_dead_lettered_with_their_bytes_within_the_size_limit() {
    let dir = tempfile::tempdir().unwrap();
    let mut lines: Vec<Vec<u8>> = vec![
        b"no json".to_vec(),
        vec![0xff, 0, 0xfe],
        br#"{"sensor":"s0","at":1,"value":1}"#.to_vec(),
        br#"{"id":"no value","sensor":"s0","at":1}"#.to_vec(),
        br#"{"id":"no name","sensor":"","at":1,"value":1}"#.to_vec(),
        vec![b'x'; 100_000],
    ];
    let invalid_lines = lines.len();
    lines.push(Vec::new());
    lines.extend((0..10).map(|number| event(number).into_bytes()));
    let input = dir.path().join("input");
    std::fs::write(&input, lines.join(&b'\n')).unwrap();
    let (data, out) = (dir.path().join("data"), dir.path().join("out"));
    let (from, to) = (format!("file:{}", input.display()), format!("file:{}", out.display()));
    for run in 1..=2 {
        gateway(&data, &from, &to).wait_for_success();
        assert_eq!(totals(&data), expected_totals(10), "run {run}");
        assert_eq!(std::fs::read_to_string(&out).unwrap().lines().count(), 10);
    }
    let dead_letters = dead_letters(&data);
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let with_payload = |bytes: &[u8]| {
        dead_letters.iter().filter(|dead_letter| dead_letter["hex"] == hex(bytes)).collect::<Vec<_>>()
    };
    for line in &lines[..invalid_lines - 1] {
        assert!(!with_payload(line).is_empty(), "{line:?}");
    }
    // A rejected event has an ID, so its second delivery is a duplicate. A line without an ID is dead-lettered again.
    assert_eq!(with_payload(&lines[3]).len(), 1);
    assert_eq!(with_payload(&lines[3])[0]["reason"], "rejected");
    assert_eq!(with_payload(&lines[0])[0]["reason"], "bad_id");
    let cut = with_payload(&[b'x'; 16 * 1024]);
    assert_eq!(cut[0]["cut_from"], "100000");

    // The number of sensors is limited too.
    let names: String = (0..50)
        .map(|number| format!("{{\"id\":\"n{number}\",\"sensor\":\"new{number}\",\"at\":0,\"value\":1}}\n"))
        .collect();
    std::fs::write(&input, names).unwrap();
    gateway(&data, &from, &to).wait_for_success();
    assert_eq!(totals(&data).len(), MAX_SENSORS);

    // A faulty device sends megabytes of invalid lines.
    let nonsense: String = (0..3_000).map(|line| format!("{line}{}\n", "?".repeat(1_000))).collect();
    std::fs::write(&input, nonsense).unwrap();
    assert_eq!(gateway(&data, &from, &to).exit_code(), Some(1), "input without a usable event must fail");
    let on_disk: u64 = ["dead-letters.jsonl", "dead-letters.jsonl.1"]
        .map(|name| std::fs::metadata(data.join(name)).unwrap().len())
        .iter()
        .sum();
    assert!(on_disk <= 1 << 20, "{on_disk} bytes of dead letters");
}

/// A full output file blocks the device. After the file is moved away, forwarding resumes without losses or
/// duplicates.
#[test]
fn full_output_file_applies_backpressure_and_loses_nothing() {
    const EVENTS: usize = 2_000;
    let dir = tempfile::tempdir().unwrap();
    let long_event =
        |number: usize| event(number).replace("\"at\":", &format!("\"at\":\"{}\",\"nr\":", "x".repeat(900)));
    let device = Device::start((0..EVENTS).map(long_event).collect());
    let (data, out) = (dir.path().join("data"), dir.path().join("out"));
    let (from, to) = (format!("tcp:{}", device.address()), format!("file:{}", out.display()));
    let mut child = gateway(&data, &from, &to);
    let (mut moved_files, mut last, mut idle_polls) = (0, 0, 0);
    until("all events to be settled", || {
        let len = std::fs::metadata(&out).map_or(0, |file| file.len());
        assert!(len <= 1 << 20, "{len} bytes");
        idle_polls = if len == last { idle_polls + 1 } else { 0 };
        last = len;
        // Move the file away only when it has stopped growing for a while.
        if len > 0 && idle_polls > 40 {
            std::fs::rename(&out, dir.path().join(format!("taken {moved_files}"))).unwrap();
            moved_files += 1;
        }
        device.settled() == EVENTS
    });
    child.terminate();
    assert!(moved_files > 0);
    // Read the files only now, because the gateway may still write to a file that it opened before the move.
    let files = (0..moved_files).map(|number| dir.path().join(format!("taken {number}"))).chain([out]);
    let forwarded: String = files.map(|file| std::fs::read_to_string(file).unwrap_or_default()).collect();
    let forwarded: Vec<_> = forwarded.lines().collect();
    assert_eq!(forwarded.len(), EVENTS, "without kills, each event is forwarded once");
    assert_eq!(totals(&data), expected_totals(EVENTS));
}

#[test]
fn file_without_a_usable_event_fails_on_every_run() {
    let dir = tempfile::tempdir().unwrap();
    let (bad, good) = ("id;value\n \n{\"id\":\"1\"}\n", format!("\u{feff}[{},\r\n7]", event(0)));
    for (text, code, expected_text) in [
        (bad, 1, "dead_lettered=2"),
        (bad, 1, "dead-letters.jsonl has the reason"),
        ("\n", 1, "contains no events"),
        (&good, 0, "new=1 duplicates=0 dead_lettered=1"),
        (&good, 0, "new=0 duplicates=1 dead_lettered=1"),
    ] {
        std::fs::write(dir.path().join("in"), text).unwrap();
        let mut command = Command::new(PROGRAM);
        command
            .args(["run", "--from", "file:in", "--to", "file:out"])
            .current_dir(&dir)
            .env_remove("RUST_LOG");
        let ended = command.output().unwrap();
        let stderr = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.code() == Some(code) && stderr.contains(expected_text), "{text:?}: {stderr}");
    }
}
