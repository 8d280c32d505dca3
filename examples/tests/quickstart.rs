//! The README's first command, smaller.

#![allow(clippy::unwrap_used, reason = "a test says what is wrong by failing")]

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};

fn quickstart(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_quickstart")).args(args).output().unwrap()
}

#[test]
fn a_worker_killed_twice_loses_nothing_and_doubles_nothing() {
    let output = quickstart(&["--json", "--messages", "6000", "--kills", "2", "--seed", "7"]);
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{out}\n{err}");
    let report: serde_json::Value = serde_json::from_str(out.lines().last().unwrap()).unwrap();
    let number = |name: &str| report[name].as_u64().unwrap();
    assert_eq!((number("lost"), number("doubled"), number("kills")), (0, 0, 2), "{report}");
    assert_eq!((number("distinct"), number("effects")), (4200, 4200), "{report}");
    assert!(number("redelivered") > 0 && number("duplicates") > 0, "{report}");
    assert!(number("deliveries") >= 6000 + number("redelivered"), "{report}");
}

#[test]
fn what_can_not_work_is_refused_with_the_bound() {
    let refused = |args: &[&str], words: &str| {
        let output = quickstart(args);
        let err = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success() && err.contains(words), "{args:?}: {err}");
    };
    refused(&["--messages", "300000"], "at most about");
    refused(&["--messages", "10000000"], "1..=1000000");
    refused(&["--messages", "100"], "at least 6000");
    refused(&["--duplicates", "91"], "0..=90");
    let used = tempfile::tempdir().unwrap();
    std::fs::write(used.path().join("mine"), "").unwrap();
    refused(&["--store", used.path().to_str().unwrap()], "is not empty");
    assert!(used.path().join("mine").exists());
}

#[test]
fn ctrl_c_leaves_nothing_behind() {
    let place = tempfile::tempdir().unwrap();
    interrupted(place.path(), &[]);
    interrupted(place.path(), &["--store", place.path().to_str().unwrap()]);
}

/// A run whose store is in `place`, or in a directory that it made there.
fn started(place: &Path, args: &[&str]) -> Child {
    let here = || std::fs::read_dir(place).unwrap().map(|entry| entry.unwrap().path());
    let mut command = Command::new(env!("CARGO_BIN_EXE_quickstart"));
    command.args(args).env("TMPDIR", place).stdout(Stdio::null()).stderr(Stdio::null());
    // A group of its own, since a terminal tells all of the group.
    let mut child = command.process_group(0).spawn().unwrap();
    while !place.join("store").exists() && !here().any(|made| made.join("store").exists()) {
        assert!(child.try_wait().unwrap().is_none(), "it ended by itself");
        std::thread::sleep(Duration::from_millis(5));
    }
    child
}

/// Ends such a run. `place` must be left, and empty.
fn interrupted(place: &Path, args: &[&str]) {
    let mut child = started(place, args);
    let group = Pid::from_child(&child);
    kill_process_group(group, Signal::INT).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(130));
    assert_eq!(std::fs::read_dir(place).unwrap().count(), 0, "{args:?}");
    assert!(test_kill_process_group(group).is_err(), "a worker is left");
}

#[test]
fn a_run_that_was_killed_does_not_stop_the_next() {
    let place = tempfile::tempdir().unwrap();
    let store = ["--store", place.path().to_str().unwrap()];
    let short = |more: &[&str]| quickstart(&[&store, more, &["--messages", "100", "--kills", "0"]].concat());
    let mut child = started(place.path(), &store);
    assert!(String::from_utf8_lossy(&short(&[]).stderr).contains("another run"));
    kill_process_group(Pid::from_child(&child), Signal::KILL).unwrap();
    child.wait().unwrap();
    std::fs::write(place.path().join("mine"), "").unwrap();
    assert!(!short(&[]).status.success(), "what others have put there is not removed");
    std::fs::remove_file(place.path().join("mine")).unwrap();
    assert!(short(&["--keep"]).status.success());
    assert!(!short(&[]).status.success(), "nor what was kept");
}

#[test]
fn an_example_in_a_package_of_its_own_is_started_by_its_old_name() {
    let mut old = Command::new(env!("CARGO_BIN_EXE_amqp_worker"));
    let said = old.env("CARGO", "echo").args(["consume", "--help"]).output().unwrap().stdout;
    let said = String::from_utf8(said).unwrap();
    assert!(said.contains("-p einmal-amqp-worker") && said.ends_with("-- consume --help\n"), "{said}");
}
