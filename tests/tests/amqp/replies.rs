//! Tests request and reply: the handler's result is published to `reply_to`, also for duplicate requests.

use einmal::{Context, Failure, MemoryStore, Reply};
use einmal_amqp::Queues;
use einmal_tests::amqp::{KINDS, Queue, declare, properties};
use einmal_tests::running::{Running, Runs};
use lapin::types::{AMQPValue, FieldTable};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_request_gets_the_same_reply() {
    const REQUESTS: usize = 500;
    let test = "duplicate_request_gets_the_same_reply";
    for kind in KINDS {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        let Some(reply_queue) = Queue::for_test("replies", kind()).await.unwrap() else { return };
        let request = |number: usize, copy_index: usize| {
            properties(&format!("request-{number}"))
                .with_reply_to(reply_queue.name.as_str().into())
                .with_correlation_id(format!("{number}.{copy_index}").into())
        };
        for number in 0..REQUESTS {
            for copy_index in 0..2 {
                queue.send(b"?".to_vec(), request(number, copy_index)).await.unwrap();
            }
        }
        // The first of these requests has a reply queue that does not exist, and the second has none.
        queue.send(b"?".to_vec(), properties("gone").with_reply_to("nobody-here".into())).await.unwrap();
        queue.send(b"?".to_vec(), properties("silent")).await.unwrap();

        let runs = Runs::default();
        let handler = {
            let runs = runs.clone();
            move |context: Context| {
                let id = context.key().id().as_str();
                runs.note(id);
                // Each run returns a different result, so equal replies prove that the first was replayed.
                std::future::ready(Ok::<_, Failure>(Reply::bytes(format!("{id} {}", rand::random::<u64>()))))
            }
        };
        let worker =
            queue.worker(queue.config().replies(true)).unwrap().build(MemoryStore::default(), handler);
        let running = Running::start(worker.unwrap());
        running.until_processed(2 * REQUESTS + 2).await.unwrap();
        running.stop().await.unwrap();
        assert_eq!(runs.once().unwrap().len(), REQUESTS + 2);
        queue.until_empty().await.unwrap();

        let mut replies: Vec<_> = reply_queue.take(&reply_queue.name).await.unwrap().into_iter().collect();
        replies.sort_by_key(|reply| reply.properties.correlation_id().as_ref().unwrap().to_string());
        assert_eq!(replies.len(), 2 * REQUESTS);
        for pair in replies.chunks(2) {
            let correlation_id =
                |index: usize| pair[index].properties.correlation_id().as_ref().unwrap().to_string();
            let number = correlation_id(0).split('.').next().unwrap().to_owned();
            assert_eq!(
                [correlation_id(0), correlation_id(1)],
                [format!("{number}.0"), format!("{number}.1")]
            );
            assert_eq!(pair[0].data, pair[1].data);
            assert!(pair[0].data.starts_with(format!("request-{number} ").as_bytes()));
        }
    }
}

/// One client does not consume its replies. The other client must still get its own, and the health issue must clear.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_reply_queue_blocks_no_other_client() {
    const REQUESTS: usize = 300;
    let test = "full_reply_queue_blocks_no_other_client";
    let Some(queue) = Queue::for_test(test, Queues::quorum()).await.unwrap() else { return };
    let Some(reply_queue) = Queue::for_test("replies", Queues::quorum()).await.unwrap() else { return };
    let full = format!("{}-full", queue.name);
    let mut arguments = FieldTable::default();
    arguments.insert("x-max-length".into(), AMQPValue::LongLongInt(5));
    arguments.insert("x-overflow".into(), AMQPValue::LongString("reject-publish".into()));
    declare(&queue.address, &full, arguments).await.unwrap();
    for (to, client) in [(&full, "full"), (&reply_queue.name, "other")] {
        for number in 0..REQUESTS {
            let request = properties(&format!("{client}-{number}")).with_reply_to(to.as_str().into());
            queue.send(b"?".to_vec(), request).await.unwrap();
        }
    }
    let handler = |_: Context| std::future::ready(Ok::<_, Failure>(Reply::bytes("!")));
    // The prefetch is smaller than the number of requests with a full reply queue.
    let config = queue.config().replies(true).prefetch(64);
    let running =
        Running::start(queue.worker(config).unwrap().build(MemoryStore::default(), handler).unwrap());
    running.until_processed(2 * REQUESTS).await.unwrap();
    reply_queue.until_count(&reply_queue.name, REQUESTS).await.unwrap();
    running.until_no_issue().await.unwrap();
    running.stop().await.unwrap();
    queue.until_empty().await.unwrap();
}
