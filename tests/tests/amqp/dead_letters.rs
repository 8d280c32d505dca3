//! Tests dead letters on a real RabbitMQ: their confirms, their contents, crashes while publishing, and resending
//! them by hand to their source queue.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use einmal::{
    Context, DeadLetter, DeadLetterReason, DeadLetters, DedupKey, DedupStore, Delivery, Failure, MemoryStore,
    MessageId, Position, Scope, Timestamp,
};
use einmal_amqp::{AmqpConfig, AmqpDeadLetters, DeadLetterQueue};
use einmal_tests::amqp::{KINDS, Queue, header, properties};
use einmal_tests::amqp_raw::{RawChannel, header as header_of, long, properties as raw_properties, short};
use einmal_tests::kill_points::KillPoint;
use einmal_tests::kill_test::KillTest;
use einmal_tests::running::{Running, Runs};
use futures_util::future::join_all;
use lapin::types::{AMQPValue, FieldTable};

use crate::support::{
    check_dead_letters_after_kills, kill_at, parses_json, rejects_first_run, stop_gracefully,
};

/// With many publishes in flight on one channel, lapin attributes returns to the wrong message, so that an unroutable
/// one can look delivered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_unroutable_dead_letter_fails_among_concurrent_publishes() {
    const DEAD_LETTERS: usize = 2_000;
    let test = "each_unroutable_dead_letter_fails_among_concurrent_publishes";
    for kind in KINDS {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        // The dead letters of the odd numbers come from a `nowhere-…` queue, which has no dead-letter queue.
        let config = AmqpConfig::builder(&queue.address, "consumed").build().unwrap();
        let dead_letters = AmqpDeadLetters::new(&config, DeadLetterQueue::default()).unwrap();
        let publish = |number: usize| {
            let source =
                if number.is_multiple_of(2) { queue.name.clone() } else { format!("nowhere-{}", queue.name) };
            let delivery = Delivery::new(Position::in_queue(source), Some(number.to_string().into()));
            let at = Timestamp::from_micros(1);
            dead_letters.publish(DeadLetter::from_message(delivery, DeadLetterReason::Conflict, at))
        };
        let published = join_all((0..DEAD_LETTERS).map(publish)).await;
        for (number, published) in published.iter().enumerate() {
            assert_eq!(published.is_ok(), number % 2 == 0, "{number}: {published:?}");
        }
        let problem = published[1].as_ref().unwrap_err().to_string();
        assert!(problem.contains("no queue"), "{problem}");
        let arrived: HashSet<_> = queue
            .take(&queue.dead_letters())
            .await
            .unwrap()
            .into_iter()
            .map(|dead_letter| dead_letter.data)
            .collect();
        assert_eq!(
            arrived,
            (0..DEAD_LETTERS).step_by(2).map(|number| number.to_string().into_bytes()).collect()
        );
    }
}

/// The worker is killed before and after it publishes a dead letter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_killed_around_a_publish_loses_no_dead_letter_and_repeats_no_run() {
    const MESSAGES: usize = 1_000;
    let test = "worker_killed_around_a_publish_loses_no_dead_letter_and_repeats_no_run";
    for (kind, point) in KINDS.into_iter().zip(KillPoint::DEAD_LETTER) {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        queue.publish(0..MESSAGES).await.unwrap();
        let program = env!("CARGO_BIN_EXE_kill-worker");
        let kill_test = KillTest::new(program, queue.source(), MESSAGES, "partition", "strict").unwrap();
        kill_at(&kill_test, point, [1, 4, 3]);
        let mut last_worker = kill_test.spawn(None).unwrap();
        kill_test.until_settled(&mut last_worker).unwrap();
        stop_gracefully(last_worker);
        queue.until_empty().await.unwrap();
        let arrived = queue.take(&queue.dead_letters()).await.unwrap();
        check_dead_letters_after_kills(&kill_test, point, MESSAGES, &arrived, header);
    }
}

/// The payload is not JSON, and the message has properties and headers of many types.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unparsable_payload_is_dead_lettered_unchanged() {
    let test = "unparsable_payload_is_dead_lettered_unchanged";
    for kind in KINDS {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        let garbage: Vec<u8> = (0..=255).cycle().take(1_000).collect();
        let mut headers = FieldTable::default();
        let mut nested = FieldTable::default();
        nested.insert("deep".into(), AMQPValue::Boolean(true));
        for (name, value) in [
            ("number", AMQPValue::LongInt(-7)),
            ("bytes", AMQPValue::LongString(vec![0xff, 0].into())),
            ("nothing", AMQPValue::Void),
            ("table", AMQPValue::FieldTable(nested)),
            // On a dead letter, this header would route a copy to another queue.
            ("CC", AMQPValue::FieldArray(vec![AMQPValue::LongString("elsewhere".into())].into())),
        ] {
            headers.insert(name.into(), value);
        }
        let sent_properties = properties("garbage")
            .with_headers(headers.clone())
            .with_content_type("application/json".into())
            .with_correlation_id("c".into())
            .with_priority(3)
            .with_timestamp(1_700_000_000)
            .with_user_id("guest".into())
            .with_expiration("600000".into());
        queue.send(b"{}".to_vec(), properties("before")).await.unwrap();
        queue.send(garbage.clone(), sent_properties.clone()).await.unwrap();
        queue.send(Vec::new(), properties("empty")).await.unwrap();
        queue.send(b"{}".to_vec(), properties("after")).await.unwrap();
        let runs = Runs::default();
        let handler = parses_json(&runs);
        let running = Running::start(
            queue.worker(queue.config()).unwrap().build(MemoryStore::default(), handler).unwrap(),
        );
        running.until_processed(4).await.unwrap();
        let summary = running.stop().await.unwrap();
        assert_eq!((summary.ran_ok, summary.ran_failed), (2, 2), "{summary:?}");
        assert_eq!(runs.once().unwrap(), ["after", "before", "empty", "garbage"]);

        let mut arrived = queue.take(&queue.dead_letters()).await.unwrap();
        arrived.sort_by_key(|dead_letter| header(dead_letter, "einmal-id"));
        assert_eq!(arrived.len(), 2);
        assert!(arrived[0].data.is_empty());
        let dead_letter = &arrived[1];
        assert_eq!(dead_letter.data, garbage);
        let (published_properties, given) = (&dead_letter.properties, &sent_properties);
        assert_eq!(published_properties.message_id(), given.message_id());
        assert_eq!(published_properties.content_type(), given.content_type());
        assert_eq!(published_properties.correlation_id(), given.correlation_id());
        assert_eq!(
            (published_properties.priority(), published_properties.timestamp()),
            (given.priority(), given.timestamp())
        );
        assert_eq!((published_properties.expiration(), published_properties.user_id()), (&None, &None));
        let table = published_properties.headers().as_ref().unwrap().inner();
        for (name, value) in headers.inner().iter().filter(|(name, _)| name.as_str() != "CC") {
            assert_eq!(table.get(name), Some(value), "{name}");
        }
        assert!(!table.contains_key("CC"));
        let header_value = |name| header(dead_letter, name).unwrap_or_else(|| panic!("no {name}"));
        assert_eq!(
            (header_value("einmal-queue"), header_value("einmal-scope")),
            (queue.name.clone(), queue.name.clone())
        );
        assert_eq!(
            (header_value("einmal-exchange"), header_value("einmal-routing-key")),
            (String::new(), queue.name.clone())
        );
        assert_eq!(
            (header_value("einmal-reason"), header_value("einmal-attempts")),
            ("rejected".to_owned(), "1".to_owned())
        );
        assert_eq!(header_value("einmal-sent-at"), "1700000000000000");
    }
}

/// The dead letter is resent unchanged, once before and once after its key is forced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resent_dead_letter_runs_only_after_its_key_is_forced() {
    let test = "resent_dead_letter_runs_only_after_its_key_is_forced";
    for kind in KINDS {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        queue.send(b"{".to_vec(), properties("order")).await.unwrap();
        let (runs, store) = (Runs::default(), Arc::new(MemoryStore::default()));
        let handler = rejects_first_run(&runs);
        let worker = queue.worker(queue.config()).unwrap();
        let running = Running::start(worker.build(store.clone(), handler).unwrap());
        running.until_processed(1).await.unwrap();
        let dead_letter = queue.take(&queue.dead_letters()).await.unwrap().pop().unwrap();
        // Until its key is forced, the message is a duplicate of the failed one.
        for _ in 0..2 {
            queue.send(dead_letter.data.clone(), dead_letter.properties.clone()).await.unwrap();
        }
        running.until_processed(3).await.unwrap();
        let summary = running.worker().summary();
        assert_eq!((runs.count("order"), summary.duplicate), (1, 2), "{summary:?}");
        // Each must return to the dead-letter queue, because it may be the only copy.
        queue.until_count(&queue.dead_letters(), 2).await.unwrap();
        for returned in queue.take(&queue.dead_letters()).await.unwrap() {
            assert_eq!((&returned.data, &returned.properties), (&dead_letter.data, &dead_letter.properties));
        }

        let key = DedupKey::new(Scope::new(&queue.name).unwrap(), MessageId::new("order").unwrap());
        let before = store.get(&key).await.unwrap().unwrap();
        store.force(&key, Duration::from_secs(3_600)).await.unwrap();
        for _ in 0..2 {
            queue.send(dead_letter.data.clone(), dead_letter.properties.clone()).await.unwrap();
        }
        running.until_processed(5).await.unwrap();
        let summary = running.stop().await.unwrap();
        assert_eq!((runs.count("order"), summary.ran_ok, summary.duplicate), (2, 1, 3), "{summary:?}");
        let after = store.get(&key).await.unwrap().unwrap();
        assert!(after.generation > before.generation, "forcing the key must start a new generation");
        assert_eq!(
            queue.count(&queue.dead_letters()).await.unwrap(),
            0,
            "there must be no further dead letter"
        );
    }
}

/// Covers strings with a NUL, which lapin reads but refuses to write, and headers that fill a whole frame.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_with_unwritable_properties_is_still_dead_lettered() {
    let test = "message_with_unwritable_properties_is_still_dead_lettered";
    for kind in KINDS {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        let nested = [short(b"table"), b"F".to_vec(), long(&header_of(b"a\0b", b"1"))].concat();
        let large = header_of(b"large", &vec![b'x'; 130_900]);
        let sent = [(&b"nul\0"[..], Vec::new()), (b"nested", nested), (b"large", large)];
        let mut raw = RawChannel::open(&queue.address).unwrap();
        for (id, headers) in &sent {
            // Property 2 is the headers, and property 8 is `message_id`.
            let all = raw_properties(&[(2, long(headers)), (8, short(id))]);
            raw.publish("", queue.name.as_bytes(), &all, b"bad").unwrap();
        }
        let handler = |_: Context| std::future::ready(Err::<(), _>(Failure::reject("bad")));
        let worker = queue.worker(queue.config()).unwrap().build(MemoryStore::default(), handler);
        let running = Running::start(worker.unwrap());
        running.until_processed(sent.len()).await.unwrap();
        running.stop().await.unwrap();
        let arrived = queue.take(&queue.dead_letters()).await.unwrap();
        assert_eq!(arrived.len(), sent.len());
        assert!(arrived.iter().all(|dead_letter| dead_letter.data == b"bad"));
    }
}
