//! Checks that settled offsets are committed, and that no commit passes an unsettled message.

use std::time::Duration;

use einmal::worker::Ack;

use crate::support::{Cluster, id, offset, until};

/// Runs each case concurrently in its own group, on one cluster.
#[tokio::test]
async fn only_settled_offsets_are_committed() {
    let cluster = Cluster::new(1);
    cluster.produce(0, 0..21);
    tokio::join!(
        nothing_is_committed_if_nothing_is_settled(&cluster),
        stalled_message_holds_back_the_offset(&cluster),
        deliveries_settled_during_a_revocation_are_committed(&cluster),
        close_commits_the_pending_offsets(&cluster),
        dropped_consumer_commits_no_unsettled_offset(&cluster),
        dropped_deliveries_are_redelivered_in_order(&cluster),
    );
}

async fn nothing_is_committed_if_nothing_is_settled(cluster: &Cluster) {
    let mut member = cluster.start(cluster.config("unsettled"));
    let taken = member.take(21).await;
    assert_eq!(taken.iter().map(offset).collect::<Vec<_>>(), (0..21).collect::<Vec<_>>());
    drop(taken);
    member.close().await;
    assert_eq!(cluster.committed("unsettled", 1).get(&0), None);

    let mut member = cluster.start(cluster.config("unsettled"));
    assert_eq!(offset(&member.next().await), 0, "all messages must be redelivered");
    member.close().await;
}

async fn stalled_message_holds_back_the_offset(cluster: &Cluster) {
    let mut member = cluster.start(cluster.config("stalled"));
    let mut taken = member.take(21).await;
    let stalled = taken.remove(10);
    taken.reverse();
    for incoming in taken {
        incoming.ack.settle();
    }
    cluster.until_committed("stalled", 10).await;
    drop(stalled);
    member.close().await;
    assert_eq!(
        cluster.committed("stalled", 1).get(&0),
        Some(&10),
        "the commit must stop at the stalled message"
    );

    let mut member = cluster.start(cluster.config("stalled"));
    let redelivered = member.take(11).await;
    assert_eq!(redelivered.iter().map(offset).collect::<Vec<_>>(), (10..21).collect::<Vec<_>>());
    for incoming in redelivered {
        incoming.ack.settle();
    }
    member.close().await;
    assert_eq!(cluster.committed("stalled", 1).get(&0), Some(&21));
}

async fn deliveries_settled_during_a_revocation_are_committed(cluster: &Cluster) {
    let mut member = cluster.start(cluster.config("revoked"));
    let mut taken = member.take(21).await;
    taken.drain(..5).for_each(|incoming| incoming.ack.settle());
    drop(member.source);
    let assignment = taken[0].assignment.clone();
    let finish_in_flight = async {
        assignment.closing.cancelled().await;
        assert!(!assignment.lost.is_cancelled(), "deliveries in flight must be allowed to finish");
        taken.drain(..5).for_each(|incoming| incoming.ack.settle());
        drop(taken);
    };
    let (closed, ()) = tokio::join!(member.consumer.close(), finish_in_flight);
    closed.unwrap();
    assert!(assignment.lost.is_cancelled(), "the assignment must end with the close");
    assert_eq!(cluster.committed("revoked", 1).get(&0), Some(&10));
}

async fn close_commits_the_pending_offsets(cluster: &Cluster) {
    // With this interval, only the first commit and the one at shutdown happen.
    let config = cluster.config("closed").commit_every(Duration::from_secs(60));
    let mut member = cluster.start(config);
    let mut taken = member.take(21).await;
    taken.remove(0).ack.settle();
    cluster.until_committed("closed", 1).await;
    member.consumer.stop_intake();
    for incoming in taken.drain(..14) {
        incoming.ack.settle();
    }
    drop(taken);
    member.close().await;
    assert_eq!(
        cluster.committed("closed", 1).get(&0),
        Some(&15),
        "the close must commit all settled offsets"
    );
}

/// A dropped client keeps polling and discards the messages that it gets. None of them may be committed.
async fn dropped_consumer_commits_no_unsettled_offset(cluster: &Cluster) {
    let mut member = cluster.start(cluster.config("drop"));
    let first = member.next().await;
    assert_eq!(id(&first.delivery), "0:0");
    first.ack.settle();
    drop(member);
    // The next member gets the partition once the dropped one has left the group.
    let mut member = cluster.start(cluster.config("drop"));
    let next = member.next().await;
    let committed = cluster.committed("drop", 1).get(&0).copied().unwrap_or(0);
    assert!(committed <= 1, "committed {committed} although only one message was settled");
    assert_eq!(offset(&next), committed, "a message was skipped");
    drop(next);
    member.close().await;
}

async fn dropped_deliveries_are_redelivered_in_order(cluster: &Cluster) {
    let mut member = cluster.start(cluster.config("back"));
    let mut taken = member.take(8).await;
    // Offsets 0 and 4 to 7 are settled. Offset 1 is dropped while 2 and 3 are still in flight.
    for incoming in taken.drain(4..) {
        incoming.ack.settle();
    }
    let (third, second) = (taken.remove(3), taken.remove(2));
    let mut dropped = taken.remove(1);
    taken.remove(0).ack.settle();
    let closing = dropped.assignment.closing.clone();
    assert!(!closing.is_cancelled());
    dropped.delivery = dropped.delivery.with_attempt_hint(Some(1));
    drop(dropped);
    until("the recall of the partition", || closing.is_cancelled()).await;
    assert!(!third.assignment.lost.is_cancelled(), "deliveries in flight must be allowed to finish");
    second.ack.settle();
    drop(third);
    // Skip any deliveries that were dispatched before the recall. The 15 to redeliver are offsets 1, 3 and 8 to 20.
    let mut redelivered = Vec::new();
    while redelivered.is_empty() || redelivered.len() < 15 {
        let incoming = member.next().await;
        if incoming.assignment.closing.is_cancelled() {
            continue;
        }
        redelivered.push(incoming);
    }
    let offsets: Vec<_> = redelivered.iter().map(offset).collect();
    assert_eq!(offsets, [1, 3].into_iter().chain(8..21).collect::<Vec<_>>());
    for incoming in redelivered {
        incoming.ack.settle();
    }
    cluster.until_committed("back", 21).await;
    member.close().await;
}

/// A custom consumer loop may drop a delivery that it can't process yet, and the partition's order must hold.
#[tokio::test]
async fn dropped_delivery_is_redelivered_before_later_messages() {
    let cluster = Cluster::new(1);
    cluster.produce(0, 0..21);
    let mut member = cluster.start(cluster.config("dropped"));
    // All later messages are already queued, so they could be delivered immediately.
    let mut taken = member.take(6).await;
    let failed = taken.pop().unwrap();
    taken.into_iter().for_each(|incoming| incoming.ack.settle());
    assert_eq!(offset(&failed), 5);
    drop(failed);
    for expected in 5..21 {
        let incoming = member.next().await;
        assert_eq!(offset(&incoming), expected);
        incoming.ack.settle();
    }
    cluster.until_committed("dropped", 21).await;
    member.close().await;
}
