//! Checks that a RabbitMQ worker acknowledges nothing and stops receiving while its store is unavailable.

use std::time::Duration;

use einmal::MemoryStore;
use einmal_testkit::FaultyStore;
use einmal_tests::amqp::{KINDS, Queue};
use einmal_tests::kill_test::KillTest;
use einmal_tests::running::{Running, Runs};

use crate::support::sleeping;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_acks_nothing_and_applies_backpressure_while_the_store_is_down() {
    const MESSAGES: usize = 10_000;
    const PREFETCH: usize = 256;
    let test = "worker_acks_nothing_and_applies_backpressure_while_the_store_is_down";
    for kind in KINDS {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        queue.publish(0..MESSAGES).await.unwrap();
        let (runs, store) = (Runs::default(), FaultyStore::new(MemoryStore::default()));
        let faults = store.faults();
        // The handler is slow, so that many messages are left when the store goes down.
        let handler = sleeping(Duration::from_millis(10), &runs);
        let config = queue.config().prefetch(u16::try_from(PREFETCH).unwrap());
        let running = Running::start(queue.worker(config).unwrap().build(store, handler).unwrap());
        let finished = || {
            let summary = running.worker().summary();
            summary.received - summary.in_flight
        };
        running.until("some deliveries to finish", || Ok(finished() > 400)).await.unwrap();

        faults.down(true);
        let health = running.worker().health();
        running.until("the worker to notice the outage", || Ok(!health.read().ready)).await.unwrap();
        let failed = faults.total();
        running.until("some failed store calls", || Ok(faults.total() > failed + 20)).await.unwrap();
        let settled = finished();
        // The queue keeps the messages that are neither finished nor prefetched. The last acks may still be in
        // flight.
        let waiting = MESSAGES - usize::try_from(settled).unwrap() - PREFETCH;
        queue.until_count(&queue.name, waiting).await.unwrap();
        let received = running.worker().summary().received;
        running.until("further store calls", || Ok(faults.total() > failed + 200)).await.unwrap();
        // The worker may have been waiting for one more delivery when the store went down.
        assert!(running.worker().summary().received <= received + 1, "the worker must apply backpressure");
        assert_eq!(finished(), settled, "a message was settled during the outage");
        queue.until_count(&queue.name, waiting).await.unwrap();
        assert!(waiting > 0, "the store went down too late");

        faults.down(false);
        running.until_processed(MESSAGES).await.unwrap();
        running.until("good health", || Ok(health.read().ready)).await.unwrap();
        assert_eq!(runs.once().unwrap().len(), KillTest::distinct(MESSAGES), "each ID must run once");
        let summary = running.stop().await.unwrap();
        let done = summary.ran_ok + summary.duplicate;
        assert_eq!((done, summary.unsettled), (MESSAGES as u64, 0), "{summary:?}");
        queue.until_empty().await.unwrap();
    }
}
