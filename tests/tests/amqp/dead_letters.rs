//! Dead letters: published on the real broker, never lost, and sent again.

use std::collections::{HashMap, HashSet};
use std::os::unix::process::ExitStatusExt;
use std::sync::Arc;
use std::time::Duration;

use einmal::{
    Context, DeadLetter, DeadLetterReason, DeadLetters, DedupKey, DedupStore, Delivery, Failure, MemoryStore,
    MessageId, Position, Scope, Timestamp,
};
use einmal_amqp::{AmqpConfig, AmqpDeadLetters, DeadLetterQueue};
use einmal_tests::amqp::{KINDS, Queue, header, properties};
use einmal_tests::amqp_raw::{Raw, header as header_of, long, properties as raw_properties, short};
use einmal_tests::log_broker::{id_of, is_rejected};
use einmal_tests::points::Point;
use einmal_tests::running::{Running, Runs};
use einmal_tests::trial::Trial;
use futures_util::future::join_all;
use lapin::types::{AMQPValue, FieldTable};

/// By itself the client mixes up which of many messages under way was returned: some of those that nobody kept look
/// kept.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_unroutable_dead_letter_fails_among_concurrent_publishes() {
    const DEAD_LETTERS: usize = 2_000;
    let test = "each_unroutable_dead_letter_fails_among_concurrent_publishes";
    for kind in KINDS {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        // Of a queue `nowhere`, the letters have none.
        let config = AmqpConfig::builder(&queue.address, "consumed").build().unwrap();
        let dead_letters = AmqpDeadLetters::new(&config, DeadLetterQueue::default()).unwrap();
        let publish = |number: usize| {
            let source =
                if number.is_multiple_of(2) { queue.name.clone() } else { format!("nowhere-{}", queue.name) };
            let delivery = Delivery::new(Position::in_queue(source), Some(number.to_string().into()));
            let at = Timestamp::from_micros(1);
            dead_letters.publish(DeadLetter::of_message(delivery, DeadLetterReason::Conflict, at))
        };
        let published = join_all((0..DEAD_LETTERS).map(publish)).await;
        for (number, published) in published.iter().enumerate() {
            assert_eq!(published.is_ok(), number % 2 == 0, "{number}: {published:?}");
        }
        let problem = published[1].as_ref().unwrap_err().to_string();
        assert!(problem.contains("no queue"), "{problem}");
        let arrived: HashSet<_> =
            queue.take(&queue.dead_letters()).await.unwrap().into_iter().map(|dead_letter| dead_letter.data).collect();
        assert_eq!(arrived, (0..DEAD_LETTERS).step_by(2).map(|number| number.to_string().into_bytes()).collect());
    }
}

/// Killed again and again around the publishing of a letter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_killed_around_a_publish_loses_no_dead_letter_and_repeats_no_run() {
    const MESSAGES: usize = 1_000;
    let test = "worker_killed_around_a_publish_loses_no_dead_letter_and_repeats_no_run";
    for (kind, point) in KINDS.into_iter().zip(Point::OF_LETTERS) {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        queue.publish(0..MESSAGES).await.unwrap();
        let program = env!("CARGO_BIN_EXE_kill-worker");
        let trial = Trial::new(program, queue.source(), MESSAGES, "partition", "strict").unwrap();
        for nth in [1, 4, 3] {
            let mut child = trial.spawn(Some((point, nth))).unwrap();
            let _stdin = child.stdin.take();
            let status = child.wait().unwrap();
            assert_eq!(status.signal(), Some(9), "{point:?}: {status}");
        }
        let mut last = trial.spawn(None).unwrap();
        trial.until_settled(&mut last).unwrap();
        drop(last.stdin.take());
        assert!(last.wait().unwrap().success());
        queue.until_empty().await.unwrap();

        let expected: HashSet<_> = (0..MESSAGES).map(id_of).filter(|id| is_rejected(id)).collect();
        let mut of: HashMap<String, HashSet<String>> = HashMap::new();
        let arrived = queue.take(&queue.dead_letters()).await.unwrap();
        for dead_letter in &arrived {
            assert_eq!(header(dead_letter, "einmal-reason").unwrap(), "rejected");
            let id = header(dead_letter, "einmal-id").unwrap();
            of.entry(id).or_default().insert(header(dead_letter, "einmal-letter-id").unwrap());
        }
        assert_eq!(of.keys().cloned().collect::<HashSet<_>>(), expected, "exactly those, {point:?}");
        assert!(of.values().all(|ids| ids.len() == 1), "each under one id: {of:?}");
        // A death before the publish doubles nothing; each of those after it doubles its letter.
        let doubled = if point == Point::AfterPublish { 3 } else { 0 };
        assert_eq!(arrived.len(), expected.len() + doubled, "{point:?}");
        let mut runs: HashMap<String, usize> = HashMap::new();
        for start in trial.place.read_starts().unwrap() {
            *runs.entry(start.id).or_default() += 1;
        }
        assert!(expected.iter().all(|id| runs[id] == 1), "{point:?}: a handler ran again");
        let rows = trial.rows().unwrap();
        assert!(rows.values().all(|count| *count == 1));
        assert_eq!(rows.len(), Trial::distinct(MESSAGES) - expected.len());
    }
}

/// No JSON, with properties and headers of every type.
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
            // Would send a copy elsewhere.
            ("CC", AMQPValue::FieldArray(vec![AMQPValue::LongString("elsewhere".into())].into())),
        ] {
            headers.insert(name.into(), value);
        }
        let odd = properties("garbage")
            .with_headers(headers.clone())
            .with_content_type("application/json".into())
            .with_correlation_id("c".into())
            .with_priority(3)
            .with_timestamp(1_700_000_000)
            .with_user_id("guest".into())
            .with_expiration("600000".into());
        queue.send(b"{}".to_vec(), properties("before")).await.unwrap();
        queue.send(garbage.clone(), odd.clone()).await.unwrap();
        queue.send(Vec::new(), properties("empty")).await.unwrap();
        queue.send(b"{}".to_vec(), properties("after")).await.unwrap();
        let runs = Runs::default();
        let handler = {
            let runs = runs.clone();
            move |context: Context| {
                runs.note(context.key().id().as_str());
                std::future::ready(context.json::<serde_json::Value>().map(drop))
            }
        };
        let running = Running::start(
            queue.worker(queue.config()).unwrap().build(MemoryStore::default(), handler).unwrap(),
        );
        running.until_answered(4).await.unwrap();
        let summary = running.stop().await.unwrap();
        assert_eq!((summary.ran_ok, summary.ran_failed), (2, 2), "{summary:?}");
        assert_eq!(runs.once().unwrap(), ["after", "before", "empty", "garbage"]);

        let mut arrived = queue.take(&queue.dead_letters()).await.unwrap();
        arrived.sort_by_key(|dead_letter| header(dead_letter, "einmal-id"));
        assert_eq!(arrived.len(), 2);
        assert!(arrived[0].data.is_empty());
        let dead_letter = &arrived[1];
        assert_eq!(dead_letter.data, garbage);
        let (published_properties, given) = (&dead_letter.properties, &odd);
        assert_eq!(published_properties.message_id(), given.message_id());
        assert_eq!(published_properties.content_type(), given.content_type());
        assert_eq!(published_properties.correlation_id(), given.correlation_id());
        assert_eq!((published_properties.priority(), published_properties.timestamp()), (given.priority(), given.timestamp()));
        assert_eq!((published_properties.expiration(), published_properties.user_id()), (&None, &None));
        let table = published_properties.headers().as_ref().unwrap().inner();
        for (name, value) in headers.inner().iter().filter(|(name, _)| name.as_str() != "CC") {
            assert_eq!(table.get(name), Some(value), "{name}");
        }
        assert!(!table.contains_key("CC"));
        let header_value = |name| header(dead_letter, name).unwrap_or_else(|| panic!("no {name}"));
        assert_eq!((header_value("einmal-queue"), header_value("einmal-scope")), (queue.name.clone(), queue.name.clone()));
        assert_eq!(
            (header_value("einmal-exchange"), header_value("einmal-routing-key")),
            (String::new(), queue.name.clone())
        );
        assert_eq!((header_value("einmal-reason"), header_value("einmal-attempts")), ("rejected".to_owned(), "1".to_owned()));
        assert_eq!(header_value("einmal-sent-at"), "1700000000000000");
    }
}

/// Sent again as it lies in the queue of the dead letters, and then forced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resent_dead_letter_runs_only_after_its_key_is_forced() {
    let test = "resent_dead_letter_runs_only_after_its_key_is_forced";
    for kind in KINDS {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        queue.send(b"{".to_vec(), properties("order")).await.unwrap();
        let (runs, store) = (Runs::default(), Arc::new(MemoryStore::default()));
        let handler = {
            let runs = runs.clone();
            move |context: Context| {
                // The bug is found after the first run.
                runs.note(context.key().id().as_str());
                let nth = runs.of(context.key().id().as_str());
                std::future::ready(if nth == 1 {
                    Err(Failure::reject("a bug"))
                } else {
                    Ok::<(), Failure>(())
                })
            }
        };
        let worker = queue.worker(queue.config()).unwrap();
        let running = Running::start(worker.build(store.clone(), handler).unwrap());
        running.until_answered(1).await.unwrap();
        let dead_letter = queue.take(&queue.dead_letters()).await.unwrap().pop().unwrap();
        // Not forced, it is a repeat of what has failed.
        for _ in 0..2 {
            queue.send(dead_letter.data.clone(), dead_letter.properties.clone()).await.unwrap();
        }
        running.until_answered(3).await.unwrap();
        let summary = running.worker().summary();
        assert_eq!((runs.of("order"), summary.duplicate), (1, 2), "{summary:?}");
        // Taken from where the letters lie, it would be nowhere.
        queue.until_count(&queue.dead_letters(), 2).await.unwrap();
        for back in queue.take(&queue.dead_letters()).await.unwrap() {
            assert_eq!((&back.data, &back.properties), (&dead_letter.data, &dead_letter.properties));
        }

        let key = DedupKey::new(Scope::new(&queue.name).unwrap(), MessageId::new("order").unwrap());
        let before = store.get(&key).await.unwrap().unwrap();
        store.force(&key, Duration::from_secs(3_600)).await.unwrap();
        for _ in 0..2 {
            queue.send(dead_letter.data.clone(), dead_letter.properties.clone()).await.unwrap();
        }
        running.until_answered(5).await.unwrap();
        let summary = running.stop().await.unwrap();
        assert_eq!((runs.of("order"), summary.ran_ok, summary.duplicate), (2, 1, 3), "{summary:?}");
        let after = store.get(&key).await.unwrap().unwrap();
        assert!(after.generation > before.generation, "a new operation");
        assert_eq!(queue.count(&queue.dead_letters()).await.unwrap(), 0, "no other letter");
    }
}

/// A text with a NUL, which the client reads and does not write, and headers that leave no room for more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_with_unwritable_properties_is_still_dead_lettered() {
    let test = "message_with_unwritable_properties_is_still_dead_lettered";
    for kind in KINDS {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        let nested = [short(b"table"), b"F".to_vec(), long(&header_of(b"a\0b", b"1"))].concat();
        let large = header_of(b"large", &vec![b'x'; 130_900]);
        let sent = [(&b"nul\0"[..], Vec::new()), (b"nested", nested), (b"large", large)];
        let mut raw = Raw::open(&queue.address).unwrap();
        for (id, headers) in &sent {
            let all = raw_properties(&[(2, long(headers)), (8, short(id))]);
            raw.publish("", queue.name.as_bytes(), &all, b"bad").unwrap();
        }
        let handler = |_: Context| std::future::ready(Err::<(), _>(Failure::reject("bad")));
        let worker = queue.worker(queue.config()).unwrap().build(MemoryStore::default(), handler);
        let running = Running::start(worker.unwrap());
        running.until_answered(sent.len()).await.unwrap();
        running.stop().await.unwrap();
        let arrived = queue.take(&queue.dead_letters()).await.unwrap();
        assert_eq!(arrived.len(), sent.len());
        assert!(arrived.iter().all(|dead_letter| dead_letter.data == b"bad"));
    }
}
