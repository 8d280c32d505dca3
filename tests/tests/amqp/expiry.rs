//! Tests that a message's `expiration` becomes an expiry time, which survives its retries.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::worker::DurableRetries;
use einmal::{Clock, Context, Failure, MemoryStore, Policy, SystemClock, Timestamp};
use einmal_amqp::{Delays, Queues, delivery_of};
use einmal_tests::amqp::{Queue, header, properties};
use einmal_tests::running::Running;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expiry_time_survives_a_delay_queue_the_store_and_dead_lettering() {
    let test = "expiry_time_survives_a_delay_queue_the_store_and_dead_lettering";
    for retries in [None, Some(DurableRetries::default())] {
        let Some(queue) = Queue::for_test(test, Queues::quorum()).await.unwrap() else { return };
        queue.send(b"open".to_vec(), properties("valve").with_expiration("3600000".into())).await.unwrap();
        let seen = Arc::new(Mutex::new(Vec::new()));
        let record = Arc::clone(&seen);
        let handler = move |context: Context| {
            record.lock().unwrap().push(context.delivery().expires_at());
            let failure = if context.attempt() == 1 {
                Failure::retry_after(2 * SECOND)
            } else {
                Failure::reject("stuck")
            };
            std::future::ready(Err::<(), _>(failure))
        };
        let worker = queue.worker(queue.config().delays(Delays::new([SECOND]))).unwrap();
        let worker =
            worker.policy(Policy::builder().max_wait(SECOND).build().unwrap()).durable_retries(retries);
        let running = Running::start(worker.build(MemoryStore::default(), handler).unwrap());
        queue.until_count(&queue.dead_letters(), 1).await.unwrap();
        assert!(running.stop().await.unwrap().not_yet > 0, "the message must have left the worker");
        let dead = queue.take(&queue.dead_letters()).await.unwrap();
        let at = Timestamp::from_micros(header(&dead[0], "einmal-expires-at").unwrap().parse().unwrap());
        assert_eq!(*seen.lock().unwrap(), [Some(at); 2], "{retries:?}");
    }
}

#[test]
fn ttl_counts_from_a_plausible_timestamp_and_otherwise_from_the_delivery() {
    let expires_at = |ttl: &str, timestamp: Option<u64>| {
        let mut message = lapin::message::Delivery::mock(1, "".into(), "q".into(), false, Vec::new());
        let sent = properties("a").with_expiration(ttl.into());
        message.properties = timestamp.into_iter().fold(sent, lapin::BasicProperties::with_timestamp);
        delivery_of("q", &mut message).expires_at()
    };
    let before = SystemClock.wall();
    let sent = before.as_micros() / 1_000_000 - 60;
    let end = Timestamp::from_micros(sent * 1_000_000).after(HOUR);
    assert_eq!(expires_at("3600000", Some(sent)), Some(end.after(SECOND)));
    assert_eq!(expires_at("3600000", Some(sent * 1000)), Some(end.after(SECOND / 1000)));
    for timestamp in [None, Some(0), Some(sent - 7200), Some(sent + 7200), Some(u64::MAX)] {
        for (text, ttl) in [("3600000", HOUR), ("0", SECOND)] {
            let at = expires_at(text, timestamp).unwrap();
            assert!(
                (before.after(ttl)..=SystemClock.wall().after(ttl)).contains(&at),
                "{text} {timestamp:?}"
            );
        }
    }
    let just_overdue = expires_at("58000", Some(sent)).unwrap();
    assert!((before.after(58 * SECOND)..=SystemClock.wall().after(58 * SECOND)).contains(&just_overdue));
    assert_eq!(expires_at("soon", None), None);
}
