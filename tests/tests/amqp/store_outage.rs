//! A store that is away for a while.

use std::time::Duration;

use einmal::{Context, Failure, MemoryStore};
use einmal_testkit::FaultyStore;
use einmal_tests::amqp::{KINDS, Queue};
use einmal_tests::running::{Running, Runs};
use einmal_tests::trial::Trial;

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
        let handler = {
            let runs = runs.clone();
            move |context: Context| {
                runs.note(context.key().id().as_str());
                // So slow that much is left when the store goes down.
                async {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    Ok::<(), Failure>(())
                }
            }
        };
        let config = queue.config().prefetch(u16::try_from(PREFETCH).unwrap());
        let running = Running::start(queue.worker(config).unwrap().build(store, handler).unwrap());
        let finished = || {
            let summary = running.worker().summary();
            summary.received - summary.in_flight
        };
        running.until("some answers", || Ok(finished() > 400)).await.unwrap();

        faults.down(true);
        let health = running.worker().health();
        running.until("a word that the store is down", || Ok(!health.read().ready)).await.unwrap();
        let failed = faults.total();
        running.until("some more tries", || Ok(faults.total() > failed + 20)).await.unwrap();
        let settled = finished();
        // All that is neither answered nor with the worker. The last acknowledgements are on their way yet.
        let waiting = MESSAGES - usize::try_from(settled).unwrap() - PREFETCH;
        queue.until_count(&queue.name, waiting).await.unwrap();
        let received = running.worker().summary().received;
        running.until("many more tries", || Ok(faults.total() > failed + 200)).await.unwrap();
        // One was waited for before the store went down.
        assert!(running.worker().summary().received <= received + 1, "intake pauses");
        assert_eq!(finished(), settled, "nothing is settled");
        queue.until_count(&queue.name, waiting).await.unwrap();
        assert!(waiting > 0, "the store went down too late");

        faults.down(false);
        running.until_answered(MESSAGES).await.unwrap();
        running.until("good health", || Ok(health.read().ready)).await.unwrap();
        assert_eq!(runs.once().unwrap().len(), Trial::distinct(MESSAGES), "each once, none lost");
        let summary = running.stop().await.unwrap();
        let done = summary.ran_ok + summary.duplicate;
        assert_eq!((done, summary.unsettled), (MESSAGES as u64, 0), "{summary:?}");
        queue.until_empty().await.unwrap();
    }
}
