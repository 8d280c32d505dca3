//! End-to-end tests of the quickstart, which is the README's first command.

#![allow(clippy::unwrap_used, reason = "tests report failures by panicking")]

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};

fn quickstart(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_quickstart")).args(args).output().unwrap()
}

#[test]
fn worker_killed_twice_loses_and_duplicates_nothing() {
    let output = quickstart(&["--json", "--seed", "7"]);
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{out}\n{err}");
    let report: serde_json::Value = serde_json::from_str(out.lines().last().unwrap()).unwrap();
    let number = |name: &str| report[name].as_u64().unwrap();
    assert_eq!((number("lost"), number("doubled"), number("kills")), (0, 0, 2), "{report}");
    assert_eq!(report["msgs_per_s"].is_null(), cfg!(debug_assertions), "{report}");
    // By default, 30 % of the messages are duplicates, so 4,200 of the 6,000 are distinct.
    assert_eq!((number("distinct"), number("effects")), (4200, 4200), "{report}");
    assert!(number("redelivered") > 0 && number("duplicates") > 0, "{report}");
    assert!(number("deliveries") >= 6000 + number("redelivered"), "{report}");
}

#[test]
fn invalid_arguments_are_refused_with_the_limit() {
    let assert_refused = |args: &[&str], text: &str| {
        let output = quickstart(args);
        let err = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success() && err.contains(text), "{args:?}: {err}");
    };
    assert_refused(&["--messages", "300000"], "at most about");
    assert_refused(&["--messages", "10000000"], "1..=1000000");
    assert_refused(&["--messages", "100"], "at least 6000");
    assert_refused(&["--duplicates", "91"], "0..=90");
    let used = tempfile::tempdir().unwrap();
    std::fs::write(used.path().join("mine"), "").unwrap();
    assert_refused(&["--store", used.path().to_str().unwrap()], "is not empty");
    assert!(used.path().join("mine").exists());
}

#[test]
fn ctrl_c_leaves_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    assert_interrupt_cleans_up(dir.path(), &[]);
    assert_interrupt_cleans_up(dir.path(), &["--store", dir.path().to_str().unwrap()]);
}

/// Starts a run, and waits until its store exists in `dir` or in a subdirectory.
fn start_run(dir: &Path, args: &[&str]) -> Child {
    let entries = || std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut command = Command::new(env!("CARGO_BIN_EXE_quickstart"));
    command.args(args).env("TMPDIR", dir).stdout(Stdio::null()).stderr(Stdio::null());
    // Use a separate process group, because a terminal sends Ctrl-C to the whole group.
    let mut child = command.process_group(0).spawn().unwrap();
    while !dir.join("store").exists() && !entries().any(|entry| entry.join("store").exists()) {
        assert!(child.try_wait().unwrap().is_none(), "the quickstart exited unexpectedly");
        std::thread::sleep(Duration::from_millis(5));
    }
    child
}

/// Interrupts a run, and checks that it leaves `dir` empty and no process running.
fn assert_interrupt_cleans_up(dir: &Path, args: &[&str]) {
    let mut child = start_run(dir, args);
    let group = Pid::from_child(&child);
    kill_process_group(group, Signal::INT).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(130));
    assert_eq!(std::fs::read_dir(dir).unwrap().count(), 0, "{args:?}");
    assert!(test_kill_process_group(group).is_err(), "a worker is still running");
}

#[test]
fn killed_run_does_not_block_the_next_run() {
    let dir = tempfile::tempdir().unwrap();
    let store = ["--store", dir.path().to_str().unwrap()];
    let short_run = |extra_args: &[&str]| {
        quickstart(&[&store, extra_args, &["--messages", "100", "--kills", "0"]].concat())
    };
    let mut child = start_run(dir.path(), &store);
    assert!(String::from_utf8_lossy(&short_run(&[]).stderr).contains("another run"));
    kill_process_group(Pid::from_child(&child), Signal::KILL).unwrap();
    child.wait().unwrap();
    std::fs::write(dir.path().join("mine"), "").unwrap();
    assert!(!short_run(&[]).status.success(), "a foreign file must not be deleted");
    std::fs::remove_file(dir.path().join("mine")).unwrap();
    assert!(short_run(&["--keep"]).status.success());
    assert!(!short_run(&[]).status.success(), "the files of a run with --keep must not be deleted");
}
