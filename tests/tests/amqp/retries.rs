//! Messages that the broker keeps for a while, instead of the worker.

use std::sync::Arc;
use std::time::Duration;

use einmal::claim::{ClaimAnswer, ClaimRequest, SettleAnswer, Token, Verb};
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

/// A long back-off is spent with the broker, and costs no attempt.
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
                let nth = runs.of("later");
                assert_eq!(
                    usize::try_from(context.attempt()).unwrap(),
                    nth,
                    "an attempt was spent on waiting"
                );
                std::future::ready(if nth == 1 {
                    Err(Failure::retry_after(SECOND * 4))
                } else {
                    Ok::<(), Failure>(())
                })
            }
        };
        let policy = Policy::builder().max_wait(SECOND).build().unwrap();
        let config = queue.config().delays(Delays::new([SECOND]));
        // The back-off ends when the test says so, however slow the broker is.
        let clock = ManualClock::new();
        let store = MemoryStore::new(MemoryConfig::default(), clock.shared());
        let running =
            Running::start(queue.worker(config).unwrap().policy(policy).build(store, handler).unwrap());
        running.until("two returns", || Ok(running.worker().summary().not_yet >= 2)).await.unwrap();
        assert_eq!(runs.of("later"), 1);
        clock.advance(SECOND * 4);
        running.until("the second run", || Ok(runs.of("later") == 2)).await.unwrap();
        let summary = running.stop().await.unwrap();
        assert_eq!((summary.ran_ok, summary.duplicate, summary.unsettled), (1, 0, 0), "{summary:?}");
        // At once after it failed, and then each time that it came too early.
        assert!(summary.not_yet >= 2, "{summary:?}");
        assert_eq!(summary.received, summary.not_yet + 1, "{summary:?}");
        queue.until_empty().await.unwrap();
    }
}

/// Handled by somebody else, for longer than a copy waits here.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_of_a_message_in_progress_elsewhere_is_delayed() {
    let test = "duplicate_of_a_message_in_progress_elsewhere_is_delayed";
    for kind in KINDS {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        // The other one's lease does not end.
        let store = Arc::new(MemoryStore::new(MemoryConfig::default(), ManualClock::new().shared()));
        let runs = Runs::default();
        let policy = Policy::builder().max_wait(Duration::from_millis(200)).build().unwrap();
        let key = DedupKey::new(Scope::new(&queue.name).unwrap(), MessageId::new("theirs").unwrap());
        // Another process, as the store sees it.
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
        running.until("two returns", || Ok(running.worker().summary().in_progress >= 2)).await.unwrap();
        let done = store.settle(&claim, Verb::Complete { result: None }).await.unwrap();
        assert!(matches!(done, SettleAnswer::Applied(_)));
        running.until("the answer", || Ok(running.worker().summary().duplicate == 1)).await.unwrap();
        let summary = running.stop().await.unwrap();
        assert_eq!((runs.ids(), summary.unsettled), (0, 0), "{summary:?}");
        assert_eq!(summary.received, summary.in_progress + 1, "{summary:?}");
        queue.until_empty().await.unwrap();
    }
}

/// Nobody has made the queue for that delay.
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
            let first = runs.of("later") == 1;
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
    running.until("the second run", || Ok(runs.of("later") == 2)).await.unwrap();
    running.until_answered(1).await.unwrap();
    let summary = running.stop().await.unwrap();
    assert_eq!((summary.received, summary.ran_ok, summary.not_yet), (1, 1, 0), "{summary:?}");
    queue.until_empty().await.unwrap();
}

/// It would get each message back at once, and deliver it again, without end.
#[tokio::test]
async fn broker_delays_are_refused_before_rabbitmq_4_3() {
    let test = "broker_delays_are_refused_before_rabbitmq_4_3";
    let Some(queue) = Queue::for_test(test, Queues::quorum()).await.unwrap() else { return };
    let config =
        AmqpConfig::builder(&queue.address, &queue.name).delays(Delays::by_the_broker(SECOND, SECOND * 60));
    let worker = queue.worker(config).unwrap().build(MemoryStore::default(), Runs::default().counter());
    let running = Running::start(worker.unwrap());
    // From 4.3 on it has them, and then the worker goes on.
    let version = queue.version().await.unwrap();
    let numbers: Vec<u32> = version.split('.').filter_map(|number| number.parse().ok()).collect();
    if numbers >= vec![4, 3] {
        running.until("good health", || Ok(running.worker().health().read().ready)).await.unwrap();
        running.stop().await.unwrap();
        return;
    }
    let error = running.end().await.unwrap_err().to_string();
    assert!(error.contains(&version) && error.contains("only from 4.3 on"), "{error}");
}

/// It was a dead letter of this very queue before, as one that had expired and was moved back. By the header that says so
/// the broker takes a message that comes back from its delay for one that goes in circles, and loses it.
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
                let first = runs.of(id) == 1;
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
