//! Runs `app/examples/minimal.rs` against a real Kafka broker, with kills and a SIGTERM.

#![allow(
    dead_code,
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

use std::collections::HashSet;
use std::fs::File;
use std::process::Command;
use std::time::Duration;

use einmal_app::kafka::rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use einmal_app::kafka::rdkafka::consumer::{BaseConsumer, Consumer};
use einmal_app::kafka::rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use einmal_app::kafka::rdkafka::{ClientConfig, Message, Offset, TopicPartitionList};
use einmal_services::{Service, address_or_skip};
use einmal_test_support::confirmation::confirmation;
use einmal_test_support::example as worker;
use rustix::process::Signal;
use tokio::runtime::Runtime;
use worker::{Worker, program};

const KILLS: i64 = 3;
const PAYMENTS_PER_KILL: i64 = 200;
const PAYMENTS: i64 = KILLS * PAYMENTS_PER_KILL;
const CENTS: i64 = 100;
const TIMEOUT: Duration = Duration::from_secs(30);

/// Sends every payment of a new account twice, kills the service repeatedly while it books them, and then shuts it
/// down. Returns the account, once all of its receipts have arrived.
fn book_with_kills(runtime: &Runtime, brokers: &str, service: &mut Command) -> i64 {
    // The program has a fixed port, group and topics, so only one may run at a time.
    let lock = File::create(std::env::temp_dir().join("einmal-minimal-example.lock")).unwrap();
    lock.lock().unwrap();
    let client = ClientConfig::new().set("bootstrap.servers", brokers).clone();
    let topics = ["payments", "receipts"].map(|name| NewTopic::new(name, 3, TopicReplication::Fixed(1)));
    let admin: AdminClient<_> = client.create().unwrap();
    // A topic may exist from an earlier run.
    runtime.block_on(admin.create_topics(&topics, &AdminOptions::new())).unwrap();
    // A static member gets its partitions back immediately after a kill.
    let properties = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&properties, "group.instance.id=test\nsession.timeout.ms=12000").unwrap();
    service.env("KAFKA_BROKERS", brokers).env("KAFKA_PROPERTIES_FILE", properties.path());
    // An earlier run of the test may have used the group, with another store.
    service.env("EINMAL_ACCEPT", confirmation("new-store", "ledger"));

    let (account, producer) = (i64::from(rand::random::<u32>()), client.create::<BaseProducer>().unwrap());
    for round in 0..KILLS {
        for number in (0..2 * PAYMENTS_PER_KILL).map(|n| round * PAYMENTS_PER_KILL + n % PAYMENTS_PER_KILL) {
            let id = format!("{account}-{number}");
            let payment = serde_json::json!({ "id": id, "account": account, "cents": CENTS }).to_string();
            producer.send(BaseRecord::to("payments").key(&id).payload(&payment)).unwrap();
        }
        producer.flush(TIMEOUT).unwrap();
        let mut running = Worker::spawn(service);
        running.until("a booking", |running| running.metrics().sum("einmal_answered_total", "ran_ok") > 0);
        running.signal(Signal::KILL);
        assert_eq!(running.wait_for_exit().0, None);
    }

    let (mut running, receipts, mut seen) = (Worker::spawn(service), read_receipts(client), HashSet::new());
    running.until("all receipts", |_| {
        while let Some(Ok(receipt)) = receipts.poll(Duration::from_millis(10)) {
            let id = String::from_utf8_lossy(receipt.payload().unwrap_or_default()).into_owned();
            seen.extend(id.starts_with(&format!("\"{account}-")).then_some(id));
        }
        i64::try_from(seen.len()) == Ok(PAYMENTS)
    });
    running.until("readiness", |running| running.get("/ready").is_some_and(|(status, _)| status == 200));
    running.signal(Signal::TERM);
    let log = running.log.clone();
    assert_eq!(running.wait_for_exit().0, Some(0));
    let log = log.lock().unwrap();
    assert!(log.contains("the service has stopped") && !log.contains(" ERROR "));
    account
}

fn read_receipts(mut client: ClientConfig) -> BaseConsumer {
    let consumer: BaseConsumer =
        client.set("group.id", "unused").set("enable.auto.commit", "false").create().unwrap();
    let (metadata, mut all) =
        (consumer.fetch_metadata(Some("receipts"), TIMEOUT).unwrap(), TopicPartitionList::new());
    for partition in metadata.topics()[0].partitions() {
        all.add_partition_offset("receipts", partition.id(), Offset::Beginning).unwrap();
    }
    consumer.assign(&all).unwrap();
    consumer
}

#[test]
fn sled_service_books_each_payment_once_across_kills() {
    let Some(brokers) = address_or_skip(Service::Kafka, "sled_service_books_each_payment_once_across_kills")
    else {
        return;
    };
    let (runtime, folder) = (Runtime::new().unwrap(), tempfile::tempdir().unwrap());
    let mut service = program(env!("CARGO_BIN_EXE_einmal-minimal-example"));
    let account = book_with_kills(&runtime, &brokers, service.current_dir(&folder));
    let store = runtime.block_on(einmal_app::store::sled(folder.path().join("ledger-store"))).unwrap();
    let (ledger, booking) = (store.view("ledger").unwrap(), format!("{account} {CENTS}"));
    let (mut bookings, mut after) = (0, None::<Vec<u8>>);
    while let page @ [.., (last, _)] = &*ledger.scan(after.as_deref(), 1000).unwrap() {
        bookings += page.iter().filter(|(_, line)| *line == booking).count();
        after = Some(last.to_vec());
    }
    assert_eq!(i64::try_from(bookings), Ok(PAYMENTS));
}
