//! Tests that a worker fetches enough to keep its handlers busy, and no more.

use einmal::operator::Actor;
use einmal::worker::{Limits, RateLimit};
use einmal::{Answers, Reply};

use super::*;

#[tokio::test]
async fn workers_share_a_backlog_of_slow_messages() {
    let test = Fixture::new();
    test.publish("takes:10", 40);
    let first = test.start(test.builder().concurrency(4));
    test.wait(25 * SECOND).await;
    assert_eq!(test.deliveries(), 12);
    let second = test.start(test.builder().concurrency(4));
    test.until_empty().await;
    assert_eq!((test.stop(first).await.received, test.stop(second).await.received), (24, 16));
}

#[tokio::test]
async fn quick_handler_gets_full_and_concurrent_batches_from_a_distant_broker() {
    let test = Fixture::new();
    test.broker.state().latency.extend([(Call::Fetch, SECOND / 20), (Call::Ack, SECOND / 20)]);
    test.publish("quick", 2000);
    let (began, _running) = (test.clock.monotonic(), test.start(test.builder().concurrency(2)));
    test.until_empty().await;
    let (took, calls) = (test.clock.monotonic() - began, test.broker.state().calls.clone());
    // One fetch at a time would take ten seconds.
    assert!(took < 5 * SECOND && calls[&Call::Fetch] < 250 && calls[&Call::Ack] < 300, "{took:?}, {calls:?}");
}

#[tokio::test]
async fn batch_handler_gets_full_batches() {
    for lanes in ALL_LANES {
        let test = Fixture::new();
        test.publish("quick", 100);
        let sizes = test.runs.clone();
        let handler = move |batch: Vec<Context>| {
            sizes.append(batch.len().to_string());
            std::future::ready(Ok::<Answers, Failure>(batch.iter().map(|_| Ok(Reply::none())).collect()))
        };
        let builder = test.builder().policy(Policy::builder().batch(50, SECOND).build().unwrap());
        let worker = builder.lanes(lanes).concurrency(1).build_batch(test.store.clone(), handler).unwrap();
        tokio::spawn(async move { worker.run(CancellationToken::new()).await });
        test.until_empty().await;
        assert_eq!(test.runs.lines(), ["50", "50"], "{lanes:?}");
    }
}

#[tokio::test]
async fn waiting_messages_leave_no_handler_idle() {
    for (lanes, kind) in [(Lanes::Key, "stuck"), (Lanes::None, "retries:4")] {
        let test = Fixture::new();
        test.publish(kind, 30);
        test.publish("other", 1);
        let _running = test.start(test.builder().lanes(lanes).concurrency(2));
        test.wait(2 * SECOND).await;
        assert_eq!(test.entries(Call::Ack), [30], "{lanes:?}");
    }
}

#[tokio::test]
async fn backlog_of_a_stuck_key_is_fetched_only_up_to_the_limits() {
    for limits in
        [Limits { deliveries: 25, ..Limits::default() }, Limits { bytes: 25_000, ..Limits::default() }]
    {
        let test = Fixture::new();
        test.publish("stuck", 100);
        let _running = test.start(test.builder().lanes(Lanes::Key).limits(limits));
        test.wait(5 * SECOND).await;
        assert_eq!(test.deliveries(), 25);
    }
}

#[tokio::test]
async fn worker_of_a_paused_scope_fetches_nothing() {
    let (test, scope, actor) = (Fixture::new(), Scope::new(SCOPE).unwrap(), Actor::new("ada", "a test"));
    let _idle = test.start(test.builder());
    test.wait(SECOND).await;
    test.operator().pause(&scope, &actor).await.unwrap();
    test.wait(5 * SECOND).await;
    test.publish("quick", 5);
    let later = test.start(test.builder());
    test.wait(MINUTE).await;
    assert!(later.worker.health().read().ready && !later.has_issue("no deliveries"));
    assert_eq!(test.deliveries(), 0);
    test.operator().resume(&scope, &actor).await.unwrap();
    test.until_empty().await;
}

#[tokio::test]
async fn rate_limit_is_reached_without_hoarding() {
    let test = Fixture::new();
    test.publish("quick", 100);
    let _running = test.start(test.builder().rate_limit(RateLimit::per_second(2)));
    test.wait(10 * SECOND).await;
    let counts = (test.runs.lines().len(), test.deliveries());
    assert!(counts.0 >= 20 && counts.1 <= counts.0 + 3, "{counts:?}");
}

#[tokio::test]
async fn open_breaker_holds_its_messages_and_fetches_one_for_each_probe() {
    let test = Fixture::new();
    test.publish("poison", 20);
    test.publish("quick", 100);
    let breaker = CircuitBreaker::default().failures(3).max_probe_interval(5 * SECOND);
    let running = test.start(test.builder().concurrency(4).circuit_breaker(breaker));
    test.wait(DEADLINE + 5 * SECOND).await;
    assert!(running.has_issue("circuit breaker") && test.deliveries() <= 20, "{}", test.deliveries());
    assert!(test.entries(Call::Fetch).into_iter().eq(0..test.deliveries()));
    test.wait(2 * MINUTE).await;
    assert!(running.worker.summary().ran_ok > 0);
}

#[tokio::test]
async fn stored_messages_whose_acks_wait_for_a_sync_delay_no_fetch() {
    for lanes in ALL_LANES {
        let test = Fixture::new();
        test.store.local_state().unwrap().record_late_syncs();
        test.publish("fails:600", 3);
        test.publish("quick", 1);
        let _running = test.start(test.builder().lanes(lanes).concurrency(1));
        test.until(|| test.runs.count("quick-0") == 1).await;
        assert!(test.entries(Call::Ack).len() <= 1 && test.broker.state().messages.len() >= 3, "{lanes:?}");
        test.until_empty().await;
    }
}
