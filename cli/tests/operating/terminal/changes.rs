//! Tests the commands that change the store: `redrive`, the commands for one key, and the archive commands.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Duration;

use einmal::{Context, Failure, SledConfig, SledStore};
use einmal_services::wait;
use einmal_test_support::service::TIMEOUT;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::{TestWorker, assert_contains, expect_exit};

#[test]
fn preview_warns_of_newer_messages_only_for_a_dead_letter_with_a_key() {
    let mut worker = TestWorker::with_dead_letters(&["a-1"]);
    assert!(!worker.expect_exit(0, "redrive --dry-run").contains("newer messages"));
    worker.deliver_record("a-2", "ada", "{}");
    assert_contains(
        &worker.expect_exit(0, "redrive --dry-run"),
        &["1 dead letter does not hold its ordering key"],
    );
}

#[test]
fn dry_run_writes_nothing_and_predicts_the_redrive() {
    let mut worker = TestWorker::with_dead_letters(&["a-1", "a-2", "a-3", ""]);
    worker.fix();
    worker.expect_exit(0, "force orders a-2 --yes");
    worker.deliver("a-2");
    // The store's writer updates the file below after it has responded to a write, but before it takes the next call.
    // This call therefore waits for the previous update.
    worker.expect_exit(0, "dead-letters");
    // The header of this file counts the written batches, so any write changes the file.
    let log = || std::fs::read(format!("{}/einmal.started", worker.address)).unwrap();
    let before = log();
    assert_contains(
        &worker.expect_exit(0, "redrive --dry-run"),
        &[&worker.address, "2 will run", "1 will be removed without running"],
    );
    let preview = worker.json(0, "redrive --dry-run");
    assert_contains(&worker.expect_exit(2, "redrive"), &["pass --yes"]);
    assert!(before == log());

    let output = worker.json(3, "redrive --yes --why fixed --who ada");
    assert!(before != log());
    assert_eq!(output["preview"], preview);
    let redrive = &output["redrives"][0];
    assert_eq!([&redrive["done"], &redrive["answered"], &redrive["refused"]], [2, 1, 1], "{output}");
    assert_contains(&worker.expect_exit(3, "redrive --yes"), &["1 skipped", "--as"]);
    assert_contains(
        &worker.expect_exit(0, "redrive --reason bad_id --as -b --yes"),
        &["1 of 1: 1 succeeded"],
    );
    assert_eq!(worker.effects(), ["-b", "a-1", "a-2", "a-3"]);
    assert_contains(&worker.expect_exit(0, "redrive status"), &["done", "ada: fixed"]);
    assert_contains(&worker.expect_exit(1, "redrive --yes"), &[".store_dead_letters()", "einmal collect"]);
}

#[test]
fn redrive_halts_when_messages_fail_again() {
    let worker = TestWorker::with_dead_letters(&["a-1", "a-2", "a-3", "a-4", "a-5"]);
    assert_contains(&worker.expect_exit(3, "redrive --yes"), &["has halted"]);
    assert_eq!(worker.json(3, "redrive status --wait")[0]["state"], "halted");
    assert_eq!(worker.json(0, "dead-letters")[0]["count"], 5);
}

#[test]
fn progress_says_that_the_redrive_waits_for_snoozing_messages() {
    let mut worker = TestWorker::with_dead_letters(&["a-1", "a-2", "a-3", "a-4"]);
    worker.stop();
    let store = worker.runtime.block_on(SledStore::open(SledConfig::new(&worker.address).unwrap())).unwrap();
    let snooze = |_: Context| async { Err::<(), _>(Failure::snooze(Duration::from_secs(200))) };
    worker.start_with(store, snooze);

    worker.expect_exit(0, "redrive --yes --detach");
    wait::until_blocking("all messages in flight", TIMEOUT, || {
        worker.json(0, "redrive status")[0]["under_way"] == 4
    });
    assert_contains(&worker.expect_exit(0, "redrive status"), &["waits for", "snooze"]);

    let mut command = worker.command("redrive status --wait");
    let mut follower = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(follower.stderr.take().unwrap()).lines().map(Result::unwrap);
    let progress = lines.take(2).collect::<String>();
    follower.kill().unwrap();
    follower.wait().unwrap();
    assert_contains(&progress, &["waits for", "snooze", "0 of 4: 0 succeeded, 4 in flight"]);
}

#[test]
fn redrive_waits_for_a_worker_and_outlives_its_command() {
    let mut worker = TestWorker::with_dead_letters(&["a-1", "a-2"]);
    worker.stop();
    worker.fix();
    let spawn_until_waiting = |line: &str| {
        let mut child = worker.command(line).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
        assert!(lines.any(|line| line.contains("Waiting for a worker")));
        (child, lines)
    };
    let (mut interrupted, mut lines) = spawn_until_waiting("redrive --id a-1 --yes");
    kill_process(Pid::from_child(&interrupted), Signal::INT).unwrap();
    assert!(lines.any(|line| line.contains("The redrive continues")));
    assert_eq!(interrupted.wait().unwrap().code(), Some(130));

    let id = worker.json(0, "redrive --id a-2 --yes --detach")["redrives"][0]["id"].take();
    let id = id.as_str().unwrap();
    worker.expect_exit(2, "redrive --dry-run stop --yes");
    assert_eq!(worker.json(0, &format!("redrive stop {id} --yes"))[0]["state"], "stopped");
    let (mut follower, _lines) = spawn_until_waiting("redrive status --wait");
    worker.start();
    assert_eq!(follower.wait().unwrap().code(), Some(0));
    worker.expect_exit(3, &format!("redrive status {id} --wait"));
    assert_eq!(worker.effects(), ["a-1"]);
    worker.expect_exit(1, "redrive stop --yes");
    worker.expect_exit(1, "redrive status nothing");
}

#[test]
fn key_commands_apply_unless_the_handler_is_running() {
    let mut worker = TestWorker::with_dead_letters(&["-a b"]);
    let _open = [worker.push("later"), worker.push("slow")];
    worker.until_listed("released");
    assert_contains(&worker.expect_exit(0, "list released"), &["NEXT ATTEMPT", "later", "in 3m"]);
    worker.until_listed("in-progress");
    assert_contains(
        &worker.expect_exit(0, "list in-progress"),
        &["LEASE LEFT", "slow", &format!(":{}", std::process::id())],
    );
    for action in ["forget", "force", "fail", "release"] {
        assert_contains(
            &worker.expect_exit(2, &format!("{action} orders later")),
            &[&worker.address, "pass --yes"],
        );
        assert_contains(
            &worker.expect_exit(1, &format!("{action} orders slow --yes")),
            &["its handler may be running"],
        );
        assert_eq!(worker.json(1, &format!("{action} orders none --yes"))["result"], "absent");
    }
    worker.expect_exit(0, "release orders later --yes");
    worker.expect_exit(0, "fail orders later --yes --why enough");
    for state in ["dead-letter-pending", "owed"] {
        assert_contains(&worker.expect_exit(0, &format!("list {state}")), &["later", "parked", "enough"]);
    }
    expect_exit(0, worker.command("forget --yes orders").args(["-a b"]).env("SUDO_USER", "grace"));
    assert_contains(
        &expect_exit(0, worker.command("get").args(["-a b"])),
        &["no record", "no rate for -a b", "grace@", "forget"],
    );
    assert_eq!(worker.json(0, "audit --limit 1")[0]["action"], "forget");
}

#[test]
fn dead_letters_can_be_archived_unarchived_and_deleted() {
    let worker = TestWorker::with_dead_letters(&["a-1", "a-2", "a-3"]);
    assert_contains(&worker.expect_exit(1, "delete --yes"), &["is empty"]);
    worker.expect_exit(2, "archive");
    worker.expect_exit(1, "archive --until 1h --yes");
    assert_contains(
        &worker.expect_exit(0, "archive --since 2020-01-01 --error RATE --yes"),
        &["Archived 3 dead letters"],
    );
    assert_eq!(worker.json(0, "dead-letters"), json!([]));
    assert_eq!(worker.json(0, "unarchive --header message-id=a-1 --yes")["count"], 1);
    assert_contains(
        &worker.expect_exit(0, "delete --limit 1 --yes"),
        &["can't be undone", "Deleted 1 dead letter."],
    );
    assert_eq!(worker.json(0, "dead-letters --archived")[0]["count"], 1);
    assert_eq!(worker.json(0, "dead-letters --list")[0]["key"]["id"], "a-1");
}
