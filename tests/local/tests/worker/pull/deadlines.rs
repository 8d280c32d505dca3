//! Tests that deadlines are extended for exactly as long as the worker has the message, and which waits are requeued.

use super::*;
use crate::common::{key, store};

#[tokio::test]
async fn running_and_queued_messages_outlast_three_deadlines_without_a_redelivery() {
    for lanes in ALL_LANES {
        let test = Fixture::new();
        test.publish("stuck", 30);
        let _running = test.start(test.builder().lanes(lanes));
        test.wait(3 * DEADLINE).await;
        assert!(test.broker.state().calls[&Call::Extend] <= 27, "three batches, every third of a deadline");
        test.gates.open("stuck");
        test.until_empty().await;
        let extensions = test.entries(Call::Extend);
        test.wait(DEADLINE).await;
        assert_eq!(
            (test.deliveries(), test.runs.lines().len(), test.entries(Call::Extend)),
            (30, 30, extensions)
        );
    }
}

#[tokio::test]
async fn pause_and_store_outage_stop_fetches_but_not_extensions() {
    for is_pause in [true, false] {
        let (test, switch) = (Fixture::new(), PauseSwitch::default());
        test.publish("retries:3", 5);
        let _running = test.start(test.builder().pause_switch(switch.clone()));
        test.wait(SECOND).await;
        if is_pause {
            switch.pause()
        } else {
            test.store.faults().down(true)
        }
        test.wait(DEADLINE).await;
        test.publish("later", 5);
        test.wait(2 * DEADLINE).await;
        assert_eq!(test.deliveries(), 5);
        switch.resume();
        test.store.faults().down(false);
        test.until_empty().await;
        assert_eq!(test.deliveries(), 10);
    }
}

#[tokio::test]
async fn message_is_neither_extended_nor_requeued_after_its_deadline_has_passed() {
    for ends_by_shutdown in [true, false] {
        let test = Fixture::new();
        test.gates.close("retries:60");
        test.publish("retries:60", 1);
        test.broker.state().failing.insert(Call::Extend);
        let running = test.start(test.builder().concurrency(1));
        test.wait(DEADLINE + SECOND).await;
        test.broker.state().failing.clear();
        test.broker.state().is_blocked = true;
        test.wait(DEADLINE).await;
        assert!(running.has_issue("deadlines"));
        if !ends_by_shutdown {
            test.gates.open("retries:60");
            test.until(|| !running.has_issue("deadlines")).await;
        }
        test.stop(running).await;
        assert_eq!(test.broker.state().log, [(Call::Fetch, 0)]);
    }
}

#[tokio::test]
async fn only_entries_that_may_still_succeed_are_retried() {
    let test = Fixture::new();
    test.publish("takes:15", 3);
    for call in [Call::Extend, Call::Ack] {
        let errors = [((call, 0), PullError::unavailable("busy")), ((call, 1), PullError::expired("gone"))];
        test.broker.state().entry_errors.extend(errors);
    }
    let _running = test.start(test.builder());
    test.wait(20 * SECOND).await;
    for call in [Call::Extend, Call::Ack] {
        let mut entries = test.entries(call);
        entries.sort_unstable();
        assert_eq!(entries, [0, 0, 1, 2], "{call:?}");
    }
    test.until_empty().await;
    assert_eq!((test.deliveries(), test.runs.lines().len()), (4, 3));
}

#[tokio::test]
async fn slow_extension_is_abandoned_at_the_deadline() {
    let test = Fixture::new();
    test.publish("stuck", 1);
    test.broker.state().failing.insert(Call::Extend);
    let _running = test.start(test.builder().concurrency(1));
    test.wait(24 * SECOND).await;
    test.broker.state().failing.clear();
    test.broker.state().latency.insert(Call::Extend, 7 * SECOND);
    test.wait(DEADLINE).await;
    assert_eq!(test.broker.state().log, [(Call::Fetch, 0)]);
}

#[tokio::test]
async fn extension_that_hangs_is_repeated_before_the_deadline() {
    let test = Fixture::new();
    test.publish("takes:60", 1);
    test.broker.state().latency.insert(Call::Extend, 10 * MINUTE);
    let _running = test.start(test.builder());
    test.until(|| test.broker.state().calls.contains_key(&Call::Extend)).await;
    test.broker.state().latency.clear();
    test.until_empty().await;
    assert_eq!(test.deliveries(), 1);
}

#[tokio::test]
async fn message_that_outlasts_the_maximum_hold_continues_with_its_newest_receipt() {
    let test = Fixture::new();
    test.broker.state().subscription.max_hold = Some(MINUTE);
    test.publish("takes:130", 1);
    let running = test.start(test.builder());
    test.until_empty().await;
    assert_eq!((test.deliveries(), test.stop(running).await.received, test.runs.lines().len()), (3, 1, 1));
}

#[tokio::test]
async fn requeue_delay_ends_within_the_maximum_hold() {
    let test = Fixture::new();
    test.broker.state().subscription.max_hold = Some(MINUTE);
    test.publish("retries:100", 1);
    let _running = test.start(test.builder());
    test.until_empty().await;
    assert_eq!((test.deliveries(), test.runs.lines().len()), (3, 2));
}

#[tokio::test]
async fn only_a_long_wait_of_an_unordered_message_uses_a_delivery() {
    for (lanes, kind, deliveries) in
        [(Lanes::None, "retries:4", 1), (Lanes::None, "retries:70", 2), (Lanes::Key, "retries:70", 1)]
    {
        let test = Fixture::new();
        test.publish(kind, 1);
        let _running = test.start(test.builder().lanes(lanes));
        test.until_empty().await;
        assert_eq!((test.deliveries(), test.runs.lines().len()), (deliveries, 2), "{lanes:?}, {kind}");
    }
}

#[tokio::test]
async fn extension_in_flight_does_not_overwrite_the_delay_of_a_requeue() {
    let test = Fixture::new();
    test.gates.close("retries:70");
    test.publish("retries:70", 1);
    test.broker.state().latency.insert(Call::Extend, 2 * SECOND);
    let _running = test.start(test.builder());
    test.until(|| test.broker.state().calls.contains_key(&Call::Extend)).await;
    test.gates.open("retries:70");
    test.until_empty().await;
    assert_eq!(test.deliveries(), 2);
}

#[tokio::test]
async fn retries_never_reach_the_brokers_delivery_limit() {
    for (limit, deliveries) in [(1, 1), (2, 1), (3, 2), (6, 3)] {
        let test = Fixture::new();
        test.broker.state().subscription.max_deliveries = Some(limit);
        test.publish("fails:6", 1);
        let running = test.start(test.builder().policy(Policy::builder().max_attempts(8).build().unwrap()));
        test.wait(DEADLINE).await;
        assert_eq!(running.has_issue("deliveries"), limit == 1);
        test.until_empty().await;
        assert_eq!((test.deliveries(), test.runs.lines().len()), (deliveries, 8));
    }
}

#[tokio::test]
async fn receipt_is_neither_extended_nor_requeued_after_its_lease_was_lost() {
    for lanes in ALL_LANES {
        // The lease ends while the handler runs, or while its success or its failure waits for the store.
        for kind in ["stuck", "succeeds", "fails:60"] {
            let test = Fixture::new();
            test.broker.state().subscription.deadline = 3 * MINUTE;
            test.gates.close(kind);
            test.publish(kind, 1);
            // The fixture's own store is exclusive, so its leases are never lost.
            let store = store(&test.clock);
            let running = test.start_on(store.clone(), test.builder().lanes(lanes));
            test.until(|| test.runs.lines().len() == 1).await;
            store.faults().down(true);
            if kind != "stuck" {
                test.gates.open(kind);
            }
            test.wait(70 * SECOND).await;
            test.stop(running).await;
            assert_eq!(test.broker.state().log, [(Call::Fetch, 0)], "{lanes:?}, {kind}");
        }
    }
}

#[tokio::test]
async fn message_whose_outcome_was_refused_is_extended_again_only_after_its_redelivery() {
    for lanes in ALL_LANES {
        let test = Fixture::new();
        test.publish("stuck", 1);
        // The only process of a store keeps its leases during an outage, so only the refusal reveals the loss.
        let _running = test.start(test.builder().lanes(lanes));
        test.until(|| test.runs.lines().len() == 1).await;
        test.store.faults().down(true);
        test.wait(45 * SECOND).await;
        test.store.inner().forget(&key("stuck-0")).await.unwrap();
        test.store.faults().down(false);
        test.gates.open("stuck");
        test.wait(Duration::ZERO).await;
        test.gates.close("stuck");
        test.broker.state().log.clear();
        test.wait(3 * DEADLINE).await;
        assert_eq!(test.broker.state().log[..2], [(Call::Fetch, 0), (Call::Extend, 0)], "{lanes:?}");
        test.gates.open("stuck");
        test.until_empty().await;
        assert_eq!((test.deliveries(), test.runs.lines().len()), (1, 2), "{lanes:?}");
    }
}
