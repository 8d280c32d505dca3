//! Passes messages of every format, and MQTT messages of each kind, through a consumer, and returns the key and the
//! fingerprint of each event. Each message has its own scope.

use std::path::Path;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use einmal::format::{self, CloudEvents, Debezium, Event, Format, JsonArray, KafkaConnect, S3Events};
use einmal::identity::Fingerprint;
use einmal::store::RecordQuery;
use einmal::{
    Context, DedupStore, Delivery, Failure, IdSource, Idempotent, Identify, MemoryStore, Position, Scope,
    Settings,
};
use einmal_mqtt::{MqttConfig, MqttWorker};
use einmal_services::mosquitto::Server;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::service::until;

/// A scope, an ID and a fingerprint.
pub type Identity = (String, String, Option<Fingerprint>);

const ORDER: &str = r#"{"id": "42", "total": 7.50, "note": null}"#;
const ORDERS: &str = r#"[{"id": "42", "total": 7.50}, {"id": 43}]"#;
const EVENT: &str = r#"{"specversion":"1.0","id":"e-1","source":"/shop","type":"placed","data":{"id":"42"}}"#;

pub async fn compute(mosquitto: &Path) -> Result<Vec<Identity>> {
    let store = MemoryStore::default();
    consume_records(&store).await?;
    Box::pin(mqtt(&store, mosquitto)).await?;
    identities(&store).await
}

/// Consumes Kafka records of every format.
pub async fn consume_records(store: &MemoryStore) -> Result<()> {
    Box::pin(built_in(store)).await?;
    #[cfg(feature = "secure")]
    Box::pin(registry(store)).await?;
    Ok(())
}

/// Returns the key and the fingerprint of each record in `store`, except for Einmal's own.
pub async fn identities(store: &MemoryStore) -> Result<Vec<Identity>> {
    let (mut identities, mut after) = (Vec::new(), None);
    loop {
        let page = store.list_records(RecordQuery { after, limit: 100, ..RecordQuery::default() }).await?;
        for (key, record) in
            page.records.iter().filter(|(key, _)| !key.scope().as_str().starts_with("einmal:"))
        {
            identities.push((
                key.scope().as_str().to_owned(),
                key.id().as_str().to_owned(),
                record.fingerprint,
            ));
        }
        after = page.next;
        if after.is_none() {
            return Ok(identities);
        }
    }
}

async fn no_op(_: Context) -> Result<(), Failure> {
    Ok(())
}

fn in_payload() -> Identify {
    Identify::new([IdSource::json_pointer("/id")])
}

fn captured(file: &str) -> Result<String> {
    Ok(std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("data").join(file))?)
}

fn message(payload: impl Into<Bytes>, headers: &[(&str, &str)]) -> Delivery {
    let headers = headers.iter().map(|&(name, value)| (name.into(), Some(value.to_owned().into())));
    Delivery::new(Position::in_log("events", 0, 7), Some(payload.into())).with_headers(headers.collect())
}

async fn consume(
    store: &MemoryStore,
    scope: &str,
    format: impl Format,
    identify: Identify,
    delivery: Delivery,
) -> Result<()> {
    let settings = Settings::new(Scope::new(scope)?).identify(identify).format(format).store_dead_letters();
    let consumer = Idempotent::new(store.clone(), no_op, settings)?;
    let _ = Box::pin(consumer.process(&delivery, &CancellationToken::new())).await;
    Ok(())
}

async fn built_in(store: &MemoryStore) -> Result<()> {
    let default = Identify::default;
    for (number, line) in captured("cloud/messages.jsonl")?.lines().enumerate() {
        let line: Value = serde_json::from_str(line)?;
        let body = line["body"].as_str().context("no body")?.chars().map(u8::try_from);
        let headers = line["headers"].as_object().context("no headers")?.iter();
        let headers =
            Vec::from_iter(headers.filter_map(|(name, value)| Some((name.as_str(), value.as_str()?))));
        let delivery = message(body.collect::<Result<Vec<_>, _>>()?, &headers);
        consume(store, &format!("CloudEvents {number}"), CloudEvents, default(), delivery).await?;
    }
    let batch = format!("[{EVENT},{}]", EVENT.replace("e-1", "e-2"));
    let batch = message(batch, &[("content-type", "application/cloudevents-batch+json")]);
    consume(store, "CloudEvents batch", CloudEvents, default(), batch).await?;

    for file in ["changes", "keyless", "outbox", "snapshots", "flattened"] {
        let lines = captured(&format!("debezium/{file}.tsv"))?;
        for (offset, line) in (0..).zip(lines.lines().filter(|line| !line.starts_with('#'))) {
            let (parts, scope) = (Vec::from_iter(line.split('\t')), format!("{file} {offset}"));
            let bytes = |text: &str| (text != "null").then(|| text.to_owned().into());
            let headers = parts[3..].iter().filter_map(|header| header.split_once('='));
            let record = Delivery::new(Position::in_log(parts[0], 0, offset), bytes(parts[2]))
                .with_key(bytes(parts[1]))
                .with_headers(headers.map(|(name, value)| (name.into(), bytes(value))).collect());
            match file {
                "flattened" => {
                    consume(store, &format!("KafkaConnect {scope}"), KafkaConnect, in_payload(), record)
                        .await?
                }
                _ => consume(store, &format!("Debezium {scope}"), Debezium, default(), record).await?,
            }
        }
    }

    consume(store, "S3Events", S3Events, default(), message(captured("cloud/s3.json")?, &[])).await?;
    consume(store, "JsonArray payload", JsonArray, in_payload(), message(ORDERS, &[])).await?;
    consume(store, "JsonArray header", JsonArray, default(), message(ORDERS, &[("message-id", "m-1")]))
        .await?;
    let nested = message(format!(r#"{{"events": {ORDERS}}}"#), &[]);
    consume(store, "JsonArray nested", JsonArray::at("/events"), in_payload(), nested).await?;
    let own = format::from_fn(|payload| Ok(Event::new(payload.clone()).with_id("own").with_type("placed")));
    consume(store, "from_fn", own, default(), message(ORDER, &[])).await
}

async fn mqtt(store: &MemoryStore, mosquitto: &Path) -> Result<()> {
    let server = Server::start(mosquitto, "log_type all")?;
    let binary = ["specversion 1.0", "id e-1", "source /shop", "type placed"]
        .map(|pair| format!("user-property {pair}"));
    let cases = [
        ("payload", in_payload(), ORDER, vec![]),
        ("per-topic", in_payload().per_topic(), ORDER, vec![]),
        ("expiring", in_payload(), ORDER, vec!["message-expiry-interval 3600".to_owned()]),
        ("array", in_payload(), ORDERS, vec![]),
        ("property", Identify::default(), ORDER, vec!["user-property message-id m-1".to_owned()]),
        ("binary", Identify::default(), ORDER, binary.to_vec()),
        (
            "structured",
            Identify::default(),
            EVENT,
            vec!["content-type application/cloudevents+json".to_owned()],
        ),
    ];
    for (topic, identify, payload, properties) in cases {
        let config = MqttConfig::builder(server.address(), topic, format!("mqtt-{topic}")).build()?;
        let builder = MqttWorker::builder(config).identify(identify);
        let (builder, events) = if payload == ORDERS { (builder.format(JsonArray), 2) } else { (builder, 1) };
        let (worker, stop) = (builder.build(store.clone(), no_op)?, CancellationToken::new());
        let options =
            properties.iter().flat_map(|words| ["-D", "publish"].into_iter().chain(words.split(' ')));
        let handled = async {
            let _stop = stop.clone().drop_guard();
            until("the worker has subscribed", async || {
                Ok(server.log().contains(&format!("SUBACK to mqtt-{topic}")))
            })
            .await?;
            server.publish(topic, [payload], &Vec::from_iter(options))?;
            until(topic, async || Ok(worker.summary().ran_ok == events)).await
        };
        tokio::try_join!(async { anyhow::Ok(worker.run(stop.clone()).await?) }, handled)?;
    }
    Ok(())
}

#[cfg(feature = "secure")]
async fn registry(store: &MemoryStore) -> Result<()> {
    use base64::prelude::{BASE64_STANDARD, Engine};
    use einmal_kafka::{SchemaRegistry, SrSettings};
    use serde_json::json;

    let mut captured: Value = serde_json::from_str(&captured("registry/records.json")?)?;
    let event =
        |name: &str| json!({"type": "record", "name": name, "fields": [{"name": "id", "type": "string"}]});
    let mut schemas = captured["schemas"].take();
    schemas["99"] = json!({"schema": json!([event("Placed"), event("Cancelled")]).to_string()});
    captured["records"]["union"] = BASE64_STANDARD.encode(b"\0\0\0\0\x63\x02\x02u").into();

    let schema = async move |axum::extract::Path(id): axum::extract::Path<String>| schemas[id].to_string();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let settings =
        SrSettings::new_builder(format!("http://{}", listener.local_addr()?)).no_proxy().build()?;
    let router = axum::Router::new().route("/schemas/ids/{id}", axum::routing::get(schema));
    tokio::spawn(async { axum::serve(listener, router).await });
    let registry = SchemaRegistry::new(settings);
    for (name, payload) in captured["records"].as_object().context("no records")? {
        let record = message(BASE64_STANDARD.decode(payload.as_str().context("no payload")?)?, &[]);
        consume(store, &format!("SchemaRegistry {name}"), registry.clone(), in_payload(), record).await?;
    }
    Ok(())
}
