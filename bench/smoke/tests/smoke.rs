//! Checks that the quick benchmark still runs, with a tiny load. The figures themselves are not checked.

use std::process::Command;

use einmal_services::{Service, address_or_skip};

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
