//! The cases of the source suite. Each takes its own name, which it passes to [`Broker::create`].
//!
//! A message's ID determines what the handler does. For example, `flaky` fails once, `slow` takes three seconds, and
//! `stuck` waits until the case unblocks it.

use std::time::Duration;

use einmal::worker::{Lanes, Summary};

use super::fixture::{Fixture, SECOND, finished_count, message, until};
use super::{Broker, Message};

const ALL_LANE_MODES: [Lanes; 3] = [Lanes::Partition, Lanes::Key, Lanes::None];
const ORDERED_AND_UNORDERED: [Lanes; 2] = [Lanes::Partition, Lanes::None];

/// Returns `id` with the given numbers of ordinary IDs before and after it.
fn ids_around(id: &str, before: usize, after: usize) -> Vec<String> {
    let mut ids: Vec<_> = (0..before + after).map(|number| format!("m{number}")).collect();
    ids.insert(before, id.to_owned());
    ids
}

/// Each ID runs once and every message is settled, when three in ten messages are duplicates.
pub async fn duplicates_run_once_and_are_all_settled<B: Broker>(case: &str) {
    let tens = B::BACKLOG.min(1000) as u64 / 10;
    for lanes in ALL_LANE_MODES {
        let ids =
            (0..10 * tens).map(|number| format!("m{}", if number % 10 < 7 { number } else { number - 7 }));
        let Some(test) = Fixture::<B>::new(case, lanes, ids).await else { return };
        let summary = test.process_all(10 * tens).await;
        let counts = (test.runs().len() as u64, summary.ran_ok, summary.duplicate);
        assert_eq!(counts, (7 * tens, 7 * tens, 3 * tens), "{lanes:?}");
    }
}

/// A lane runs its messages in source order, and a retry blocks the messages behind it.
pub async fn lane_runs_in_source_order<B: Broker>(case: &str) {
    let Some(test) = Fixture::<B>::new(case, Lanes::Partition, ids_around("flaky", 100, 100)).await else {
        return;
    };
    test.process_all(201).await;
    let mut expected = ids_around("flaky", 100, 100);
    expected.insert(100, "flaky".to_owned());
    assert_eq!(test.runs(), expected);
}

/// A message whose outcome cannot be stored is redelivered to the next worker, although its handler has finished.
/// That worker is in the same process, which still has the outcome, so the handler does not run again.
pub async fn nothing_is_settled_while_outcomes_cannot_be_stored<B: Broker>(case: &str) {
    for lanes in ORDERED_AND_UNORDERED {
        let Some(mut test) = Fixture::<B>::new(case, lanes, ["a"]).await else { return };
        (test.policy, test.config.drain) = (test.policy.lease(SECOND), Duration::ZERO);
        test.store.faults().settles_down(true);
        // One message must remain unsettled at the broker.
        test.run_worker(1, async |_| until("the handler to run", || test.runs().len() == 1).await).await;
        test.store.faults().settles_down(false);
        assert_eq!((test.process_all(1).await.duplicate, test.runs().len()), (1, 1));
    }
}

/// After a shutdown, the next worker receives only the interrupted message and the messages behind it.
pub async fn messages_completed_before_shutdown_are_not_redelivered<B: Broker>(case: &str) {
    let Some(mut test) = Fixture::<B>::new(case, Lanes::Partition, ids_around("stuck", 100, 50)).await else {
        return;
    };
    test.config.drain = Duration::ZERO;
    test.run_worker(51, async |summary| until("the first 100 messages", || summary().ran_ok == 100).await)
        .await;
    test.unblock_stuck.cancel();
    assert_eq!(test.process_all(51).await.ran_ok, 51);
}

/// Ten messages wait behind a handler that runs for longer than a lease. No lease expires, and no failed attempt is
/// counted.
pub async fn time_in_a_local_buffer_does_not_consume_the_lease<B: Broker>(case: &str) {
    let Some(mut test) = Fixture::<B>::new(case, Lanes::Partition, ids_around("slow", 0, 10)).await else {
        return;
    };
    test.policy = test.policy.lease(SECOND);
    assert_eq!(test.process_all(11).await.ran_ok, 11);
    assert_eq!(test.runs(), ids_around("slow", 0, 10));
    for id in test.runs() {
        assert_eq!(test.record(&id).await.counters.attempts(), 0, "an attempt was counted for {id}");
    }
}

/// A handler takes three times as long as the broker's acknowledgement deadline, and its message runs and is settled
/// once. This case runs only if it is selected, and [`Broker::create`] must set a deadline of one second for it.
pub async fn handler_that_outlasts_the_deadline_is_delivered_once<B: Broker>(case: &str) {
    let Some(test) = Fixture::<B>::new(case, Lanes::None, ["slow"]).await else { return };
    assert_eq!((test.process_all(1).await.ran_ok, test.runs().len()), (1, 1));
}

/// A message whose handler requested a delayed retry runs when it is redelivered, even to another worker.
pub async fn delayed_retry_runs_on_redelivery<B: Broker>(case: &str) {
    for lanes in ORDERED_AND_UNORDERED {
        let Some(test) = Fixture::<B>::new(case, lanes, ["later"]).await else { return };
        let summary = test.run_worker(1, async |_| until("two runs", || test.runs().len() == 2).await).await;
        assert_eq!((summary.ran_ok, summary.unsettled), (0, 1));
        assert_eq!((test.process_all(1).await.ran_ok, test.runs().len()), (1, 3));
    }
}

/// The dead letter of a rejected message contains every byte of its payload.
pub async fn rejected_payload_is_dead_lettered_unchanged<B: Broker>(case: &str) {
    let Some(test) = Fixture::<B>::new(case, Lanes::Partition, ["before"]).await else { return };
    let payload: Vec<u8> = if B::TEXT_ONLY {
        "<ü & \"🙂\">\t\n".repeat(60).into()
    } else {
        (0..=255).cycle().take(1000).collect()
    };
    test.broker
        .publish(&[Message { payload: payload.clone(), ..message("rejected") }, message("after")])
        .await;
    assert_eq!(test.process_all(3).await.ran_ok, 2);
    assert_eq!(test.broker.dead_letters().await, [payload], "dead letters");
}

/// A result at the size limit is stored. A larger result is dropped, but its duplicates are still recognized.
pub async fn oversized_result_is_dropped_and_its_message_does_not_run_again<B: Broker>(case: &str) {
    for lanes in ORDERED_AND_UNORDERED {
        let Some(test) = Fixture::<B>::new(case, lanes, ["large", "small", "large"]).await else { return };
        let summary = test.process_all(3).await;
        assert_eq!((test.runs().len(), summary.ran_ok, summary.duplicate), (2, 2, 1));
        for (id, stored) in [("large", "NotKept"), ("small", "Kept(8192 bytes)")] {
            let shown = format!("{:?}", test.record(id).await.phase);
            assert!(shown.contains("Completed") && shown.contains(stored), "{shown}");
        }
    }
}

/// While the handler for one key is stuck, the worker processes [`Broker::BACKLOG`] messages with other keys. By
/// default, that is far more than can be in flight together.
pub async fn slow_key_does_not_block_other_keys<B: Broker>(case: &str) {
    for lanes in [Lanes::Key, Lanes::None] {
        let Some(test) = Fixture::<B>::new(case, lanes, ids_around("stuck", 0, B::BACKLOG)).await else {
            return;
        };
        let while_running = async |summary: &dyn Fn() -> Summary| {
            until("all other messages", || summary().ran_ok == B::BACKLOG as u64).await;
            test.unblock_stuck.cancel();
        };
        assert_eq!(test.run_worker(0, while_running).await.ran_ok, B::BACKLOG as u64 + 1);
        assert_eq!(test.runs().len(), B::BACKLOG + 1);
    }
}

/// Produces every kind of final result, and checks that each delivery is counted exactly once.
pub async fn counters_add_up<B: Broker>(case: &str) {
    let count = (B::BACKLOG as u64 / 20).clamp(1, 50);
    for lanes in ALL_LANE_MODES {
        let kinds = ["done", "rejected", "parked", "ignored", "failing", "flaky"];
        let ids = (0..count).flat_map(|number| kinds.map(|kind| format!("{kind}{number}")));
        let Some(test) = Fixture::<B>::new(case, lanes, ids.clone().chain(ids)).await else { return };
        let while_running = async |summary: &dyn Fn() -> Summary| {
            // Publish the conflicting payloads later. Without ordering they could run first, which would make both
            // originals conflicts.
            until("all messages and their duplicates", || finished_count(summary()) == 12 * count).await;
            let other = |number| Message { payload: b"second".to_vec(), ..message(format!("done{number}")) };
            let without_id = |number| {
                if B::TEXT_ONLY { Message { id: None, ..other(number) } } else { Message::default() }
            };
            let more: Vec<_> = (0..count).flat_map(|number| [other(number), without_id(number)]).collect();
            test.broker.publish(&more).await;
            until("all deliveries to finish", || finished_count(summary()) == 14 * count).await;
        };
        let summary = test.run_worker(0, while_running).await;
        assert_eq!(
            (summary.received, summary.ran_ok, summary.ran_failed),
            (14 * count, 2 * count, 2 * count),
            "{summary:?}"
        );
        // An ignored message leaves no outcome, so its duplicate runs and is ignored too.
        assert_eq!(
            (summary.ignored, summary.parked, summary.duplicate),
            (2 * count, count, 5 * count),
            "{summary:?}"
        );
        assert_eq!(
            (summary.conflict, summary.rejected_before_claim, summary.unsettled),
            (count, count, 0),
            "{summary:?}"
        );
        // Per ID: done, rejected and parked run once, ignored and flaky run twice, and failing runs three times.
        assert_eq!(test.runs().len() as u64, 10 * count);
        // Per ID, one each of rejected, parked, failing, conflicting and without an ID.
        assert_eq!(test.broker.dead_letters().await.len() as u64, 5 * count, "dead letters");
    }
}
