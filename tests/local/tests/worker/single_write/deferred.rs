//! Deferred commits are never acknowledged early, and never overtaken.

use einmal::worker::Lanes;
use einmal::{Delivery, InboxMode, Position, Tombstones};

use super::fixture::{Server, Style, variants};
use crate::common::*;

fn server() -> Server {
    Server::new(InboxMode::DeferredFsync)
}

#[tokio::test]
async fn deferred_commits_and_their_duplicates_are_settled_only_after_one_confirmation() {
    let server = server();
    let (mut process, probe) = server.lane();
    probe.gates.close("write c");
    process.push("a b a c").await;
    assert_eq!((server.database.deferred_commits(), process.settled()), (3, 0));
    probe.gates.open("write c");
    process.finish().await;
    assert_eq!(probe.calls.lines().join(", "), "look_up a b c, insert a, defer a, defer b, defer c, write c");
    assert_eq!(server.rows(), "a b c");
}

#[tokio::test]
async fn deferred_commits_share_one_confirmation_across_a_skipped_tombstone() {
    let server = server();
    let settings = server.settings().tombstones(Tombstones::PassOver);
    let (mut process, probe) = server.start_with(Style::Single, Lanes::Partition, settings);
    for record in [delivery(0, "a"), Delivery::new(Position::in_log("topic", 0, 1), None), delivery(2, "b")] {
        process.running.source.push(record);
    }
    process.finish().await;
    assert_eq!(probe.calls.lines().join(", "), "look_up a b, insert a, defer a, defer b, write b");
}

#[tokio::test]
async fn deferred_commits_that_a_crash_loses_run_again_in_order() {
    for (ids, gate) in [
        ("a b c", "b"),
        ("a b c", "defer c"),
        ("a b c", "write c"),
        ("a retry c", "retry"),
        ("a conflict c", "conflict"),
        ("a send c", "write a"),
    ] {
        let server = server();
        let (mut process, probe) = server.lane();
        probe.gates.close(gate);
        process.push(ids).await;
        server.database.crash();
        probe.gates.open(gate);
        process.finish().await;
        assert_eq!(server.rows(), ids, "{gate}");
        assert_eq!(["a", "a!"].map(|run| probe.runs.count(run)), [1, 1], "{gate}");
    }
}

#[tokio::test]
async fn handler_does_not_run_on_a_new_connection_ahead_of_a_lost_commit() {
    let server = server();
    let (mut process, probe) = server.lane();
    probe.lost_responses.append("defer a");
    probe.gates.close("insert b");
    process.push("a b").await;
    assert_eq!((server.database.deferred_commits(), process.settled()), (1, 0));
    server.database.crash();
    probe.gates.open("insert b");
    process.finish().await;
    assert_eq!(probe.runs.lines(), ["a", "a!", "b"]);
    assert_eq!(server.rows(), "a b");
}

#[tokio::test]
async fn slow_handler_does_not_delay_the_acknowledgements_ahead_of_it() {
    let server = server();
    let (mut process, probe) = server.lane();
    probe.gates.close("c");
    process.push("a b c").await;
    advance_time(&server.clock, SECOND / 2).await;
    assert_eq!((server.rows().as_str(), process.settled()), ("a b", 2));
}

/// A call that nobody polls could hold a connection that other lanes need.
#[tokio::test]
async fn confirmation_in_flight_continues_during_the_next_handler() {
    let server = server();
    let (mut process, probe) = server.lane();
    ["b", "c", "write a"].iter().for_each(|gate| probe.gates.close(gate));
    process.push("a b c").await;
    advance_time(&server.clock, SECOND / 2).await;
    for gate in ["b", "write a"] {
        probe.gates.open(gate);
        run_until_idle().await;
    }
    assert_eq!(process.settled(), 2);
}

#[tokio::test]
async fn senders_lone_messages_batches_and_unordered_messages_commit_synchronously() {
    for (style, lanes) in variants() {
        let (mut process, probe) = server().start(style, lanes);
        process.consume("a send b c").await;
        process.consume("lone").await;
        let deferred = if (style, lanes) == (Style::Single, Lanes::Partition) { "a b c" } else { "" };
        assert_eq!(probe.calls_of("defer").join(" "), deferred, "{style:?} {lanes:?}");
    }
}
