//! The commands that change something.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::{Desk, ends, has};

#[test]
fn a_dry_run_writes_nothing_and_its_numbers_come_true() {
    let mut desk = Desk::with(&["a-1", "a-2", "a-3", ""]);
    desk.fix();
    desk.ends(0, "force orders a-2 --yes");
    desk.deliver("a-2");
    // The writer notes a batch after its answer, and before it takes the next call.
    desk.ends(0, "dead-letters");
    // Its head counts the batches that were written.
    let log = || std::fs::read(format!("{}/einmal.started", desk.address)).unwrap();
    let before = log();
    has(&desk.ends(0, "redrive --dry-run"), &[&desk.address, "2 will run", "1 were done", "comes after"]);
    let preview = desk.json(0, "redrive --dry-run");
    has(&desk.ends(2, "redrive"), &["say --yes"]);
    assert!(before == log());

    let answer = desk.json(3, "redrive --yes --why fixed --who ada");
    assert!(before != log());
    assert_eq!(answer["preview"], preview);
    let redrive = &answer["redrives"][0];
    assert_eq!([&redrive["done"], &redrive["answered"], &answer["started"]["left"]], [2, 1, 1], "{answer}");
    has(&desk.ends(1, "redrive --yes"), &["None of them"]);
    has(&desk.ends(0, "redrive --reason bad_id --as -b --yes"), &["1 of 1: 1 ran"]);
    assert_eq!(desk.effects(), ["-b", "a-1", "a-2", "a-3"]);
    has(&desk.ends(0, "redrive status"), &["done", "ada: fixed"]);
    has(&desk.ends(1, "redrive --yes"), &[".keep_letters()", "einmal collect"]);
}

#[test]
fn a_redrive_halts_while_the_bug_is_there() {
    let desk = Desk::with(&["a-1", "a-2", "a-3", "a-4", "a-5"]);
    has(&desk.ends(3, "redrive --yes"), &["has halted"]);
    assert_eq!(desk.json(3, "redrive status --wait")[0]["state"], "halted");
    assert_eq!(desk.json(0, "dead-letters")[0]["count"], 5);
}

#[test]
fn a_redrive_waits_for_a_worker_and_outlives_its_command() {
    let mut desk = Desk::with(&["a-1", "a-2"]);
    desk.stop();
    desk.fix();
    let waiting = |line: &str| {
        let mut child = desk.command(line).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
        assert!(lines.any(|line| line.contains("Waiting for a worker")));
        (child, lines)
    };
    let (mut left, mut lines) = waiting("redrive --id a-1 --yes");
    kill_process(Pid::from_child(&left), Signal::INT).unwrap();
    assert!(lines.any(|line| line.contains("goes on")));
    assert_eq!(left.wait().unwrap().code(), Some(130));

    let id = desk.json(0, "redrive --id a-2 --yes --detach")["redrives"][0]["id"].take();
    let id = id.as_str().unwrap();
    desk.ends(2, "redrive --dry-run stop --yes");
    assert_eq!(desk.json(0, &format!("redrive stop {id} --yes"))[0]["state"], "stopped");
    let (mut follower, _lines) = waiting("redrive status --wait");
    desk.start();
    assert_eq!(follower.wait().unwrap().code(), Some(0));
    desk.ends(3, &format!("redrive status {id} --wait"));
    assert_eq!(desk.effects(), ["a-1"]);
    desk.ends(1, "redrive stop --yes");
    desk.ends(1, "redrive status nothing");
}

#[test]
fn keys_are_decided_but_never_beside_their_handler() {
    let mut desk = Desk::with(&["-a b"]);
    let _open = [desk.push("later"), desk.push("slow")];
    desk.until_listed("released");
    has(&desk.ends(0, "list released"), &["MAY RUN", "later", "in 3m"]);
    desk.until_listed("in-progress");
    has(&desk.ends(0, "list in-progress"), &["LEASE LEFT", "slow", &format!(":{}", std::process::id())]);
    for action in ["forget", "force", "fail", "release"] {
        has(&desk.ends(2, &format!("{action} orders later")), &[&desk.address, "say --yes"]);
        has(&desk.ends(1, &format!("{action} orders slow --yes")), &["its handler may be running"]);
        assert_eq!(desk.json(1, &format!("{action} orders none --yes"))["result"], "absent");
    }
    desk.ends(0, "release orders later --yes");
    desk.ends(0, "fail orders later --yes --why enough");
    has(&desk.ends(0, "list owed"), &["later", "parked", "enough"]);
    ends(0, desk.command("forget --yes orders").args(["-a b"]).env("SUDO_USER", "grace"));
    has(&ends(0, desk.command("get").args(["-a b"])), &["no record", "no rate for -a b", "grace@", "forget"]);
    assert_eq!(desk.json(0, "audit --limit 1")[0]["action"], "forget");
}

#[test]
fn letters_are_archived_brought_back_and_deleted() {
    let desk = Desk::with(&["a-1", "a-2", "a-3"]);
    has(&desk.ends(1, "delete --yes"), &["is empty"]);
    desk.ends(2, "archive");
    desk.ends(1, "archive --until 1h --yes");
    has(&desk.ends(0, "archive --since 2020-01-01 --error RATE --yes"), &["Archived 3 letters"]);
    assert_eq!(desk.json(0, "dead-letters"), json!([]));
    assert_eq!(desk.json(0, "unarchive --header message-id=a-1 --yes")["count"], 1);
    has(&desk.ends(0, "delete --limit 1 --yes"), &["can't be undone", "Deleted 1 letter."]);
    assert_eq!(desk.json(0, "dead-letters --archived")[0]["count"], 1);
    assert_eq!(desk.json(0, "dead-letters --list")[0]["key"]["id"], "a-1");
}
