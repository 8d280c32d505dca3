//! A rolling upgrade from the last release, on one PostgreSQL store and one Kafka group. `upgrade.sh` runs this test.
//!
//! A message's ID and payload are its number, and its key is that number's last digit. The keys are dealt to the
//! partitions in turn, so three consecutive keys cover all partitions, whichever version owns them.

#[path = "upgrade/relay.rs"]
mod relay;
#[path = "upgrade/socket.rs"]
mod socket;

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal::outbox::{Outbox, Sender};
use einmal::store::queue::Wake;
use einmal::{DedupKey, DedupStore, Idempotent, MessageId, Scope, Settings};
use einmal_app::{Json, Kafka, Message, Service, handler, store};
use einmal_postgres::{PostgresStore, PostgresTx};
use einmal_services::postgres::Cluster;
use einmal_services::wait::until_async;
use einmal_test_support::service::Running;
use einmal_tests::inbox_worker::connect;
use einmal_tests::kafka::{CustomRecord, Topic};
use einmal_tests::running::WAIT_TIMEOUT;
use tokio_postgres::Client;

const KEYS: i32 = 10;
const PARTITIONS: u8 = 3;

/// A message fails while its number is in the table `broken`.
const SCHEMA: &str = "CREATE TABLE ledger (number int, version text, position serial);
    CREATE TABLE broken (number int);
    CREATE FUNCTION book(int, text) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
        IF $1 IN (TABLE public.broken) THEN RAISE 'a bug'; END IF;
        INSERT INTO public.ledger VALUES ($1, $2);
    END $$";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a service of the last release"]
async fn each_message_runs_once_and_in_order_during_a_rolling_upgrade() {
    let topic = Topic::for_test("upgrade", PARTITIONS.into(), &[]).await.unwrap().unwrap();
    let folder = einmal_services::server_folder().unwrap();
    let server = Cluster::make(folder.path()).unwrap().unwrap();
    server.start(&[]).unwrap();
    let url = server.address();
    let client = connect(&url, "public").await.unwrap();
    client.batch_execute(SCHEMA).await.unwrap();
    let mut traffic = Traffic { topic: &topic, client, end: 0, sent: 0 };

    // The release creates the schema, and stores the messages of three keys.
    let mut released = start_released(&url, &topic);
    traffic.break_keys([0, 1, 2]).await;
    traffic.send_rounds(5);
    traffic.until_committed().await;

    // Today's service migrates the schema, and joins the group.
    let store = store::postgres(&url).await.unwrap();
    let current = start_current(store.clone(), &topic);
    until_async("both versions to handle one round of messages", WAIT_TIMEOUT, async || {
        let start = traffic.end;
        traffic.send_rounds(1);
        traffic.until_committed().await;
        let sql = "SELECT DISTINCT version FROM ledger WHERE number >= $1";
        traffic.client.query(sql, &[&start]).await.unwrap().len() == 2
    })
    .await;

    // Both versions store the messages of three more keys, and retry more often than `max_attempts` allows.
    let failing = traffic.break_keys([3, 4, 5]).await;
    traffic.send_rounds(5);
    traffic.send_duplicates();
    traffic.until_committed().await;
    for number in [0, 1, 2].into_iter().chain(failing) {
        let key =
            DedupKey::new(Scope::new(&topic.name).unwrap(), MessageId::new(number.to_string()).unwrap());
        until_async("six failures", WAIT_TIMEOUT, async || {
            wake(&store).await;
            store.get(&key).await.unwrap().is_some_and(|record| record.counters.failures >= 6)
        })
        .await;
    }

    // New messages arrive for the first three keys while their stored messages run.
    traffic.client.batch_execute("DELETE FROM broken WHERE number < 3").await.unwrap();
    until_async("the first three keys to catch up", WAIT_TIMEOUT, async || {
        wake(&store).await;
        traffic.send_rounds(1);
        traffic.until_committed().await;
        let booked = traffic.booked().await;
        [40, 41, 42].iter().all(|number| booked.contains(number))
    })
    .await;

    // The release leaves while messages arrive. Today's service takes over its partitions and its stored messages.
    traffic.send_rounds(5);
    drop(released.stdin.take());
    traffic.send_rounds(5);
    until_async("the release to stop", WAIT_TIMEOUT, async || released.try_wait().unwrap().is_some()).await;
    assert!(released.wait().unwrap().success());
    traffic.client.batch_execute("DELETE FROM broken").await.unwrap();
    traffic.send_duplicates();
    traffic.send_rounds(5);
    traffic.until_committed().await;
    until_async("no message to wait", WAIT_TIMEOUT, async || wake(&store).await == 0).await;
    current.stop().await.unwrap();

    let dead_letters = Operator::new(store).dead_letters(&Filter::default(), 10).await.unwrap();
    assert!(dead_letters.is_empty(), "{dead_letters:?}");
    assert_eq!(by_key(traffic.booked().await), by_key(Vec::from_iter(0..traffic.end)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a service of the last release"]
async fn messages_without_ids_keep_their_places_under_the_last_release() {
    let topic = Topic::for_test("upgrade-ids", PARTITIONS.into(), &[]).await.unwrap().unwrap();
    let folder = einmal_services::server_folder().unwrap();
    let server = Cluster::make(folder.path()).unwrap().unwrap();
    server.start(&[]).unwrap();
    let url = server.address();
    let client = connect(&url, "public").await.unwrap();
    client.batch_execute(SCHEMA).await.unwrap();
    let mut traffic = Traffic { topic: &topic, client, end: 0, sent: 0 };
    let store = store::postgres(&url).await.unwrap();
    let operator = Operator::new(store.clone());
    let until_dead_letter = async |payload: &[u8]| {
        until_async("the only dead letter to lack an ID", WAIT_TIMEOUT, async || {
            let dead_letters = operator.dead_letters(&Filter::default(), 10).await.unwrap();
            let [dead_letter] = &dead_letters[..] else { return false };
            dead_letter.reason == "bad_id"
                && dead_letter.delivery.as_ref().unwrap().payload().unwrap() == payload
        })
        .await;
    };
    let redrive = async |as_id: Option<&str>| {
        let as_id = as_id.map(|id| MessageId::new(id).unwrap());
        let options = RedriveOptions { as_id, ..RedriveOptions::default() };
        let selection = operator.select(&Filter::default()).await.unwrap();
        operator.redrive(&selection, &options, &Actor::new("operator", "")).await.unwrap();
    };

    // Today's service stores two messages without an ID around a good one.
    let current = start_current(store.clone(), &topic);
    traffic.send_to_one_key(&[("0", false), ("10", true), ("20", false)]);
    traffic.until_committed().await;
    until_dead_letter(b"0").await;
    current.stop().await.unwrap();

    // The release respects the hold, executes the redrive, and dead-letters the second message in its turn.
    let mut released = start_released(&url, &topic);
    traffic.send_to_one_key(&[("30", true)]);
    traffic.until_committed().await;
    assert_eq!(traffic.booked().await, [0; 0]);
    redrive(Some("0")).await;
    until_dead_letter(b"20").await;
    drop(released.stdin.take());
    until_async("the release to stop", WAIT_TIMEOUT, async || released.try_wait().unwrap().is_some()).await;
    assert_eq!(traffic.booked().await, [0, 10]);

    let current = start_current(store.clone(), &topic);
    redrive(Some("20")).await;
    until_async("four rows", WAIT_TIMEOUT, async || traffic.booked().await.len() >= 4).await;
    current.stop().await.unwrap();
    assert_eq!(traffic.booked().await, [0, 10, 20, 30]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a service of the last release"]
async fn record_key_stays_held_beside_a_relay_of_the_last_release() {
    let folder = einmal_services::server_folder().unwrap();
    let server = Cluster::make(folder.path()).unwrap().unwrap();
    server.start(&[]).unwrap();
    let url = server.address();
    let client = connect(&url, "public").await.unwrap();
    client.batch_execute(&format!("{SCHEMA}; INSERT INTO broken VALUES (10)")).await.unwrap();
    let store = store::postgres(&url).await.unwrap();
    let operator = Operator::new(store.clone());
    let scope = Scope::new("producer").unwrap();
    let settings = Settings::new(scope.clone()).outbox(Outbox::new(["ledger"]));
    let producer = Idempotent::without_handler(store.clone(), settings).unwrap();
    let send = async |numbers: &[i32]| {
        let message =
            |number: &i32| Message::to("ledger").key((number % KEYS).to_string()).json(number).unwrap();
        let work = async |sender: Sender| {
            numbers.iter().try_for_each(|number| sender.send(message(number)).map(drop))
        };
        let key = DedupKey::new(scope.clone(), MessageId::new(format!("{numbers:?}")).unwrap());
        let _ = producer.run_sending(&key, None, work).await.unwrap();
    };
    let until_booked = async |expected: &[i32]| {
        let booked = async || {
            let rows = client.query("SELECT number FROM ledger ORDER BY position", &[]).await.unwrap();
            Vec::from_iter(rows.iter().map(|row| row.get::<_, i32>(0)))
        };
        until_async("the deliveries", WAIT_TIMEOUT, async || booked().await.len() >= expected.len()).await;
        assert_eq!(booked().await, expected);
    };

    // Today's relay holds the key.
    let current = Running::start(relay::service(store.clone(), &url, "current").await);
    send(&[0, 10, 20]).await;
    until_async("the hold", WAIT_TIMEOUT, async || {
        operator.retries("ledger").await.unwrap().counts.holding == 1
    })
    .await;
    current.stop().await.unwrap();

    // The release's relay respects the hold, and delivers the redrive.
    let mut released = released_program().args(["relay", &url]).stdin(Stdio::piped()).spawn().unwrap();
    send(&[30, 1]).await;
    until_booked(&[0, 1]).await;
    client.batch_execute("DELETE FROM broken").await.unwrap();
    let selection = operator.select(&Filter::default()).await.unwrap();
    operator.redrive(&selection, &RedriveOptions::default(), &Actor::new("operator", "")).await.unwrap();
    until_booked(&[0, 1, 10]).await;

    // Today's relay releases the key, whichever of the two delivers its messages.
    let current = Running::start(relay::service(store.clone(), &url, "current").await);
    until_booked(&[0, 1, 10, 20, 30]).await;
    current.stop().await.unwrap();
    drop(released.stdin.take());
    assert!(released.wait().unwrap().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a service of the last release"]
async fn command_of_the_last_release_works_through_todays_socket() {
    let directory = tempfile::tempdir().unwrap();
    let _store = socket::open(directory.path()).await;
    assert!(released_program().arg("operate").arg(directory.path()).status().unwrap().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a service of the last release"]
async fn todays_command_works_through_the_socket_of_the_last_release() {
    let directory = tempfile::tempdir().unwrap();
    let mut command = released_program();
    command.arg("open").arg(directory.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut released = command.spawn().unwrap();
    let mut output = BufReader::new(released.stdout.take().unwrap()).lines();
    assert_eq!(output.next().unwrap().unwrap(), "open");
    socket::operate(directory.path()).await;
    assert!(released.wait().unwrap().success());
}

fn released_program() -> Command {
    Command::new(std::env::var_os("EINMAL_RELEASED_SERVICE").expect("upgrade.sh sets this variable"))
}

/// The service stops when its standard input is closed, and so also when the test fails.
fn start_released(url: &str, topic: &Topic) -> Child {
    released_program().args([url, &topic.brokers, &topic.name]).stdin(Stdio::piped()).spawn().unwrap()
}

fn start_current(store: PostgresStore, topic: &Topic) -> Running {
    async fn book(Json(number): Json<i32>, tx: &mut PostgresTx) -> anyhow::Result<()> {
        tx.execute("SELECT public.book($1, 'current')", &[&number]).await?;
        Ok(())
    }
    let kafka = Kafka::from_vars([("KAFKA_BROKERS", &topic.brokers)]).unwrap();
    let consumer = kafka.subscribe(&topic.name, &topic.name).order_by_key();
    Running::start(Service::builder(store).consume(consumer, handler(book)))
}

/// Skips the delays of the stored messages, and returns their number.
async fn wake(store: &PostgresStore) -> u64 {
    let queues = store.queue().unwrap();
    let mut waiting = 0;
    for counts in queues.look().await.unwrap() {
        queues.wake(&counts.queue, Wake::Soonest(1000)).await.unwrap();
        waiting += counts.waiting;
    }
    waiting
}

/// Groups the numbers by their keys, and keeps the order within each key.
fn by_key(mut numbers: Vec<i32>) -> Vec<i32> {
    numbers.sort_by_key(|number| number % KEYS);
    numbers
}

/// The messages that the test sends, and their effects.
struct Traffic<'a> {
    topic: &'a Topic,
    client: Client,
    /// The number of the next new message.
    end: i32,
    /// The number of records in the topic, including duplicates.
    sent: usize,
}

impl Traffic<'_> {
    /// Makes the next message of each key fail, and returns their numbers.
    async fn break_keys(&self, keys: [i32; 3]) -> [i32; 3] {
        let numbers = keys.map(|key| self.end + key);
        self.client.execute("INSERT INTO broken SELECT unnest($1::int[])", &[&&numbers[..]]).await.unwrap();
        numbers
    }

    /// Each round has one new message for each key.
    fn send_rounds(&mut self, rounds: i32) {
        let start = self.end;
        self.end += rounds * KEYS;
        self.send_from(start);
    }

    /// Each message is a number, and whether it has that number as its ID.
    fn send_to_one_key(&mut self, messages: &[(&str, bool)]) {
        let records = messages.iter().map(|&(number, has_id)| CustomRecord {
            partition: 0,
            id: has_id.then_some(number),
            key: Some(b"0"),
            payload: Some(number.as_bytes()),
            headers: Vec::new(),
        });
        self.topic.send(&Vec::from_iter(records)).unwrap();
        self.sent += messages.len();
    }

    fn send_duplicates(&mut self) {
        self.send_from(0);
    }

    fn send_from(&mut self, start: i32) {
        let messages = (start..self.end).map(|number| (number % KEYS, number.to_string()));
        let messages = Vec::from_iter(messages.map(|(key, id)| (key, key.to_string(), id)));
        let records = messages.iter().map(|(digit, key, id)| CustomRecord {
            partition: digit % i32::from(PARTITIONS),
            id: Some(id),
            key: Some(key.as_bytes()),
            payload: Some(id.as_bytes()),
            headers: Vec::new(),
        });
        self.topic.send(&Vec::from_iter(records)).unwrap();
        self.sent += messages.len();
    }

    /// Waits until every record has been handled or stored.
    async fn until_committed(&self) {
        until_async("all offsets to be committed", WAIT_TIMEOUT, async || {
            self.topic.committed().unwrap().iter().sum::<usize>() == self.sent
        })
        .await;
    }

    async fn booked(&self) -> Vec<i32> {
        let rows = self.client.query("SELECT number FROM ledger ORDER BY position", &[]).await.unwrap();
        rows.iter().map(|row| row.get(0)).collect()
    }
}
