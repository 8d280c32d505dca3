//! Tests decoding of schema registry payloads, against a stub that responds like Confluent's registry.

mod format;
mod outages;
mod round_trips;
mod stub;
mod unions;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use axum::extract::Path;
use axum::http::StatusCode;
use einmal::{Context, Failure, IdSource, Identify, MemoryStore, Tombstones};
use einmal_kafka::{KafkaWorker, SchemaRegistry, SrSettings};
use einmal_tests::kafka::Topic;
use einmal_tests::kafka_worker::Running;
use einmal_tests::running::WAIT_TIMEOUT;
use rdkafka::message::{Headers, Message};
use rdkafka::producer::{FutureProducer, FutureRecord};
use serde_json::{Value, json};

const AVRO: &str = r#"{"type":"record","name":"Paid","fields":[
    {"name":"payment_id","type":["null","string"]},{"name":"cents","type":"long"}]}"#;
const PROTOBUF: &str = r#"syntax = "proto3"; message Paid { int64 payment_id = 1; int64 cents = 2; }"#;

async fn registry(accepts_login: Arc<AtomicBool>) -> SchemaRegistry {
    let schemas = json!({
        "1": {"schemaType": "JSON", "schema": "{}"},
        "2": {"schema": AVRO},
        "3": {"schemaType": "PROTOBUF", "schema": PROTOBUF},
    });
    serve(schemas, accepts_login).await
}

async fn serve(schemas: Value, accepts_login: Arc<AtomicBool>) -> SchemaRegistry {
    let schema = async move |Path(id): Path<String>| {
        let (status, body) = match schemas.get(id) {
            _ if !accepts_login.load(Ordering::SeqCst) => {
                (401, json!({"error_code": 401, "message": "Unauthorized"}))
            }
            Some(schema) => (200, schema.clone()),
            None => (404, json!({"error_code": 40403, "message": "Schema not found"})),
        };
        (StatusCode::from_u16(status).unwrap(), body.to_string())
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let router = axum::Router::new().route("/schemas/ids/{id}", axum::routing::get(schema));
    tokio::spawn(async { axum::serve(listener, router).await });
    SchemaRegistry::new(SrSettings::new_builder(address).no_proxy().build().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schema_registry_payloads_are_identified_and_decoded() {
    consume("schema_registry_payloads_are_identified_and_decoded", /* as_format */ false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_with_the_registry_as_its_format_waits_for_it() {
    consume("a_worker_with_the_registry_as_its_format_waits_for_it", /* as_format */ true).await;
}

async fn consume(test: &str, as_format: bool) {
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let dead_letters = topic.dead_letters().await.unwrap();
    // Each payload starts with a zero byte and a four-byte schema ID: 1 is JSON, 2 is Avro and 3 is Protobuf.
    let good: [&[u8]; 3] = [
        b"\0\0\0\0\x01{\"payment_id\":\"j\",\"cents\":1}",
        b"\0\0\0\0\x02\x02\x02a\x04",
        b"\0\0\0\0\x03\0\x08\x07",
    ];
    let bad: [(&[u8], &str); 5] = [
        (b"\0\0\0\0\x02\x7f", "does not fit its schema 2"),
        (b"\0\0\0\0\x03\0\xff", "does not fit its schema 3"),
        (b"\0\0\0\0\x03\0\x10\x05", "no message id was found"),
        (b"\0\0\0\0\x09{}", "does not know its schema 9"),
        (b"{}", "no schema registry prefix"),
    ];
    let producer: FutureProducer = topic.client().create().unwrap();
    for payload in good.into_iter().chain(bad.map(|(payload, _)| payload)).chain(good).map(Some).chain([None])
    {
        let record = FutureRecord::<(), [u8]> { payload, ..FutureRecord::to(&topic.name) };
        producer.send(record, WAIT_TIMEOUT).await.unwrap();
    }

    let (accepts_login, read) = (Arc::<AtomicBool>::default(), Arc::new(Mutex::new(Vec::new())));
    let (registry, recorded) = (registry(accepts_login.clone()).await, read.clone());
    let worker =
        KafkaWorker::builder(topic.config(topic.member()).build().unwrap()).tombstones(Tombstones::PassOver);
    let worker = if as_format {
        worker.format(registry.clone()).identify(Identify::new([IdSource::json_pointer("/payment_id")]))
    } else {
        worker.identify(Identify::new([registry.id_at("/payment_id")]))
    };
    let handler = move |context: Context| {
        let (registry, recorded) = (registry.clone(), recorded.clone());
        async move {
            let paid: Value = if as_format { context.json()? } else { registry.read(&context).await? };
            recorded.lock().unwrap().push(format!("{} {}", context.key().id(), paid["cents"]));
            Ok::<(), Failure>(())
        }
    };
    let running = Running::start(worker.build(MemoryStore::default(), handler).unwrap());
    running.until_not_ready("401").await.unwrap();
    accepts_login.store(true, Ordering::SeqCst);
    // The 12 records are the good ones twice, the bad ones, and a tombstone.
    running.until_committed(&topic, &[12]).await.unwrap();
    let summary = running.stop().await.unwrap();
    assert_eq!(*read.lock().unwrap(), ["j 1", "a 2", "7 0"]);
    assert_eq!((summary.duplicate, summary.passed), (3, 1));
    let dead_letters = topic.read(&dead_letters).unwrap();
    assert_eq!(dead_letters.len(), bad.len());
    for (dead_letter, (_, expected)) in dead_letters.iter().zip(bad) {
        let detail =
            dead_letter.headers().unwrap().iter().find(|header| header.key == "einmal-detail").unwrap();
        let detail = String::from_utf8_lossy(detail.value.unwrap());
        assert!(detail.contains(expected), "{detail}");
    }
}
