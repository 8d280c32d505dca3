//! An inbox that runs new messages under provisional claims, and everything else under ordinary claims.

mod by_key;
mod fixture;
mod refused_commits;
mod start;

use einmal::worker::Lanes;
use einmal::{Delivery, InboxMode, OnUnknown, Position, Recovered};

use self::fixture::{Server, Style, variants};
use crate::common::*;

fn server() -> Server {
    Server::new(InboxMode::SingleWrite)
}

fn numbered(count: usize) -> String {
    (0..count).map(|number| format!("m{number} ")).collect()
}

#[tokio::test]
async fn model_database_meets_the_contract() {
    einmal_testkit::conformance::single_write::check(&server().connect().0).await;
}

#[tokio::test]
async fn new_messages_are_written_once_and_duplicates_are_only_read() {
    for (style, calls) in [
        (Style::Single, "look_up a b c, insert a, commit a, commit b, commit c, look_up b a"),
        (Style::Shared, "look_up a b c, insert a b c, commit a b c, look_up b a"),
        (Style::Batch, "look_up a b c, insert a b c, commit a b c, look_up b a"),
    ] {
        let server = server();
        let (mut process, probe) = server.start(style, Lanes::Partition);
        process.consume("a b a c").await;
        process.consume("b a").await;
        assert_eq!(probe.calls.lines().join(", "), calls);
        assert_eq!((server.rows().as_str(), process.running.worker.summary().duplicate), ("a b c", 3));
    }
}

#[tokio::test]
async fn only_messages_that_the_previous_owner_may_have_started_are_suspects() {
    for (style, lanes) in variants() {
        let server = server();
        let (mut old, probe) = server.start(style, lanes);
        old.consume("a").await;
        probe.gates.close("b");
        old.push("b").await;
        old.running.kill().await;

        let (mut new, probe) = server.start(style, lanes);
        new.consume("a b c").await;
        assert_eq!(probe.runs.lines(), ["b!", "c"], "{style:?} {lanes:?}");
        assert_eq!(probe.calls_of("claim"), ["b"]);
        assert_eq!(server.rows(), "a b c");
    }
}

#[tokio::test]
async fn later_lookup_leaves_a_running_message_marked() {
    let server = server();
    let (mut old, probe) = server.start(Style::Single, Lanes::None);
    probe.gates.close("a");
    old.push("a").await;
    old.push("b").await;
    old.running.kill().await;
    let (mut new, probe) = server.lane();
    new.consume("a b").await;
    assert_eq!(probe.runs.lines(), ["a!"]);
}

#[tokio::test]
async fn message_without_an_offset_is_provisional_only_if_the_broker_calls_it_new() {
    let (mut process, probe) = server().lane();
    let queued = |id| {
        Delivery::new(Position::in_queue("orders"), Some("1".into()))
            .with_headers(vec![header("message-id", id)])
    };
    for delivery in
        [queued("new").with_redelivered(false), queued("retry").with_redelivered(true), queued("unknown")]
    {
        process.running.source.push(delivery);
        process.finish().await;
    }
    assert_eq!(probe.runs.lines(), ["new", "retry!", "retry!", "unknown"]);
    assert_eq!(probe.calls_of("insert"), ["new"]);
}

#[tokio::test]
async fn new_messages_get_ordinary_claims_only_if_redeliveries_would_split_their_batch() {
    // An exclamation mark stands for a redelivery.
    for (style, messages, claimed, commits) in [
        (Style::Batch, "a b! c d! e", "a b c d e", 1),
        (Style::Shared, "a b! c d! e", "a b c d e", 1),
        (Style::Batch, "a! b! c d e", "a b", 2),
        (Style::Single, "a b! c d! e", "b d", 5),
    ] {
        let (mut process, probe) = server().start(style, Lanes::Partition);
        for message in messages.split(' ') {
            let delivery = Delivery::new(Position::in_queue("orders"), Some("1".into()))
                .with_headers(vec![header("message-id", message.trim_end_matches('!'))]);
            process.running.source.push(delivery.with_redelivered(message.ends_with('!')));
        }
        process.finish().await;
        assert_eq!(probe.runs.lines().join(" "), messages, "{style:?}");
        assert_eq!(probe.calls_of("claim"), [claimed], "{style:?}");
        assert_eq!(probe.calls_of("update").len() + probe.calls_of("commit").len(), commits, "{style:?}");
    }
}

#[tokio::test]
async fn failures_are_stored_after_a_slow_rollback_and_conflicts_are_not_counted() {
    for (style, lanes) in variants() {
        let mut server = server();
        server.rollback_time = SECOND / 10;
        let (mut process, probe) = server.start(style, lanes);
        process.consume("a conflict panic reject ignore retry z").await;
        let rows = if lanes == Lanes::None { server.sorted_rows() } else { server.rows() };
        assert_eq!(rows, "a conflict panic retry z", "{style:?} {lanes:?}");
        let failures = |id| server.database.durable_record(&key(id)).unwrap().counters.failures;
        assert_eq!(["a", "conflict", "panic", "retry", "z"].map(failures), [0, 0, 1, 1, 0]);
        assert_eq!(server.dead_letters.published().len(), 1);
        if style == Style::Single {
            assert_eq!(["reject", "retry", "panic"].map(|id| probe.runs.count(id)), [1, 2, 2]);
        }
    }
}

#[tokio::test]
async fn locked_key_blocks_only_its_lane_and_runs_only_if_its_holder_dies() {
    for ((style, lanes), holder_dies) in variants().flat_map(|variant| [(variant, false), (variant, true)]) {
        let server = server();
        let ((mut holder, held), (mut process, probe)) = (server.lane(), server.start(style, lanes));
        held.gates.close("b");
        holder.partition = 1;
        holder.push("b").await;
        process.push("a b c").await;
        advance_time(&server.clock, SECOND).await;
        assert_eq!(server.sorted_rows(), if lanes == Lanes::None { "a c" } else { "a" }, "{style:?}");
        assert_eq!(probe.runs.count("b"), 0);

        if holder_dies {
            holder.running.kill().await
        } else {
            held.gates.open("b")
        }
        process.finish().await;
        assert_eq!(
            (server.sorted_rows().as_str(), probe.runs.count("b")),
            ("a b c", usize::from(holder_dies))
        );
    }
}

#[tokio::test]
async fn lost_response_doubles_no_row_and_leaves_no_key_locked() {
    for call in ["look_up a retry z", "insert a", "commit a", "claim retry", "write retry"] {
        let server = server();
        let (mut process, probe) = server.lane();
        probe.lost_responses.append(call);
        process.push("a retry z").await;
        advance_time(&server.clock, 3 * SECOND).await;
        assert!(probe.calls.count(call) > 0, "{call}");
        assert_eq!((server.rows().as_str(), process.settled(), probe.runs.count("a")), ("a retry z", 3, 1));
    }
}

#[tokio::test]
async fn revoked_partition_leaves_no_claim_and_no_lock() {
    for gate in ["a", "commit a"] {
        let server = server();
        let (mut process, probe) = server.lane();
        probe.gates.close(gate);
        process.push("a b c").await;
        process.running.source.lose();
        run_until_idle().await;
        probe.gates.open(gate);
        run_until_idle().await;
        process.running.source.reassign();
        process.push("a b c").await;
        assert_eq!((server.rows().as_str(), probe.calls_of("claim").len()), ("a b c", 0), "{gate}");
    }
}

#[tokio::test]
async fn shared_transactions_set_savepoints_only_for_a_while_after_a_failure() {
    let server = server();
    let (mut process, probe) = server.start(Style::Shared, Lanes::Partition);
    process.consume("a reject1").await;
    assert_eq!(probe.calls.count("savepoint"), 0);
    process.consume("b reject2 c").await;
    assert_eq!(probe.calls.count("savepoint"), 2);
    assert_eq!((server.rows().as_str(), probe.runs.count("b")), ("a b c", 1));
    for number in 0..110 {
        process.consume(&format!("x{number} y{number}")).await;
    }
    assert_eq!(probe.calls.count("savepoint"), 2 + 2 * 100);
}

#[tokio::test]
async fn single_run_does_not_lock_a_key_of_the_next_shared_transaction() {
    let (mut process, probe) = server().start(Style::Shared, Lanes::Partition);
    // The batch is bisected into one message and two.
    process.consume("conflict a b").await;
    assert_eq!(probe.calls_of("commit"), ["conflict", "a b"]);
}

#[tokio::test]
async fn failed_batch_is_bisected_even_if_its_rollback_is_slow() {
    let mut server = server();
    server.rollback_time = SECOND / 10;
    let (mut process, probe) = server.start(Style::Batch, Lanes::Partition);
    process.consume(&(numbered(31) + "panic")).await;
    // The provisional batch, batches of 32, 16, 8, 4 and 2, and two attempts.
    assert_eq!(probe.runs.count("panic"), 8);
}

#[tokio::test]
async fn slow_run_completes_and_suspends_provisional_claims_for_a_while() {
    let server = server();
    let (mut process, probe) = server.lane();
    probe.gates.close("slow");
    process.push("slow").await;
    advance_time(&server.clock, LEASE / 2).await;
    probe.gates.open("slow");
    process.consume(&numbered(256)).await;
    process.consume("later").await;
    assert_eq!(probe.calls_of("commit"), ["slow", "later"]);
}

#[tokio::test]
async fn recover_and_park_need_ordinary_claims() {
    let server = server();
    let recovers = || server.settings().recover(|_| async { Ok(Recovered::NotDone) });
    let parks = || server.settings().policy(policy().on_unknown(OnUnknown::Park).build().unwrap());
    for (id, settings) in
        [("a", recovers()), ("b", parks()), ("c", server.settings().inbox_mode(InboxMode::ClaimFirst))]
    {
        let (mut process, probe) = server.start_with(Style::Single, Lanes::Partition, settings);
        process.consume(id).await;
        assert_eq!(probe.calls.lines()[0], format!("claim {id}"));
    }
}

#[tokio::test]
async fn savepoint_without_a_response_is_reported_as_a_stall() {
    let server = Server::new(InboxMode::ClaimFirst);
    let (mut process, probe) = server.start(Style::Shared, Lanes::Partition);
    probe.gates.close("savepoint");
    process.push("a b").await;
    advance_time(&server.clock, 60 * SECOND).await;
    let reasons = process.running.worker.health().read_with_details().reasons;
    assert!(reasons.iter().any(|reason| reason.contains("the store has not responded")), "{reasons:?}");
    probe.gates.open("savepoint");
    process.finish().await;
    assert_eq!(server.rows(), "a b");
}
