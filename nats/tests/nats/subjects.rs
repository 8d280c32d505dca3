//! When the subject distinguishes two messages that have the same ID and payload.

use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal::{Context, Failure, FingerprintPolicy, IdSource, Identify, MemoryStore};
use einmal_nats::NatsWorkerBuilder;
use einmal_tests::running::{Running, Runs};

use crate::fixture::{Nats, builder};

const ORDER: &str = r#"{"id":"42"}"#;

fn worker(nats: &Nats) -> NatsWorkerBuilder {
    let identify = Identify::new([IdSource::json_pointer("/id"), IdSource::header("message-id")]);
    builder(nats.config().declare()).identify(identify).strict_partition_order()
}

/// Processes the stream, and returns the numbers of runs, duplicates and conflicts.
async fn consume(nats: &Nats, worker: NatsWorkerBuilder, store: &MemoryStore) -> (u64, u64, u64) {
    let running = Running::start(worker.build(store.clone(), Runs::default().counter()).unwrap());
    nats.until_settled().await;
    let summary = running.stop().await.unwrap();
    (summary.ran_ok, summary.duplicate, summary.conflict)
}

#[tokio::test]
async fn another_subject_is_a_conflict_unless_a_header_has_the_id() {
    let Some(nats) = Nats::start("").await else { return };
    for subject in ["orders.placed", "orders.placed", "orders.cancelled"] {
        nats.send(subject, &[], ORDER.as_bytes()).await;
        nats.send(subject, &[("message-id", "a")], b"{}").await;
        nats.send(subject, &[("message-id", "b")], br#"{"id":"b"}"#).await;
    }
    assert_eq!(consume(&nats, worker(&nats), &MemoryStore::default()).await, (3, 5, 1));
}

/// `RawPayload` gives the fingerprints of version 0.1.2.
#[tokio::test]
async fn outcomes_with_and_without_a_subject_are_compared_by_their_payloads() {
    let case = async |first, second| {
        let (Some(nats), store) = (Nats::start("").await, MemoryStore::default()) else { return };
        nats.send("orders.placed", &[], ORDER.as_bytes()).await;
        consume(&nats, worker(&nats).fingerprint(first), &store).await;
        for payload in [ORDER, r#"{"id":"42","cents":1}"#] {
            nats.send("orders.placed", &[], payload.as_bytes()).await;
        }
        assert_eq!(consume(&nats, worker(&nats).fingerprint(second), &store).await, (0, 1, 1));
    };
    use FingerprintPolicy::{Message, RawPayload};
    tokio::join!(case(RawPayload, Message), case(Message, RawPayload));
}

#[tokio::test]
async fn redriven_message_matches_its_duplicate_and_no_other_subject() {
    let (Some(nats), store) = (Nats::start("").await, MemoryStore::default()) else { return };
    nats.send("orders.placed", &[], ORDER.as_bytes()).await;
    let handler = async |_: Context| Err::<(), _>(Failure::reject("broken"));
    let running = Running::start(worker(&nats).store_dead_letters().build(store.clone(), handler).unwrap());
    nats.until_settled().await;
    running.stop().await.unwrap();
    let operator = Operator::new(store.clone());
    let selection = operator.select(&Filter::default()).await.unwrap();
    operator.redrive(&selection, &RedriveOptions::default(), &Actor::new("test", "fixed")).await.unwrap();
    let running = Running::start(worker(&nats).build(store, Runs::default().counter()).unwrap());
    running.until("the redrive", || Ok(running.worker().summary().ran_ok == 1)).await.unwrap();
    for subject in ["orders.placed", "orders.cancelled"] {
        nats.send(subject, &[], ORDER.as_bytes()).await;
    }
    nats.until_settled().await;
    let summary = running.stop().await.unwrap();
    assert_eq!((summary.duplicate, summary.conflict), (1, 1));
}
