//! Tests the registry as a format, on records that Confluent's serializers wrote.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use base64::prelude::{BASE64_STANDARD, Engine};
use einmal::{Context, Delivery, Failure, IdSource, Identify, MemoryStore, Position, Run, Settings};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Json, Router, Unknown, handler};
use einmal_kafka::SchemaRegistry;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

#[derive(Debug, Deserialize)]
struct Paid<Amount = f64> {
    amount: Amount,
    score: f64,
}

fn captured(section: &str) -> Value {
    serde_json::from_str::<Value>(include_str!("../../../data/registry/records.json")).unwrap()[section]
        .take()
}

fn payload(name: &str) -> Vec<u8> {
    BASE64_STANDARD.decode(captured("records")[name].as_str().unwrap()).unwrap()
}

fn delivery(payload: Vec<u8>) -> Delivery {
    Delivery::new(Position::in_queue("payments"), Some(payload.into()))
}

fn record(name: &str) -> Delivery {
    delivery(payload(name))
}

async fn registry() -> (SchemaRegistry, Arc<AtomicBool>) {
    let is_up = Arc::new(AtomicBool::new(true));
    let mut schemas = captured("schemas");
    schemas["96"] = json!({"schema": r#"{"type":"array","items":"null"}"#});
    schemas["97"] = json!({"schema": r#"{"type":"record"}"#});
    schemas["98"] = json!({"schemaType": "PROTOBUF", "schema": "message {"});
    (super::serve(schemas, is_up.clone()).await, is_up)
}

fn with_format(registry: SchemaRegistry) -> impl FnOnce(Settings) -> Settings {
    |settings| settings.identify(Identify::new([IdSource::json_pointer("/id")])).format(registry)
}

/// Returns a harness, and the contexts with which its handler has run.
fn recording(store: MemoryStore) -> (Harness<MemoryStore, impl Run>, Arc<Mutex<Vec<Context>>>) {
    let contexts = Arc::<Mutex<Vec<Context>>>::default();
    let recorded = contexts.clone();
    let record = move |context: Context| {
        recorded.lock().unwrap().push(context);
        async {}
    };
    (Harness::with_store(store, handler(record)), contexts)
}

async fn context_of(name: &str) -> Context {
    let (test, contexts) = recording(MemoryStore::default());
    let test = test.settings(with_format(registry().await.0));
    assert_eq!(test.process(&record(name)).await, Outcome::Handled, "{:?}", test.dead_letters());
    contexts.lock().unwrap().remove(0)
}

fn error_of<T: DeserializeOwned + Debug>(context: &Context) -> String {
    format!("{:?}", context.json::<T>().unwrap_err())
}

#[tokio::test]
async fn records_are_routed_and_a_resend_under_a_newer_schema_is_a_duplicate() {
    let book = |Json(paid): Json<Paid>| async move { assert_eq!(paid.amount, 19.99) };
    let router = Router::by_json_field("kind").route("paid", handler(book)).unknown(Unknown::Skip);
    let test = Harness::new(router).settings(with_format(registry().await.0));
    for name in ["avro", "protobuf", "json"] {
        for (suffix, expected) in
            [("", Outcome::Handled), ("_v2", Outcome::Duplicate), ("_changed", Outcome::DeadLettered)]
        {
            let outcome = test.process(&record(&format!("{name}{suffix}"))).await;
            assert_eq!(outcome, expected, "{name}{suffix}: {:?}", test.dead_letters());
        }
        assert_eq!(test.dead_letters().pop().unwrap().reason.code(), "conflict");
    }
}

#[tokio::test]
async fn the_event_type_is_the_full_name() {
    for name in ["avro", "protobuf"] {
        assert_eq!(context_of(name).await.delivery().event().unwrap().event_type(), Some("shop.Paid"));
    }
}

#[tokio::test]
async fn decimals_and_nan_arrive_as_the_type_that_the_handler_declares() {
    #[derive(Deserialize)]
    struct Nested {
        lines: Vec<BTreeMap<String, Option<f32>>>,
        floats: (f64, f64, f64),
    }

    let context = context_of("avro").await;
    let paid: Paid = context.json().unwrap();
    assert!(paid.amount == 19.99 && paid.score.is_nan(), "{paid:?}");
    assert_eq!(context.json::<Paid<String>>().unwrap().amount, "19.99");
    assert!(context_of("protobuf").await.json::<Paid>().unwrap().score.is_nan());

    let context = context_of("avro_nested").await;
    let expected = json!({
        "id": "n",
        "wide": "12345678901234567890.123456789012345678",
        "lines": [{"price": "-0.05"}, {"price": "0.00"}, {"price": null}],
        "taxes": {"vat": "0.000000000000000001"},
        "floats": [0.1, "Infinity", "-Infinity"],
    });
    assert_eq!(context.json::<Value>().unwrap(), expected);
    let nested: Nested = context.json().unwrap();
    assert_eq!(nested.lines[0]["price"], Some(-0.05));
    assert_eq!(nested.floats, (0.1, f64::INFINITY, f64::NEG_INFINITY));
}

#[tokio::test]
async fn a_type_error_names_the_faulty_field_without_its_value() {
    #[derive(Debug, Deserialize)]
    #[expect(dead_code)]
    struct NumericKind {
        amount: f64,
        kind: f64,
    }

    let context = context_of("avro").await;
    let error = error_of::<Paid<i64>>(&context);
    assert!(error.contains("`amount`") && !error.contains("19.99"), "{error}");
    let error = error_of::<NumericKind>(&context);
    assert!(error.contains("`kind`") && !error.contains("paid"), "{error}");
}

#[tokio::test]
async fn unreadable_records_are_dead_lettered_with_their_original_bytes() {
    let test = recording(MemoryStore::default()).0.settings(with_format(registry().await.0));
    let with_body = |name, body: &[&[u8]]| [&payload(name)[..5], &body.concat()].concat();
    for (payload, expected) in [
        (payload("protobuf_without_id"), "no message id was found"),
        (with_body("avro_recursive", &[b"\x02"]), "is truncated"),
        (with_body("avro_recursive", &[&[2; 10_000], b"\0"]), "nested too deeply"),
        // The lengths are 40,960 items and 1,024 bytes.
        (with_body("avro_flags", &[b"\x80\x80\x05", &[0; 40_961]]), "limit of 16 MiB"),
        (with_body("avro", &[b"\x02a\0\x80\x10", &[1; 1_024 + 8]]), "more than 1000 digits"),
        (b"\0\0\0\0\x60\x80\x80\x80\x10\0".to_vec(), "limit of 16 MiB"),
        (b"\0\0\0\0\x61\0".to_vec(), "schema 97 can't be parsed"),
        (b"\0\0\0\0\x62\0".to_vec(), "schema 98 can't be parsed"),
        (b"\0\0\0\0\x63{}".to_vec(), "does not know its schema 99"),
        (b"{}".to_vec(), "no schema registry prefix"),
    ] {
        assert_eq!(test.process(&delivery(payload.clone())).await, Outcome::DeadLettered, "{expected}");
        let dead_letter = test.dead_letters().pop().unwrap();
        assert!(dead_letter.reason.detail().unwrap().contains(expected), "{expected}: {dead_letter:?}");
        assert_eq!(*dead_letter.delivery.payload().unwrap(), payload);
    }
}

#[tokio::test]
async fn id_at_refuses_truncated_and_deeply_recursive_records() {
    let identify = Identify::new([registry().await.0.id_at("/id")]);
    let test = recording(MemoryStore::default()).0.settings(|settings| settings.identify(identify));
    for (depth, expected) in [(1, "is truncated"), (100_000, "nested too deeply")] {
        test.process(&delivery([&payload("avro_recursive")[..5], &vec![2; depth]].concat())).await;
        let reason = test.dead_letters().pop().unwrap().reason;
        assert!(reason.detail().unwrap().contains(expected), "{reason:?}");
    }
}

#[tokio::test]
async fn an_outage_counts_no_attempt_and_spares_cached_schemas() {
    let ((registry, is_up), (test, contexts)) = (registry().await, recording(MemoryStore::default()));
    let test = test.settings(with_format(registry));
    assert_eq!(test.process(&record("protobuf")).await, Outcome::Handled);
    is_up.store(false, Ordering::SeqCst);
    for _ in 0..12 {
        let outcome = test.process(&record("avro")).await;
        assert!(matches!(outcome, Outcome::Unsettled(_)), "{outcome:?}");
    }
    assert_eq!(test.process(&record("protobuf")).await, Outcome::Duplicate);
    is_up.store(true, Ordering::SeqCst);
    assert_eq!(test.process(&record("avro")).await, Outcome::Handled);
    assert_eq!(contexts.lock().unwrap()[1].attempt(), 1);
}

#[tokio::test]
async fn read_counts_no_attempt_in_an_outage_and_still_returns_a_decimals_bytes() {
    let (registry, is_up) = registry().await;
    let test = Harness::new(handler(move |context: Context| {
        let registry = registry.clone();
        async move {
            assert_eq!(registry.read::<Value>(&context).await?["amount"], json!([7, 207]));
            assert_eq!(registry.read::<Paid>(&context).await?.amount, 19.99);
            Ok::<(), Failure>(())
        }
    }));
    for (id, up, expected) in [("a", false, Outcome::Postponed), ("b", true, Outcome::Handled)] {
        is_up.store(up, Ordering::SeqCst);
        let delivery = record("avro").with_headers(vec![("message-id".into(), Some(id.into()))]);
        assert_eq!(test.process(&delivery).await, expected);
    }
}

#[tokio::test]
async fn outcomes_from_before_the_format_match_their_duplicates() {
    let (registry, store) = (registry().await.0, MemoryStore::default());
    let identify = |settings: Settings| settings.identify(Identify::new([registry.id_at("/id")]));
    let before = recording(store.clone()).0.settings(identify);
    let with_same_source =
        recording(store.clone()).0.settings(|settings| identify(settings).format(registry.clone()));
    let with_pointer = recording(store).0.settings(with_format(registry.clone()));
    for name in ["avro", "protobuf", "json"] {
        assert_eq!(before.process(&record(name)).await, Outcome::Handled, "{name}");
        assert_eq!(with_same_source.process(&record(name)).await, Outcome::Duplicate, "{name}");
        assert_eq!(with_pointer.process(&record(name)).await, Outcome::Duplicate, "{name}");
    }
}
