//! Tests that Einmal reads what Confluent's clients write and read back.

use einmal::format::{Decoded, Event, Format};
use einmal::{Delivery, Undecoded};
use einmal_kafka::SchemaRegistry;
use serde_json::{Value, json};

use super::stub::{CAPTURED, Fault, Stub, prefixed, record};

pub(super) async fn event(registry: &SchemaRegistry, delivery: &Delivery) -> Result<Event, Undecoded> {
    let Decoded::One(event) = registry.decode(delivery).await? else { panic!("a record is one event") };
    Ok(event)
}

async fn data(registry: &SchemaRegistry, delivery: &Delivery) -> Result<Value, Undecoded> {
    Ok(serde_json::from_slice(event(registry, delivery).await?.data().unwrap()).unwrap())
}

fn with_field(field: Value) -> String {
    json!({"type": "record", "name": "Order", "namespace": "shop", "fields": [field]}).to_string()
}

fn reference(name: &str, subject: &str) -> Value {
    json!([{"name": name, "subject": subject, "version": 1}])
}

#[tokio::test]
async fn records_have_the_values_that_confluents_deserializers_read() {
    // Clients register Protobuf schemas as descriptors, and registries usually return them as text.
    let as_text = CAPTURED["schemas"].as_array().unwrap().iter().cloned().filter_map(|mut schema| {
        schema["schema"] = schema.get("source")?.clone();
        Some(schema)
    });
    let mut differences = Vec::new();
    for (added, start) in [(as_text.collect::<Vec<_>>(), ""), (Vec::new(), "protobuf")] {
        let registry = Stub::start(added).await.0;
        let records = CAPTURED["records"].as_object().unwrap();
        for (name, captured) in records.iter().filter(|(name, _)| name.starts_with(start)) {
            let read = data(&registry, &record(name)).await;
            if read.as_ref() != Ok(&captured["value"]) {
                differences.push(format!("{name}: {read:?}"));
            }
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

/// The Python client can't write these records, so they are spelled out.
#[tokio::test]
async fn schemas_of_other_clients_are_read() {
    let avro = |field| json!({"schema": with_field(field), "references": []});
    let protobuf =
        |text: &str| json!({"schemaType": "PROTOBUF", "schema": format!("syntax = 'proto3'; {text}")});
    let with = |mut schema: Value, references| {
        schema["references"] = references;
        schema
    };
    let uuid = json!({"name": "a", "type": {"type": "string", "logicalType": "uuid"}});
    let fixed = json!({"type": "fixed", "name": "F", "size": 1});
    let decimal = json!({"type": fixed, "logicalType": "decimal", "precision": 2, "scale": 1});
    let address = reference("shop.Address", "types/shop.Address #1");
    let entry = "message MEntry { option map_entry = true; string key = 1; int32 value = 2; }";
    let with_entry =
        protobuf(&format!("message A {{ repeated MEntry m = 1; {entry} message B {{ int32 b = 1; }} }}"));
    let with_any = protobuf("import 'google/protobuf/any.proto'; message A { google.protobuf.Any a = 1; }");
    let cases: [(Value, &[u8], Value); 13] = [
        (avro(json!({"name": "a", "type": "string", "default": null})), b"\x02x", json!({"a": "x"})),
        (avro(uuid.clone()), b"\x02x", json!({"a": "x"})),
        (
            avro(uuid),
            b"\x40ABCDEF00000000000000000000000000",
            json!({"a": "abcdef00-0000-0000-0000-000000000000"}),
        ),
        (avro(json!({"name": "a", "type": decimal})), b"\x0f", json!({"a": "1.5"})),
        (
            avro(
                json!({"name": "a", "type": {"type": "enum", "name": "E", "symbols": ["N/A"], "default": "?"}}),
            ),
            b"\0",
            json!({"a": "N/A"}),
        ),
        (
            with(avro(json!({"name": "a", "type": ".shop.Address"})), address),
            b"\x02x",
            json!({"a": {"city": "x"}}),
        ),
        (
            with(avro(json!({"name": "a", "type": "Plain"})), reference("Plain", "types/Plain #1")),
            b"\x02x",
            json!({"a": {"city": "x"}}),
        ),
        (
            protobuf("message A { int32 a = 1 [(confluent.field_meta).doc = 'x']; }"),
            b"\0\x08\x01",
            json!({"a": 1}),
        ),
        (with_entry.clone(), b"\0\x0a\x05\x0a\x01k\x10\x01", json!({"m": {"k": 1}})),
        (with_entry, b"\x04\0\x02\x08\x01", json!({"b": 1})),
        (
            protobuf("message A { map<string, int32> m = 1; message B { int32 b = 1; } }"),
            b"\x04\0\0\x08\x01",
            json!({"b": 1}),
        ),
        (
            with(
                protobuf("import public 'shop/city.proto';"),
                reference("shop/city.proto", "shop/city.proto"),
            ),
            b"\0\x0a\x01x",
            json!({"name": "x"}),
        ),
        (
            with_any,
            b"\0\x0a\x09\x0a\x03t/B\x12\x02\x08\x01",
            json!({"a": {"type_url": "t/B", "value": "CAE="}}),
        ),
    ];
    let mut differences = Vec::new();
    for (mut schema, body, expected) in cases {
        schema["id"] = 200.into();
        let read = data(&Stub::start([schema.clone()]).await.0, &prefixed("t", 200, body)).await;
        if read != Ok(expected) {
            differences.push(format!("{}: {read:?}", schema["schema"]));
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

#[tokio::test]
async fn schema_and_its_references_come_from_the_context_of_the_topic() {
    let named = |name: &str| with_field(json!({"name": name, "type": "int"}));
    let references = reference("shop.Order", "order");
    let (registry, _) = Stub::start([
        json!({"id": 200, "subject": "order", "version": 1, "schema": named("dollars")}),
        json!({"id": 201, "subject": ":.eu:order", "version": 1, "schema": named("euros")}),
        json!({"id": 200, "subject": ":.eu:sales-value", "schema": "[\"shop.Order\"]", "references": references}),
    ])
    .await;
    assert_eq!(data(&registry, &prefixed("other", 200, b"\x02")).await, Ok(json!({"dollars": 1})));
    assert_eq!(data(&registry, &prefixed("sales", 200, b"\0\x02")).await, Ok(json!({"euros": 1})));
}

#[tokio::test]
async fn missing_or_circular_reference_is_not_an_outage() {
    let schema = |id: u8, subject: &str| json!({"id": id, "subject": "loop", "version": 1, "schema": "[\"A\"]", "references": reference("A", subject)});
    let registry = Stub::start([schema(200, "loop"), schema(201, "gone")]).await.0;
    for (id, expected) in [(200, "nested too deeply"), (201, "version 1 of the subject \"gone\"")] {
        let read = data(&registry, &prefixed("t", id, b"\0")).await;
        assert!(matches!(&read, Err(Undecoded::Unreadable(reason)) if reason.contains(expected)), "{read:?}");
    }
}

#[tokio::test]
async fn prefix_is_used_if_the_header_was_copied_from_another_record() {
    for refusal in [None, Some(403), Some(404)] {
        let (registry, stub) = Stub::start([]).await;
        if let Some(status) = refusal {
            stub.faults.send_replace([("schemas/guids", Fault::Status(status))].into());
        }
        for other in ["avro_zeros_header", "protobuf_nested_header", "json_header"] {
            let forwarded = record("avro_string").with_headers(record(other).headers().to_vec());
            assert_eq!(data(&registry, &forwarded).await, Ok(json!("text")), "{other}");
        }
    }
}
