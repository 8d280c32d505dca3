//! Worker processes with a single-write inbox on real brokers: crash loops, and a scope shared with `ClaimFirst`.

use std::ops::Range;
use std::os::unix::process::ExitStatusExt;
use std::process::Child;
use std::time::Duration;

use einmal_amqp::Queues;
use einmal_services::postgres::drop_schema_sql;
use einmal_services::{Service, address_or_skip, wait};
use einmal_tests::amqp::{Queue, declare, header};
use einmal_tests::crash_loop::wait_for_exit;
use einmal_tests::inbox_worker::{
    Config, Consumer, Crash, MAX_CRASHES, Mode, Source, Transactions, create_tables,
};
use einmal_tests::kafka::{Topic, WAIT_TIMEOUT, send};
use einmal_tests::kafka_worker::ids_of;
use einmal_tests::worker_files::lines;
use lapin::types::{AMQPValue, FieldTable};
use rdkafka::Message;
use rdkafka::message::Headers;
use rdkafka::producer::{DefaultProducerContext, ThreadedProducer};
use rustix::process::Signal;
use tokio_postgres::Client;

const PROGRAM: &str = env!("CARGO_BIN_EXE_inbox-worker");
/// This message has no duplicate, so each of its later deliveries is a redelivery.
const POISON: &str = "m10";

/// A schema with a store and a ledger.
struct Database {
    address: String,
    schema: String,
    client: Client,
}

impl Database {
    async fn for_test(test: &str) -> Option<Self> {
        let address = address_or_skip(Service::Postgres, test)?;
        let schema = format!("inbox_{:08x}", rand::random::<u32>());
        let client = create_tables(&address, &schema).await.unwrap();
        Some(Self { address, schema, client })
    }

    fn config(&self, source: Source, mode: Mode, transactions: Transactions, is_ordered: bool) -> Config {
        let consumer = Consumer {
            source,
            scope: "ledger".into(),
            mode,
            transactions,
            is_ordered,
            is_serializable: false,
        };
        Config {
            postgres: self.address.clone(),
            schema: self.schema.clone(),
            consumers: vec![consumer],
            lease: Duration::from_secs(4),
            poison: None,
        }
    }

    async fn count(&self, rows: &str) -> usize {
        self.client.query(&format!("SELECT FROM {rows}"), &[]).await.unwrap().len()
    }

    async fn until_rows(&self, count: usize) {
        wait::until_async("the ledger's rows", WAIT_TIMEOUT, async || self.count("ledger").await >= count)
            .await;
    }

    /// Stops the workers, checks that the ledger has exactly one row for each of `ids`, and drops the schema.
    async fn finish(self, workers: impl IntoIterator<Item = Child>, ids: &[String]) {
        for mut worker in workers {
            assert!(worker.wait().unwrap().success());
        }
        let rows = self.client.query(r#"SELECT id FROM ledger ORDER BY id COLLATE "C""#, &[]).await.unwrap();
        assert_eq!(rows.iter().map(|row| row.get(0)).collect::<Vec<String>>(), ids);
        self.client.batch_execute(&drop_schema_sql(&self.schema)).await.unwrap();
    }
}

fn kafka_source(Topic { brokers, name, .. }: &Topic) -> Source {
    Source::Kafka { brokers: brokers.clone(), topic: name.clone(), group: name.clone(), instance: 0 }
}

#[derive(Clone, Copy, PartialEq)]
enum Broker {
    Kafka,
    Classic,
    Quorum,
    /// A quorum queue whose delivery limit is so low that the worker republishes a message after its first return.
    LowLimit,
}

enum Input {
    Topic(Topic),
    Queue(Box<Queue>),
}

impl Input {
    async fn create(test: &str, broker: Broker, numbers: Range<usize>) -> Option<(Self, Source)> {
        if broker == Broker::Kafka {
            let topic = Topic::for_test(test, 2, &[]).await.unwrap()?;
            topic.dead_letters().await.unwrap();
            topic.produce(numbers).unwrap();
            let source = kafka_source(&topic);
            return Some((Self::Topic(topic), source));
        }
        let kind = if broker == Broker::Classic { Queues::classic() } else { Queues::quorum() };
        let queue = Queue::for_test(test, kind).await.unwrap()?;
        if broker == Broker::LowLimit {
            let mut arguments = FieldTable::default();
            arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
            arguments.insert("x-delivery-limit".into(), AMQPValue::LongLongInt(3));
            queue.delete().await.unwrap();
            declare(&queue.address, &queue.name, arguments).await.unwrap();
        }
        queue.publish(numbers).await.unwrap();
        let source = Source::RabbitMq { address: queue.address.clone(), queue: queue.name.clone() };
        Some((Self::Queue(Box::new(queue)), source))
    }

    /// Returns the ID and the reason of each dead letter.
    async fn dead_letters(&self) -> Vec<[String; 2]> {
        const HEADERS: [&str; 2] = ["einmal-id", "einmal-reason"];
        match self {
            Self::Topic(topic) => {
                let messages = topic.read(&topic.dead_letters().await.unwrap()).unwrap();
                let headers = messages.iter().map(|message| {
                    HEADERS.map(|name| {
                        let header = message.headers().unwrap().iter().find(|header| header.key == name);
                        String::from_utf8_lossy(header.unwrap().value.unwrap()).into_owned()
                    })
                });
                headers.collect()
            }
            Self::Queue(queue) => {
                let messages = queue.take(&queue.dead_letters()).await.unwrap();
                messages.iter().map(|message| HEADERS.map(|name| header(message, name).unwrap())).collect()
            }
        }
    }
}

/// Runs a crash loop to its end, and returns whether its first crash happened under a provisional claim.
async fn crash_loop(
    test: &str,
    broker: Broker,
    mode: Mode,
    transactions: Transactions,
    is_ordered: bool,
) -> Option<bool> {
    let numbers = if broker == Broker::LowLimit { 10..11 } else { 0..30 };
    let (input, source) = Input::create(test, broker, numbers.clone()).await?;
    let database = Database::for_test(test).await?;
    let log = tempfile::NamedTempFile::new().unwrap();
    let poison = Some((POISON.to_owned(), log.path().to_owned()));
    let config = Config { poison, ..database.config(source, mode, transactions, is_ordered) };
    let crash = || {
        let status = wait_for_exit(&mut config.spawn(PROGRAM).unwrap()).unwrap();
        assert_eq!(status.signal(), Some(Signal::ABORT.as_raw()), "{status}");
        serde_json::from_str::<Crash>(lines(log.path()).unwrap().last().unwrap()).unwrap()
    };

    let first = crash();
    assert!(!first.is_interrupted);
    // Two recorded interruptions isolate the message, and only then do its crashes count.
    for number in 2..=u32::from(first.is_single_write) + 2 + MAX_CRASHES {
        assert_eq!(crash(), Crash { is_single_write: false, is_interrupted: true }, "crash {number}");
    }

    let (mut worker, mut ids) = (config.spawn(PROGRAM).unwrap(), ids_of(numbers));
    let is_finished = async || {
        assert_eq!(worker.try_wait().unwrap(), None, "the crash loop did not end");
        database.count("records WHERE state IN (4, 5)").await == ids.len()
    };
    wait::until_async("an outcome for every ID", WAIT_TIMEOUT, is_finished).await;
    assert_eq!(input.dead_letters().await, [[POISON, "crash_loop"]]);
    assert_eq!(database.count("records WHERE state = 4 AND failures + crashes > 0").await, 0);
    ids.retain(|id| id != POISON);
    database.finish([worker], &ids).await;
    Some(first.is_single_write)
}

macro_rules! crash_loop_tests {
    ($($name:ident: $broker:ident $mode:ident $transactions:ident ordered = $is_ordered:literal;)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            // On a busy machine, the worker may choose an ordinary claim even for the first delivery.
            for _ in 0..5 {
                let (broker, transactions) = (Broker::$broker, Transactions::$transactions);
                if crash_loop(stringify!($name), broker, Mode::$mode, transactions, $is_ordered).await != Some(false) {
                    return;
                }
            }
            panic!("the poison message never had a provisional claim");
        }
    )*};
}

crash_loop_tests! {
    single_write_crash_loop_ends_on_kafka: Kafka SingleWrite PerMessage ordered = false;
    ordered_crash_loop_ends_on_kafka: Kafka SingleWrite PerMessage ordered = true;
    shared_transaction_crash_loop_ends_on_kafka: Kafka SingleWrite Shared ordered = true;
    batch_crash_loop_ends_on_kafka: Kafka SingleWrite Batch ordered = true;
    single_write_crash_loop_ends_on_rabbitmq: Quorum SingleWrite PerMessage ordered = false;
    ordered_crash_loop_ends_on_rabbitmq: Classic SingleWrite PerMessage ordered = true;
    batch_crash_loop_ends_on_rabbitmq: Classic SingleWrite Batch ordered = false;
    crash_loop_ends_when_republishing_clears_the_redelivered_flag: LowLimit SingleWrite PerMessage ordered = false;
}

/// Each worker has its own topic, and both topics get the same messages. In turn, one worker is stalled inside the
/// transaction of a burst's first message while the other receives that burst.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claim_first_and_single_write_workers_apply_concurrent_duplicates_once() {
    const BURST: usize = 20;
    let test = "claim_first_and_single_write_workers_apply_concurrent_duplicates_once";
    let Some(database) = Database::for_test(test).await else { return };
    let (mut topics, mut workers) = (Vec::new(), Vec::new());
    for mode in [Mode::SingleWrite, Mode::ClaimFirst] {
        let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
        workers.push(
            database
                .config(kafka_source(&topic), mode, Transactions::PerMessage, true)
                .spawn(PROGRAM)
                .unwrap(),
        );
        topics.push(topic);
    }
    let producer: ThreadedProducer<DefaultProducerContext> =
        topics[0].client().set("enable.idempotence", "true").create().unwrap();
    let produce = |topic: &Topic, numbers: Range<usize>| {
        numbers.for_each(|number| send(&producer, &topic.name, 0, number, "").unwrap());
    };
    // A lock on the ledger stalls a handler. A lock on a transaction ID shows a claim that waits for a single write.
    let handlers = "pg_locks WHERE relation = 'ledger'::regclass AND NOT granted";
    let claims = format!(
        "pg_locks WHERE NOT granted AND transactionid IN
            (SELECT transactionid FROM pg_locks WHERE granted AND pid IN (SELECT pid FROM {handlers}))"
    );
    let (mut produced, mut blocked_claims) = (0, 0);
    for round in 0.. {
        assert!(round < 100, "no claim ever met an open single write");
        let numbers = produced..produced + BURST;
        produced = numbers.end;
        database.client.batch_execute("BEGIN; LOCK ledger IN SHARE MODE").await.unwrap();
        produce(&topics[round % 2], numbers.clone());
        wait::until_async("a stalled handler", WAIT_TIMEOUT, async || database.count(handlers).await > 0)
            .await;
        produce(&topics[1 - round % 2], numbers);
        // A single-write worker does not wait at the server, so only some rounds can show the contention.
        for _ in 0..10 {
            blocked_claims += database.count(&claims).await;
            tokio::time::sleep(einmal_tests::running::POLL_INTERVAL).await;
        }
        database.client.batch_execute("COMMIT").await.unwrap();
        database.until_rows(ids_of(0..produced).len()).await;
        if round >= 5 && blocked_claims > 0 && database.count("ledger WHERE is_single_write").await > 0 {
            break;
        }
    }
    for (topic, worker) in topics.iter().zip(&mut workers) {
        topic.until_committed(worker, produced).unwrap();
    }
    assert!(database.count("ledger WHERE mode = 'ClaimFirst'").await > 0);
    database.finish(workers, &ids_of(0..produced)).await;
}
