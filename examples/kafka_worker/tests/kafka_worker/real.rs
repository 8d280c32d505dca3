//! Tests of `kafka_worker` against a real Kafka broker.

use einmal_services::{Service, address_or_skip};
use rustix::process::Signal;

use crate::support::{Group, ledger, lines, produce, start};

const MESSAGES: usize = 10_000;

/// The worker is stopped by SIGTERM and SIGINT with messages in flight, and restarted until all offsets are
/// committed.
#[test]
fn repeated_graceful_shutdowns_book_each_payment_once() {
    let test = "repeated_graceful_shutdowns_book_each_payment_once";
    let Some(brokers) = address_or_skip(Service::Kafka, test) else { return };
    let topic = format!("kafka-worker-{:016x}", rand::random::<u64>());
    let produced =
        produce(&brokers, &topic, &["--create", "--count", &MESSAGES.to_string(), "--repeats", "30"]);
    let bookings = produced["bookings"].as_u64().unwrap();
    assert_eq!((&produced["messages"], bookings), (&MESSAGES.into(), 7_000));

    let group = Group::new(&brokers, &topic);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("ledger");
    let start = |extra_args: &[&str]| {
        let extra_args = [&["--ledger", file.to_str().unwrap()], extra_args].concat();
        start(&brokers, &topic, folder.path(), &extra_args)
    };
    let mut handled = 0;
    let mut add = |counts: &serde_json::Value| {
        handled += counts["ran_ok"].as_u64().unwrap();
        handled
    };
    for (signal, slow, min_bookings) in
        [(Signal::TERM, "20ms", 500), (Signal::INT, "50ms", 2_000), (Signal::TERM, "50ms", 4_000)]
    {
        let mut worker = start(&["--slow", slow]);
        worker.until("work in flight", |worker| {
            let page = worker.metrics();
            lines(&file) >= min_bookings && page.received() > page.finished_deliveries()
        });
        let before = group.committed();
        let counts = worker.shut_down(signal);
        assert!(lines(&file) < 7_000, "the worker finished before it was stopped: {counts}");
        // Every payment in the ledger has a stored outcome, and the committed offsets never go backwards.
        assert_eq!(add(&counts), lines(&file) as u64, "{counts}");
        assert!(group.committed() >= before, "{counts}");
        assert_eq!(counts["in_flight"], 0, "{counts}");
    }

    let mut worker = start(&[]);
    worker.until("all offsets to be committed", |_| group.committed() == MESSAGES);
    assert!(
        !worker.has_logged("WARN einmal_kafka::client::topics"),
        "`produce --create` must create the topics that `consume` expects"
    );
    worker
        .until("the in-flight gauge to reach 0", |worker| worker.metrics().sum("einmal_in_flight", "") == 0);
    assert_eq!(worker.get("/health").unwrap().0, 200);
    let page = worker.metrics();
    let counts = worker.shut_down(Signal::TERM);
    page.assert_matches_counts(&counts);
    assert_eq!(add(&counts), bookings, "a handler ran again");
    let (ids, cents) = ledger(&file);
    assert_eq!((ids.len() as u64, ids.values().max()), (bookings, Some(&1)));
    assert_eq!(produced["cents"], cents);
    assert_eq!(group.committed(), MESSAGES);
}
