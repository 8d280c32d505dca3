//! Tests normal consumption from the queue to the ack. Three in ten of the numbered messages are duplicates.

use einmal::worker::{Lanes, WorkerConfig};
use einmal::{Context, Failure, MemoryStore};
use einmal_tests::amqp::{KINDS, Queue, properties};
use einmal_tests::kafka_worker::ids_of;
use einmal_tests::log_broker::id_of;
use einmal_tests::running::{Running, Runs};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_id_runs_once_and_is_acknowledged_with_any_prefetch() {
    let test = "each_id_runs_once_and_is_acknowledged_with_any_prefetch";
    for kind in KINDS {
        for (prefetch, messages) in [(1, 1_000), (64, 10_000), (1_024, 10_000)] {
            let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
            queue.publish(0..messages).await.unwrap();
            let runs = Runs::default();
            let worker = queue.worker(queue.config().prefetch(prefetch)).unwrap();
            let running = Running::start(worker.build(MemoryStore::default(), runs.counter()).unwrap());
            running.until_processed(messages).await.unwrap();
            let summary = running.stop().await.unwrap();
            assert_eq!(runs.once().unwrap(), ids_of(0..messages));
            assert_eq!(summary.ran_ok + summary.duplicate, messages as u64, "{summary:?}");
            assert_eq!(queue.count(&queue.name).await.unwrap(), 0, "an acknowledgement was lost");
        }
    }
}

/// Consumes 100 MiB in total, with a small prefetch that limits the memory in use.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_of_one_mebibyte_are_consumed_intact() {
    const MESSAGES: usize = 100;
    let test = "messages_of_one_mebibyte_are_consumed_intact";
    for kind in KINDS {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        for number in 0..MESSAGES {
            let payload = vec![u8::try_from(number).unwrap(); 1 << 20];
            queue.send(payload, properties(&format!("large-{number}"))).await.unwrap();
        }
        let runs = Runs::default();
        let handler = {
            let runs = runs.clone();
            move |context: Context| {
                let id = context.key().id().as_str();
                let payload = context.payload();
                assert!(payload.len() == 1 << 20 && id == format!("large-{}", payload[0]), "{id}");
                assert!(payload[..] == vec![payload[0]; 1 << 20][..], "{id}");
                runs.note(id);
                std::future::ready(Ok::<(), Failure>(()))
            }
        };
        let worker = queue.worker(queue.config().prefetch(8)).unwrap().build(MemoryStore::default(), handler);
        let running = Running::start(worker.unwrap());
        running.until_processed(MESSAGES).await.unwrap();
        running.stop().await.unwrap();
        assert_eq!(runs.once().unwrap().len(), MESSAGES);
        queue.until_empty().await.unwrap();
    }
}

/// Of two workers, only the active one receives messages. When it stops, the other must continue in order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_active_consumer_keeps_the_order_across_workers() {
    // The last message is not a duplicate, so no message is left once it has run.
    const MESSAGES: usize = 2_001;
    assert_eq!(ids_of(0..MESSAGES).len(), ids_of(0..MESSAGES - 1).len() + 1);
    let test = "single_active_consumer_keeps_the_order_across_workers";
    for kind in KINDS {
        let kind = kind().single_active_consumer();
        let Some(queue) = Queue::for_test(test, kind).await.unwrap() else { return };
        queue.publish(0..MESSAGES).await.unwrap();
        let order: std::sync::Arc<std::sync::Mutex<Vec<String>>> = Default::default();
        // Both workers share one store.
        let store = std::sync::Arc::new(MemoryStore::default());
        let start = || {
            let order = order.clone();
            let handler = move |context: Context| {
                order.lock().unwrap().push(context.key().id().as_str().to_owned());
                std::future::ready(Ok::<(), Failure>(()))
            };
            let config = WorkerConfig { lanes: Lanes::Partition, ..WorkerConfig::default() };
            let worker = queue.worker(queue.config()).unwrap().worker(config);
            Running::start(worker.build(store.clone(), handler).unwrap())
        };
        let (first, second) = (start(), start());
        let ran = |count: usize| {
            let order = order.clone();
            move || Ok(order.lock().unwrap().len() >= count)
        };
        first.until("the first messages to run", ran(300)).await.unwrap();
        // Either worker can be the active consumer.
        let (busy, idle) =
            if first.worker().summary().received > 0 { (first, second) } else { (second, first) };
        assert_eq!(idle.worker().summary().received, 0);
        busy.stop().await.unwrap();
        let all = ids_of(0..MESSAGES).len();
        idle.until("the remaining messages to run", || Ok(all == order.lock().unwrap().len())).await.unwrap();
        idle.stop().await.unwrap();
        queue.until_empty().await.unwrap();
        let mut expected: Vec<String> = Vec::new();
        for id in (0..MESSAGES).map(id_of) {
            if !expected.contains(&id) {
                expected.push(id);
            }
        }
        let order = order.lock().unwrap();
        let first_difference = order.iter().zip(&expected).position(|(ran, expected)| ran != expected);
        let around_difference =
            first_difference.map(|at| (&order[at.saturating_sub(2)..], &expected[at.saturating_sub(2)..]));
        let around_difference = around_difference
            .map(|(ran, expected)| (&ran[..ran.len().min(9)], &expected[..expected.len().min(9)]));
        assert_eq!(around_difference, None, "after {first_difference:?}");
    }
}
