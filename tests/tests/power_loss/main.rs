//! Simulates power losses while a store is being written, and checks what a new process finds on the drive.
//!
//! Each test runs only a few cycles. `cargo xtask chaos power` runs any number of them.

#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "a test reports a fault by failing")]

mod steps;

use std::path::PathBuf;

use einmal_tests::power::drive::SurvivingWrites;
use einmal_tests::power::run::{Report, Settings, run};
use einmal_tests::power::sandbox;
use einmal_tests::power::subject::Subject;

/// Runs `cycles` power losses on the store or file that `subject` names. With `during_creation`, the power fails
/// while the store is being created. Returns `None` if the test was skipped, or has already run in a child process.
fn power_losses(test: &str, subject: &str, cycles: usize, during_creation: bool) -> Option<Report> {
    let sandbox = sandbox::enter(test)?;
    let subject = Subject::parse(subject).unwrap();
    let program = PathBuf::from(env!("CARGO_BIN_EXE_power"));
    let seed = rand::random();
    println!("seed {seed}");
    let report = run(&sandbox, &Settings { subject, cycles, seed, during_creation, program }).unwrap();
    println!("{}", serde_json::to_string_pretty(&report).unwrap());
    for keeps in [SurvivingWrites::Received, SurvivingWrites::Flushed] {
        assert!(report.cycles.iter().any(|cycle| cycle.keeps == keeps));
    }
    assert!(during_creation || report.acknowledged > 0);
    Some(report)
}

/// Control case: the simulation must be able to lose data.
#[test]
fn unsynced_file_loses_acknowledged_writes() {
    let test = "unsynced_file_loses_acknowledged_writes";
    let Some(report) = power_losses(test, "control:unsynced", 2, false) else { return };
    assert_eq!(report.losing, 2, "both simulated drive behaviours must lose data");
}

/// Control case: the simulation must not lose synced data.
#[test]
fn synced_file_loses_nothing() {
    let Some(report) = power_losses("synced_file_loses_nothing", "control:synced", 4, false) else {
        return;
    };
    assert!(report.is_whole());
}

fn assert_no_loss(test: &str, subject: &str) {
    let Some(report) = power_losses(test, subject, 8, false) else { return };
    assert!(report.is_whole());
    assert!(report.cycles.iter().any(|cycle| cycle.age > 0), "no database went through two power losses");
}

#[test]
fn sled_keeps_acknowledged_writes_after_a_power_loss() {
    assert_no_loss("sled_keeps_acknowledged_writes_after_a_power_loss", "sled:fsync");
}

#[test]
fn fjall_keeps_acknowledged_writes_after_a_power_loss() {
    assert_no_loss("fjall_keeps_acknowledged_writes_after_a_power_loss", "fjall:fsync");
}

#[test]
fn original_sled_format_keeps_acknowledged_writes() {
    assert_no_loss("original_sled_format_keeps_acknowledged_writes", "sled-original:fsync");
}

#[test]
fn original_fjall_format_keeps_acknowledged_writes() {
    assert_no_loss("original_fjall_format_keeps_acknowledged_writes", "fjall-original:fsync");
}

fn assert_opens(test: &str, subject: &str) {
    let Some(report) = power_losses(test, subject, 12, true) else { return };
    assert!(report.is_whole());
}

#[test]
fn sled_opens_after_a_power_loss_during_creation() {
    assert_opens("sled_opens_after_a_power_loss_during_creation", "sled:fsync");
}

#[test]
fn fjall_opens_after_a_power_loss_during_creation() {
    assert_opens("fjall_opens_after_a_power_loss_during_creation", "fjall:fsync");
}

/// Confirms the documented risk of `Durability::Flush`: the database fails to open, or acknowledged keys are missing.
fn assert_loss(test: &str, subject: &str) {
    // A power loss can be harmless by chance, so this takes as many as the tests that must find no loss.
    let Some(report) = power_losses(test, subject, 8, false) else { return };
    assert!(report.losing > 0);
}

#[test]
fn sled_without_fsync_loses_acknowledged_writes() {
    assert_loss("sled_without_fsync_loses_acknowledged_writes", "sled:flush");
}

#[test]
fn fjall_without_fsync_loses_acknowledged_writes() {
    assert_loss("fjall_without_fsync_loses_acknowledged_writes", "fjall:flush");
}
