//! Tests of start-up, broker outages, shutdown and dead letters.

use einmal::check::Finding;
use einmal::operator::Filter;
use einmal::worker::pull::{CollectError, PullCollector};

use super::*;

#[tokio::test]
async fn failed_check_or_unusable_deadline_stops_the_worker_before_it_fetches() {
    for cause in ["acks are off", "too short"] {
        let test = Fixture::new();
        match cause {
            "too short" => test.broker.state().subscription.deadline = Duration::ZERO,
            _ => test.broker.state().subscription.findings.push(Finding::failed("queue", cause, "")),
        }
        test.publish("quick", 1);
        let running = test.start(test.builder());
        test.until(|| running.task.is_finished()).await;
        assert!(running.task.await.unwrap().unwrap_err().to_string().contains(cause));
        assert_eq!((running.worker.health().read().live, test.deliveries()), (false, 0));
    }
}

#[tokio::test]
async fn refused_calls_are_reported_without_interruption_until_they_succeed() {
    for (call, issue) in
        [(Call::Subscribe, "broker"), (Call::Fetch, "broker"), (Call::Ack, "acknowledgements")]
    {
        let test = Fixture::new();
        test.broker.state().failing.insert(call);
        test.broker.state().latency.insert(call, SECOND);
        test.publish("quick", 1);
        let running = test.start(test.builder());
        test.wait(2 * SECOND).await;
        for _ in 0..60 {
            test.wait(SECOND).await;
            assert!(running.has_issue(issue) && running.worker.health().read().ready == (call == Call::Ack));
        }
        test.broker.state().failing.clear();
        test.until_empty().await;
        assert_eq!((running.worker.health().read().reasons, test.runs.lines().len()), (vec![], 1));
    }
}

#[tokio::test]
async fn lag_that_the_broker_does_not_deliver_is_reported() {
    let test = Fixture::new();
    test.broker.state().is_blocked = true;
    test.publish("quick", 7);
    let running = test.start(test.builder());
    test.wait(MINUTE).await;
    assert!(running.has_issue("no deliveries"));
    assert!(test.broker.state().calls[&Call::Fetch] <= 4, "an idle worker makes one long poll at a time");
    let workers = crate::common::drive(&test.clock, test.operator().workers()).await.unwrap();
    assert_eq!((workers[0].lag, workers[0].lag_is_shared), (Some(7), true));
    test.broker.state().is_blocked = false;
    test.until(|| !running.has_issue("no deliveries")).await;
}

#[tokio::test]
async fn shutdown_requeues_a_lane_in_order_after_its_last_acknowledgement() {
    let test = Fixture::new();
    test.broker.state().latency.insert(Call::Ack, SECOND);
    test.publish("takes:50", 25);
    let running = test.start(test.builder().lanes(Lanes::Key).drain(MINUTE));
    test.wait(SECOND).await;
    test.broker.state().log.clear();
    test.stop(running).await;
    test.broker.state().log.retain(|(call, _)| *call != Call::Extend);
    let requeues = (1..25).map(|number| (Call::Requeue, number));
    assert_eq!(test.broker.state().log, [(Call::Ack, 0)].into_iter().chain(requeues).collect::<Vec<_>>());
    assert!(test.broker.state().messages.values().all(|stored| stored.visible_at <= test.clock.monotonic()));
}

#[tokio::test]
async fn shutdown_requeues_unordered_messages_during_the_drain_and_does_not_fetch_them_again() {
    let test = Fixture::new();
    test.publish("takes:15", 1);
    test.publish("retries:4", 1);
    let running = test.start(test.builder());
    test.wait(SECOND / 2).await;
    test.stop(running).await;
    test.broker.state().log.retain(|(call, _)| *call != Call::Extend);
    assert_eq!(test.broker.state().log[2..], [(Call::Requeue, 1), (Call::Ack, 0)]);
}

#[tokio::test]
async fn messages_that_arrive_after_the_shutdown_request_are_requeued() {
    let test = Fixture::new();
    test.broker.state().latency.insert(Call::Fetch, 2 * SECOND);
    test.publish("quick", 2);
    let running = test.start(test.builder());
    test.wait(SECOND).await;
    assert_eq!((test.stop(running).await.received, test.entries(Call::Requeue)), (0, vec![0, 1]));
}

#[tokio::test]
async fn broker_that_hangs_does_not_prevent_a_shutdown() {
    let test = Fixture::new();
    test.publish("takes:3", 25);
    let running = test.start(test.builder().lanes(Lanes::Key));
    test.wait(SECOND).await;
    test.broker
        .state()
        .latency
        .extend([Call::Fetch, Call::Extend, Call::Ack, Call::Requeue].map(|call| (call, 60 * MINUTE)));
    test.wait(SECOND).await;
    running.shutdown.cancel();
    test.wait(12 * SECOND).await;
    assert!(running.task.is_finished());
}

#[tokio::test]
async fn dead_letter_that_is_too_large_for_the_broker_goes_to_the_store() {
    let test = Fixture::new();
    test.broker.state().refuses_dead_letters = true;
    test.publish("fails:1", 1);
    let _running = test.start(test.builder().durable_retries(None));
    test.until_empty().await;
    assert_eq!(test.operator().dead_letters(&Filter::default(), 100).await.unwrap().len(), 1);
}

#[tokio::test]
async fn collector_acknowledges_only_counted_dead_letters_that_it_has_stored() {
    let (test, scope) = (Fixture::new(), Scope::new(SCOPE).unwrap());
    test.publish("dead", 25);
    let (open, operator) =
        (async || PullCollector::open(Arc::new(test.broker.clone())).await.unwrap(), test.operator());
    test.store.faults().down(true);
    assert!(matches!(
        open().await.collect(&operator, Some(&scope), |_| {}).await,
        Err(CollectError::Store(_))
    ));
    assert_eq!(test.deliveries(), 0);
    test.store.faults().down(false);
    assert!(matches!(open().await.collect(&operator, None, |_| {}).await, Err(CollectError::NoScope)));

    let collector = open().await;
    test.publish("later", 3);
    let moved = collector.collect(&operator, Some(&scope), |_| {}).await.unwrap();
    assert_eq!((moved.stored, moved.missed, test.broker.state().messages.len()), (25, 0, 3));
    assert_eq!(operator.dead_letters(&Filter::default(), 100).await.unwrap().len(), 25);
}

#[tokio::test]
async fn collector_ends_only_after_five_empty_fetches_in_a_row() {
    let (test, scope) = (Fixture::new(), Scope::new(SCOPE).unwrap());
    test.publish("dead", 25);
    test.broker.state().empty_fetches.extend((1..=4).chain(6..=9).chain(11..=15));
    let collector = PullCollector::open(Arc::new(test.broker.clone())).await.unwrap();
    let moved = collector.collect(&test.operator(), Some(&scope), |_| {}).await.unwrap();
    assert_eq!((moved.stored, moved.missed), (20, 5));
}
