//! Tests messages that lapin can't parse, mostly because their properties contain strings that are not UTF-8.

use std::time::Duration;

use einmal::MemoryStore;
use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal_amqp::{AmqpCollector, AmqpConfig, AmqpWorker, DeadLetterQueue, Queues};
use einmal_tests::amqp::{KINDS, Queue, declare};
use einmal_tests::amqp_raw::{RawChannel, header, long, properties, short};
use einmal_tests::kafka_worker::ids_of;
use einmal_tests::running::{Running, Runs};
use lapin::types::FieldTable;
use tokio::time::timeout;

const NOT_UTF8: &[u8] = b"\xffcaf\xe9";

// The indexes of AMQP's basic properties, in protocol order.
const HEADERS: u8 = 2;
const DELIVERY_MODE: u8 = 3;
const CORRELATION_ID: u8 = 5;
const MESSAGE_ID: u8 = 8;
const TYPE: u8 = 10;

/// A message's encoded properties in three parts: the bytes before the headers, each header, and the bytes after
/// them.
type Parts = (Vec<u8>, Vec<Vec<u8>>, Vec<u8>);

/// Returns messages that each have invalid UTF-8 in a different property.
fn unreadable() -> [Parts; 4] {
    let build = |headers: Vec<Vec<u8>>, id: &[u8], kind: &[u8]| {
        // Delivery mode 2 is persistent.
        let after = [vec![2], short(id), short(kind)];
        let flags = [0, HEADERS, DELIVERY_MODE, MESSAGE_ID, TYPE].map(|index| (index, Vec::new()));
        ([properties(&flags), short(b"text/plain")].concat(), headers, after.concat())
    };
    let nested = [short(b"table"), b"F".to_vec(), long(&header(NOT_UTF8, b"a"))].concat();
    [
        build(vec![header(b"a", NOT_UTF8)], NOT_UTF8, b"kind"),
        build(vec![header(b"a", b"1"), header(NOT_UTF8, b"2")], b"id-1", b"kind"),
        build(vec![header(b"a", b"1"), nested], b"id-2", b"kind"),
        build(vec![header(b"a", b"1")], b"id-3", NOT_UTF8),
    ]
}

fn contains(all: &[u8], part: &[u8]) -> bool {
    all.windows(part.len()).any(|window| window == part)
}

/// Asserts that only parsable messages are left in the queue. Redeliveries of processed messages may remain, because
/// some are settled seconds after the others, and a shutdown before that requeues them.
async fn assert_only_parsable_left(raw: &mut RawChannel, queue: &Queue) {
    for _ in 0..queue.count(&queue.name).await.unwrap() {
        let (_, content) = raw.take(&queue.name).unwrap();
        assert!(content.starts_with(b"payload of"), "an unparsable message is left in the queue");
    }
}

/// Returns the value of the `einmal-letter-id` header from raw properties.
fn dead_letter_id(dead_letter: &[u8]) -> &[u8] {
    let name = short(b"einmal-letter-id");
    let index = dead_letter.windows(name.len()).position(|window| window == name).unwrap() + name.len();
    // The value follows its type byte and its four-byte length.
    &dead_letter[index + 5..][..usize::from(dead_letter[index + 4])]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unparsable_message_is_dead_lettered_byte_for_byte() {
    for kind in KINDS {
        let test = "unparsable_message_is_dead_lettered_byte_for_byte";
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        let mut raw = RawChannel::open(&queue.address).unwrap();
        let body = |number: usize| vec![u8::try_from(number).unwrap(); 10_000 * number];
        for (number, (before, headers, after)) in unreadable().into_iter().enumerate() {
            queue.publish(number * 10..number * 10 + 10).await.unwrap();
            let all = [before, long(&headers.concat()), after].concat();
            raw.publish("", queue.name.as_bytes(), &all, &body(number)).unwrap();
        }
        queue.publish(40..50).await.unwrap();

        let runs = Runs::default();
        let worker = queue.worker(queue.config()).unwrap().build(MemoryStore::default(), runs.counter());
        let running = Running::start(worker.unwrap());
        running
            .until("the parsable messages to run", || Ok(runs.ids() == ids_of(0..50).len()))
            .await
            .unwrap();
        queue.until_empty().await.unwrap();
        // The worker must continue consuming afterwards.
        queue.publish(50..60).await.unwrap();
        running.until("the later messages to run", || Ok(runs.ids() == ids_of(0..60).len())).await.unwrap();
        running.stop().await.unwrap();
        assert_eq!(runs.once().unwrap(), ids_of(0..60));
        assert_only_parsable_left(&mut raw, &queue).await;

        for (number, (before, headers, after)) in unreadable().into_iter().enumerate() {
            let (dead_letter, content) = raw.take(&queue.dead_letters()).unwrap();
            assert_eq!(content, body(number));
            assert!(
                dead_letter.starts_with(&before) && dead_letter.ends_with(&after),
                "{number}: {dead_letter:?}"
            );
            // The broker sorts the headers, so look for each one separately.
            let einmal_headers = [
                ("einmal-reason", "unreadable"),
                ("einmal-queue", &queue.name),
                ("einmal-routing-key", &queue.name),
            ];
            let einmal_headers =
                einmal_headers.map(|(name, value)| header(name.as_bytes(), value.as_bytes()));
            let property = ["`message_id`:", "`headers`:", "`headers`:", "`type`:"][number];
            assert!(contains(&dead_letter, property.as_bytes()), "{number}: {dead_letter:?}");
            for header in headers.iter().chain(&einmal_headers) {
                assert!(contains(&dead_letter, header), "{number}: {header:?} in {dead_letter:?}");
            }
        }
        assert_eq!(
            queue.count(&queue.dead_letters()).await.unwrap(),
            0,
            "there is an unexpected dead letter"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unparsable_message_stays_until_the_dead_letter_queue_exists() {
    let test = "unparsable_message_stays_until_the_dead_letter_queue_exists";
    let Some(queue) = Queue::for_test(test, Queues::quorum()).await.unwrap() else { return };
    let mut raw = RawChannel::open(&queue.address).unwrap();
    let message = properties(&[(MESSAGE_ID, short(NOT_UTF8))]);
    raw.publish("", queue.name.as_bytes(), &message, b"content").unwrap();

    let worker = |dead_letters| {
        let config = AmqpConfig::builder(&queue.address, &queue.name).build().unwrap();
        let builder = AmqpWorker::builder(config).dead_letters(dead_letters);
        Running::start(builder.build(MemoryStore::default(), Runs::default().counter()).unwrap())
    };
    let without = worker(None);
    let issue = without.until_not_ready("can't read").await.unwrap();
    assert!(issue.contains("no dead-letter queue is configured"), "{issue}");
    without.stop().await.unwrap();

    let dead_letters = format!("{}.elsewhere", queue.name);
    let running = worker(Some(DeadLetterQueue::Fixed(dead_letters.clone())));
    let issue = running.until_not_ready("can't read").await.unwrap();
    assert!(issue.contains("no queue for"), "{issue}");
    // The worker must stay unready through the retries in this second.
    let ready = running.until("the worker to become ready", || Ok(running.worker().health().read().ready));
    assert!(
        timeout(Duration::from_secs(1), ready).await.is_err(),
        "an unroutable dead letter was treated as published"
    );
    declare(&queue.address, &dead_letters, FieldTable::default()).await.unwrap();
    queue.until_filled(&dead_letters).await.unwrap();
    running.until("the worker to become ready", || Ok(running.worker().health().read().ready)).await.unwrap();
    let (first, content) = raw.take(&dead_letters).unwrap();
    assert!(first.ends_with(&[&[2], &short(NOT_UTF8)[..]].concat()), "not persistent: {first:?}");
    assert_eq!(content, b"content");

    // The same message with a lower delivery count must get the same dead letter ID.
    raw.publish("", queue.name.as_bytes(), &message, b"content").unwrap();
    queue.until_filled(&dead_letters).await.unwrap();
    running.stop().await.unwrap();
    let (second, _) = raw.take(&dead_letters).unwrap();
    assert_eq!(dead_letter_id(&first).len(), 64);
    assert_eq!(dead_letter_id(&first), dead_letter_id(&second));
    assert_eq!(queue.count(&queue.name).await.unwrap(), 0);
}

/// lapin also can't parse a message whose headers exceed its `frame_max`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_headers_and_a_non_utf8_routing_key_do_not_block_the_queue() {
    let test = "oversized_headers_and_a_non_utf8_routing_key_do_not_block_the_queue";
    let Some(queue) = Queue::for_test(test, Queues::quorum()).await.unwrap() else { return };
    let mut raw = RawChannel::open(&queue.address).unwrap();
    raw.bind(&queue.name, "amq.fanout").unwrap();
    raw.publish("amq.fanout", NOT_UTF8, &properties(&[]), b"no text").unwrap();
    // `full` fills the broker's largest frame, which leaves no space for Einmal's headers. `large` exceeds only the
    // client's `frame_max`.
    let full = |length| {
        let headers = (HEADERS, long(&header(NOT_UTF8, &vec![b'a'; length])));
        properties(&[headers, (DELIVERY_MODE, vec![2])])
    };
    // Subtract the overhead of a frame (8 bytes) and of a content header (12 bytes) from the broker's `frame_max`.
    let max = 131_072 - 8 - 12 - full(0).len();
    raw.publish("", queue.name.as_bytes(), &full(max), b"full").unwrap();
    let large = properties(&[(HEADERS, long(&header(b"a", &[b'a'; 10_000]))), (MESSAGE_ID, short(b"large"))]);
    raw.publish("", queue.name.as_bytes(), &large, b"large").unwrap();
    queue.publish(0..10).await.unwrap();

    let runs = Runs::default();
    let config = AmqpConfig::builder(format!("{}?frame_max=8192", queue.address), &queue.name);
    let worker = queue.worker(config).unwrap().build(MemoryStore::default(), runs.counter());
    let running = Running::start(worker.unwrap());
    running.until("the parsable messages to run", || Ok(runs.ids() == ids_of(0..10).len())).await.unwrap();
    queue.until_empty().await.unwrap();
    running.stop().await.unwrap();
    let (dead_letter, content) = raw.take(&queue.dead_letters()).unwrap();
    assert!(
        contains(&dead_letter, &header(b"einmal-routing-key", NOT_UTF8)) && content == b"no text",
        "{dead_letter:?}"
    );
    let (dead_letter, content) = raw.take(&queue.dead_letters()).unwrap();
    assert!(dead_letter.ends_with(&full(max)[6..]) && content == b"full");
    assert_eq!(raw.take(&queue.dead_letters()).unwrap().1, b"large");
    assert_only_parsable_left(&mut raw, &queue).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_with_a_binary_correlation_id_runs_once_after_an_import_and_a_redrive() {
    let test = "message_with_a_binary_correlation_id";
    let Some(queue) = Queue::for_test(test, Queues::quorum()).await.unwrap() else { return };
    let mut raw = RawChannel::open(&queue.address).unwrap();
    let message = properties(&[(CORRELATION_ID, short(NOT_UTF8)), (MESSAGE_ID, short(b"binary"))]);
    raw.publish("", queue.name.as_bytes(), &message, b"order").unwrap();

    let runs = Runs::default();
    let store = MemoryStore::default();
    let builder = queue.worker(queue.config()).unwrap().store_dead_letters();
    let running = Running::start(builder.build(store.clone(), runs.counter()).unwrap());
    queue.until_filled(&queue.dead_letters()).await.unwrap();

    let operator = Operator::new(store);
    let config = AmqpConfig::builder(&queue.address, queue.dead_letters()).build().unwrap();
    let collector = AmqpCollector::open(config).await.unwrap();
    let moved = collector.collect(&operator, None, |error| panic!("{error}")).await.unwrap();
    assert_eq!(moved.stored, 1);
    let filter = Filter { error: Some("`correlation_id`".to_owned()), ..Filter::default() };
    let all = operator.select(&filter).await.unwrap();
    assert_eq!(all.groups().len(), 1, "the dead letter does not name the property");

    operator.redrive(&all, &RedriveOptions::default(), &Actor::new("ada", "imported")).await.unwrap();
    running.until("the redrive", || Ok(running.worker().summary().ran_ok == 1)).await.unwrap();
    queue.send(b"order".to_vec(), einmal_tests::amqp::properties("binary")).await.unwrap();
    running.until("the duplicate", || Ok(running.worker().summary().duplicate == 1)).await.unwrap();
    running.stop().await.unwrap();
    assert_eq!(runs.count("binary"), 1);
}
