//! Tests delayed retries, for which a message waits in a delay queue instead of in the worker.

use std::sync::Arc;
use std::time::Duration;

use einmal::claim::{ClaimAnswer, ClaimRequest, SettleAnswer, Token, Transition};
use einmal::{
    Context, DedupKey, DedupStoreExt, Failure, FingerprintPolicy, MemoryConfig, MemoryStore, MessageId,
    Policy, Scope,
};
use einmal_amqp::{AmqpConfig, AmqpMessage, Delays, Queues};
use einmal_testkit::ManualClock;
use einmal_tests::amqp::{KINDS, Queue, properties};
use einmal_tests::running::{Running, Runs};
use lapin::types::{AMQPValue, FieldTable};

const SECOND: Duration = Duration::from_secs(1);

/// The backoff is longer than the policy's `max_wait`, so the worker requeues the message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_backoff_is_spent_in_a_delay_queue_and_counts_no_attempt() {
    let test = "long_backoff_is_spent_in_a_delay_queue_and_counts_no_attempt";
    for kind in KINDS {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        let sent = properties("later").with_correlation_id("c".into());
        queue.send(b"once".to_vec(), sent).await.unwrap();
        let runs = Runs::default();
        let handler = {
            let runs = runs.clone();
            move |context: Context| {
                let message: &AmqpMessage = context.delivery().original().unwrap();
                assert_eq!(message.properties.correlation_id().as_ref().unwrap().as_str(), "c");
                assert_eq!(message.exchange, "");
                assert_eq!(context.payload(), b"once");
                runs.note(context.key().id().as_str());
                let nth = runs.count("later");
                assert_eq!(usize::try_from(context.attempt()).unwrap(), nth, "waiting counted as an attempt");
                std::future::ready(if nth == 1 {
                    Err(Failure::retry_after(SECOND * 4))
                } else {
                    Ok::<(), Failure>(())
                })
            }
        };
        let policy = Policy::builder().max_wait(SECOND).build().unwrap();
        let config = queue.config().delays(Delays::new([SECOND]));
        // With a manual clock, the backoff ends when the test advances it, however slow the broker is.
        let clock = ManualClock::new();
        let store = MemoryStore::new(MemoryConfig::default(), clock.shared());
        let running =
            Running::start(queue.worker(config).unwrap().policy(policy).build(store, handler).unwrap());
        running.until("two requeues", || Ok(running.worker().summary().not_yet >= 2)).await.unwrap();
        assert_eq!(runs.count("later"), 1);
        clock.advance(SECOND * 4);
        running.until("the second run", || Ok(runs.count("later") == 2)).await.unwrap();
        let summary = running.stop().await.unwrap();
        assert_eq!((summary.ran_ok, summary.duplicate, summary.unsettled), (1, 0, 0), "{summary:?}");
        // The message was requeued right after it failed, and then each time it arrived too early.
        assert!(summary.not_yet >= 2, "{summary:?}");
        assert_eq!(summary.received, summary.not_yet + 1, "{summary:?}");
        queue.until_empty().await.unwrap();
    }
}

/// Another process holds the claim for longer than a duplicate may wait in the worker.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_of_a_message_in_progress_elsewhere_is_delayed() {
    let test = "duplicate_of_a_message_in_progress_elsewhere_is_delayed";
    for kind in KINDS {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        // With a manual clock, the other process's lease never expires.
        let store = Arc::new(MemoryStore::new(MemoryConfig::default(), ManualClock::new().shared()));
        let runs = Runs::default();
        let policy = Policy::builder().max_wait(Duration::from_millis(200)).build().unwrap();
        let key = DedupKey::new(Scope::new(&queue.name).unwrap(), MessageId::new("theirs").unwrap());
        // Claim the key directly in the store, as another process would.
        let delivery = einmal::Delivery::new(einmal::Position::in_queue("q"), Some("x".into()));
        let request = ClaimRequest {
            key,
            token: Token::random(),
            fingerprint: FingerprintPolicy::default().of(&delivery),
            rules: policy.rules(),
            started: true,
            group: None,
        };
        let ClaimAnswer::Acquired(claim) = store.claim(request).await.unwrap() else {
            panic!("not acquired")
        };
        queue.send(b"x".to_vec(), properties("theirs")).await.unwrap();

        let config = queue.config().delays(Delays::new([SECOND]));
        let worker = queue.worker(config).unwrap().policy(policy).build(Arc::clone(&store), runs.counter());
        let running = Running::start(worker.unwrap());
        running.until("two requeues", || Ok(running.worker().summary().in_progress >= 2)).await.unwrap();
        let response = store.settle(&claim, Transition::Complete { result: None }).await.unwrap();
        assert!(matches!(response, SettleAnswer::Applied(_)));
        running
            .until("the duplicate to be settled", || Ok(running.worker().summary().duplicate == 1))
            .await
            .unwrap();
        let summary = running.stop().await.unwrap();
        assert_eq!((runs.ids(), summary.unsettled), (0, 0), "{summary:?}");
        assert_eq!(summary.received, summary.in_progress + 1, "{summary:?}");
        queue.until_empty().await.unwrap();
    }
}

/// The worker is configured with a delay whose queue was never declared.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_waits_in_the_worker_if_its_delay_queue_is_missing() {
    let test = "message_waits_in_the_worker_if_its_delay_queue_is_missing";
    let Some(queue) = Queue::for_test(test, Queues::quorum()).await.unwrap() else { return };
    queue.send(b"once".to_vec(), properties("later")).await.unwrap();
    let runs = Runs::default();
    let handler = {
        let runs = runs.clone();
        move |context: Context| {
            runs.note(context.key().id().as_str());
            let first = runs.count("later") == 1;
            std::future::ready(if first {
                Err(Failure::retry_after(SECOND * 2))
            } else {
                Ok::<(), Failure>(())
            })
        }
    };
    let policy = Policy::builder().max_wait(SECOND).build().unwrap();
    let config = AmqpConfig::builder(&queue.address, &queue.name).delays(Delays::new([SECOND * 7]));
    let worker = queue.worker(config).unwrap().policy(policy).build(MemoryStore::default(), handler);
    let running = Running::start(worker.unwrap());
    running.until("the second run", || Ok(runs.count("later") == 2)).await.unwrap();
    running.until_processed(1).await.unwrap();
    let summary = running.stop().await.unwrap();
    assert_eq!((summary.received, summary.ran_ok, summary.not_yet), (1, 1, 0), "{summary:?}");
    queue.until_empty().await.unwrap();
}

/// An older broker would redeliver each requeued message immediately, in an endless loop.
#[tokio::test]
async fn broker_delays_are_refused_before_rabbitmq_4_3() {
    let test = "broker_delays_are_refused_before_rabbitmq_4_3";
    let Some(queue) = Queue::for_test(test, Queues::quorum()).await.unwrap() else { return };
    let config =
        AmqpConfig::builder(&queue.address, &queue.name).delays(Delays::by_the_broker(SECOND, SECOND * 60));
    let worker = queue.worker(config).unwrap().build(MemoryStore::default(), Runs::default().counter());
    let running = Running::start(worker.unwrap());
    // Version 4.3 and later support delayed retries, so the worker must run normally there.
    let version = queue.version().await.unwrap();
    let numbers: Vec<u32> = version.split('.').filter_map(|number| number.parse().ok()).collect();
    if numbers >= vec![4, 3] {
        running.until("good health", || Ok(running.worker().health().read().ready)).await.unwrap();
        running.stop().await.unwrap();
        return;
    }
    let error = running.end().await.unwrap_err().to_string();
    assert!(error.contains(&version) && error.contains("needs 4.3 or later"), "{error}");
}

/// The message once expired in this queue and was moved back, so it has an `x-death` header. If that header were
/// republished, the broker would mistake the return from the delay queue for a dead-letter cycle, and drop the
/// message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_with_an_old_x_death_header_returns_from_its_delay_queue() {
    let test = "message_with_an_old_x_death_header_returns_from_its_delay_queue";
    for kind in KINDS {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        let text = |text: &str| AMQPValue::LongString(text.into());
        let mut death = FieldTable::default();
        for (name, value) in [
            ("queue", text(&queue.name)),
            ("reason", text("expired")),
            ("exchange", text("")),
            ("count", AMQPValue::LongLongInt(1)),
            ("routing-keys", AMQPValue::FieldArray(vec![text(&queue.name)].into())),
        ] {
            death.insert(name.into(), value);
        }
        let mut headers = FieldTable::default();
        headers.insert("x-death".into(), AMQPValue::FieldArray(vec![AMQPValue::FieldTable(death)].into()));
        for id in ["a", "b", "c"] {
            queue.send(b"x".to_vec(), properties(id).with_headers(headers.clone())).await.unwrap();
        }
        let runs = Runs::default();
        let handler = {
            let runs = runs.clone();
            move |context: Context| {
                let id = context.key().id().as_str();
                runs.note(id);
                let first = runs.count(id) == 1;
                std::future::ready(if first {
                    Err(Failure::retry_after(SECOND * 2))
                } else {
                    Ok::<(), Failure>(())
                })
            }
        };
        let policy = Policy::builder().max_wait(SECOND).build().unwrap();
        let config = queue.config().delays(Delays::new([SECOND]));
        let worker = queue.worker(config).unwrap().policy(policy).build(MemoryStore::default(), handler);
        let running = Running::start(worker.unwrap());
        running.until("all to be done", || Ok(running.worker().summary().ran_ok == 3)).await.unwrap();
        let summary = running.stop().await.unwrap();
        assert!(summary.not_yet >= 3, "{summary:?}");
        queue.until_empty().await.unwrap();
    }
}
