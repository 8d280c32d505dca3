//! Checks that the benchmarks still run, with a tiny load. The figures themselves are not checked.

use std::process::Command;

use einmal_bench::level::Peaks;
use einmal_services::{Service, address_or_skip, mariadb, mosquitto, nats};

#[test]
fn quick_benchmark_prints_its_table() {
    for service in [Service::Kafka, Service::RabbitMq] {
        if address_or_skip(service, "quick_benchmark_prints_its_table").is_none() {
            return;
        }
    }
    let mut quick = Command::new(env!("CARGO_BIN_EXE_quick"));
    let output = quick
        .args(["--rounds", "1", "--shrink", "200", "--dir", env!("CARGO_TARGET_TMPDIR")])
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(String::from_utf8_lossy(&output.stdout).contains("| layer on fjall"));
}

#[test]
fn every_way_in_passes_its_checks() {
    let has_brokers = [Service::Kafka, Service::RabbitMq, Service::Sqs]
        .into_iter()
        .all(|service| address_or_skip(service, "every_way_in_passes_its_checks").is_some());
    let programs = [mariadb::program_or_skip, mosquitto::program_or_skip, nats::program_or_skip];
    if !has_brokers || programs.iter().any(|program| program().is_none()) {
        return;
    }
    let args = ["--rounds=1", "--messages=50", "--inputs=hot-keys", "--dir", env!("CARGO_TARGET_TMPDIR")];
    let output = Command::new(env!("CARGO_BIN_EXE_ways")).args(args).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(String::from_utf8_lossy(&output.stdout).contains("| Redrive |"));
}

#[test]
fn soak_finds_each_effect_once() {
    let args = ["--minutes=0.02", "--rate=100", "--effects-only", "--dir", env!("CARGO_TARGET_TMPDIR")];
    let output = Command::new(env!("CARGO_BIN_EXE_soak")).args(args).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(String::from_utf8_lossy(&output.stdout).contains("130 deliveries, 99 bookings"));
}

#[test]
fn soak_tells_a_leak_from_warm_up_and_compaction() {
    let is_level = |at: fn(u64) -> u64| Peaks::new(&Vec::from_iter((0..1800).map(at))).unwrap().is_level(4);
    assert!(is_level(|second| second.min(500) + second % 200));
    assert!(!is_level(|second| second.min(500) + second % 200 + second / 5));
}
