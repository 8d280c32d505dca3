//! Tests of `amqp_worker` against a real RabbitMQ broker, with kills and graceful shutdowns.

use std::collections::HashMap;

use einmal::{DedupKey, DedupStore, MessageId, Scope, SledConfig, SledStore};
use rustix::process::Signal;
use serde_json::Value;

use crate::support::{Fixture, QUEUE_TYPES, program};
use crate::worker::{Metrics, ledger, lines};

#[test]
fn each_payment_is_booked_once_even_if_all_are_produced_again() {
    for queue_type in QUEUE_TYPES {
        let test = "each_payment_is_booked_once_even_if_all_are_produced_again";
        let Some(fixture) = Fixture::new(test, queue_type) else { return };
        let stream = ["--count", "3000", "--bad", "2", "--seed", "5"];
        let produced = fixture.produce(&stream);
        let bookings = produced["bookings"].as_u64().unwrap();
        // By default, 30 % of the messages are duplicates, so 2,100 of the 3,000 are distinct payments.
        let rejected = 2100 - bookings;
        assert!(rejected > 0, "no payment is invalid: {produced}");
        let mut worker = fixture.start(&["--fail-rate", "5", "--attempts", "50", "--backoff", "10ms"]);
        fixture.until_queue_is_consumed(&mut worker);
        // A message that has moved into the store is received from there once more.
        let stored = |page: &Metrics| page.sum("einmal_answered_total", "answer=\"not_yet\"");
        worker.until("the retries from the store", |worker| {
            let page = worker.metrics();
            page.finished_deliveries() >= 3000 + stored(&page)
        });
        assert_eq!(worker.get("/health").unwrap().0, 200);
        let page = worker.metrics();
        assert!(page.sum("einmal_runs_total", "") > 2100, "no attempt failed:\n{}", page.0);
        assert_eq!(page.sum("einmal_dead_lettered_total", "reason=\"rejected\""), rejected);
        let counts = worker.shut_down(Signal::TERM);
        page.assert_matches_counts(&counts);
        assert_eq!(
            (page.received() - stored(&page), &counts["ran_ok"]),
            (3000, &bookings.into()),
            "{counts}"
        );
        let dead_letter_queue = format!("{}.dead-letter", fixture.queue);
        assert_eq!(
            (fixture.queue_counts(&fixture.queue).0, u64::from(fixture.queue_counts(&dead_letter_queue).0)),
            (0, rejected)
        );
        assert_booked_once(&fixture, &produced);

        assert_eq!(fixture.produce(&stream), produced);
        let mut worker = fixture.start(&[]);
        fixture.until_queue_is_consumed(&mut worker);
        let counts = worker.shut_down(Signal::TERM);
        assert_eq!((&counts["received"], &counts["duplicate"]), (&3000.into(), &3000.into()), "{counts}");
        assert_booked_once(&fixture, &produced);
    }
}

fn assert_booked_once(fixture: &Fixture, produced: &Value) {
    let (ids, cents) = ledger(fixture.path("ledger").as_ref());
    assert_eq!((&produced["bookings"], &produced["cents"]), (&ids.len().into(), &cents.into()));
    assert!(ids.values().all(|times| *times == 1), "{ids:?}");
}

#[test]
fn killed_worker_loses_nothing_and_repeats_only_messages_in_flight() {
    const PREFETCH: usize = 64;
    for queue_type in QUEUE_TYPES {
        let test = "killed_worker_loses_nothing_and_repeats_only_messages_in_flight";
        let Some(fixture) = Fixture::new(test, queue_type) else { return };
        let produced = fixture.produce(&["--count", "3000"]);
        let file = fixture.path("ledger");
        let mut worker = fixture.start(&["--slow", "100ms", "--prefetch", &PREFETCH.to_string()]);
        worker.until("work in flight", |worker| {
            let page = worker.metrics();
            lines(file.as_ref()) > 500 && page.received() > page.finished_deliveries()
        });
        worker.signal(Signal::KILL);
        // A process that a signal has killed has no exit code.
        assert_eq!(worker.wait_for_exit().0, None);
        let before = ledger(file.as_ref()).0;
        // 2,100 of the 3,000 messages are distinct payments.
        assert!(before.len() < 2100, "the worker finished before it was stopped");
        let completed = completed(&fixture, &before);

        let mut worker = fixture.start(&[]);
        fixture.until_queue_is_consumed(&mut worker);
        worker.shut_down(Signal::TERM);
        let (ids, _) = ledger(file.as_ref());
        assert_eq!(produced["bookings"], ids.len(), "a payment was lost");
        let rebooked: Vec<_> = ids.iter().filter(|(_, times)| **times > 1).map(|(id, _)| id).collect();
        assert!(rebooked.len() <= PREFETCH, "{rebooked:?}");
        assert!(
            rebooked.iter().all(|id| completed.get(*id) == Some(&false)),
            "{rebooked:?} of {completed:?}"
        );
    }
}

/// Returns, for each ID, whether the store has its outcome.
fn completed(fixture: &Fixture, ids: &HashMap<String, usize>) -> HashMap<String, bool> {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let store = SledStore::open(SledConfig::new(fixture.path("store")).unwrap()).await.unwrap();
        let scope = Scope::new(&fixture.queue).unwrap();
        let mut completed = HashMap::new();
        for id in ids.keys() {
            let key = DedupKey::new(scope.clone(), MessageId::new(id).unwrap());
            let record = store.get(&key).await.unwrap();
            completed.insert(id.clone(), record.is_some_and(|record| record.phase_name() == "completed"));
        }
        store.close().await.unwrap();
        completed
    })
}

#[test]
fn repeated_ctrl_c_books_each_payment_once() {
    let test = "repeated_ctrl_c_books_each_payment_once";
    let Some(fixture) = Fixture::new(test, "quorum") else { return };
    let produced = fixture.produce(&["--count", "5000"]);
    let file = fixture.path("ledger");
    let mut handled = 0;
    for min_bookings in [300, 1_000, 2_000] {
        let mut worker = fixture.start(&["--slow", "100ms", "--lanes", "key"]);
        worker.until("work in flight", |worker| {
            let page = worker.metrics();
            lines(file.as_ref()) >= min_bookings && page.received() > page.finished_deliveries()
        });
        let counts = worker.shut_down(Signal::INT);
        // 3,500 of the 5,000 messages are distinct payments.
        assert!(lines(file.as_ref()) < 3_500, "the worker finished before it was stopped: {counts}");
        // Every payment in the ledger has a stored outcome.
        handled += counts["ran_ok"].as_u64().unwrap();
        assert_eq!((handled, &counts["in_flight"]), (lines(file.as_ref()) as u64, &0.into()), "{counts}");
    }
    let mut worker = fixture.start(&["--lanes", "key"]);
    fixture.until_queue_is_consumed(&mut worker);
    let counts = worker.shut_down(Signal::INT);
    handled += counts["ran_ok"].as_u64().unwrap();
    assert_eq!(produced["bookings"], handled, "a handler ran again");
    assert_booked_once(&fixture, &produced);
}

#[test]
fn killed_inbox_worker_books_each_payment_once() {
    let Some(fixture) = Fixture::new("killed_inbox_worker_books_each_payment_once", "quorum") else { return };
    let produced = fixture.produce(&["--count", "2000"]);
    let mut worker = fixture.start(&["--inbox", "--slow", "100ms"]);
    worker.until("work in flight", |worker| {
        let page = worker.metrics();
        page.finished_deliveries() > 200 && page.received() > page.finished_deliveries()
    });
    worker.signal(Signal::KILL);
    assert_eq!(worker.wait_for_exit().0, None);

    let mut worker = fixture.start(&["--inbox"]);
    fixture.until_queue_is_consumed(&mut worker);
    worker.shut_down(Signal::INT);
    let output = program().args(["accounts", "--store", &fixture.path("store")]).output().unwrap();
    let lines = String::from_utf8(output.stdout).unwrap();
    let lines: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let sum = |name| lines.iter().map(|line| line[name].as_i64().unwrap()).sum::<i64>();
    assert_eq!((&produced["bookings"], &produced["cents"]), (&sum("bookings").into(), &sum("cents").into()));
}

#[test]
fn missing_queue_or_wrong_queue_type_is_reported() {
    let Some(fixture) = Fixture::new("missing_queue_or_wrong_queue_type_is_reported", "classic") else {
        return;
    };
    let run = |command: &str, extra_args: &[&str]| {
        let output = fixture.command(command).env_remove("EINMAL_DECLARE").args(extra_args).output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    let (code, stderr) = run("produce", &["--count", "20"]);
    assert!(code == Some(1) && stderr.contains("did not store 20 of 20 messages"), "{stderr}");
    fixture.produce(&["--count", "1"]);
    let store = fixture.path("store");
    for (command, extra_args) in [("produce", &[][..]), ("consume", &["--store", &store])] {
        let (code, stderr) = run(command, &[&["--declare", "quorum"], extra_args].concat());
        assert!(code == Some(2) && stderr.contains("already exists with different arguments"), "{stderr}");
    }
}
