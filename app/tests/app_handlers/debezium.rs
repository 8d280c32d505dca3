//! The formats `Debezium` and `KafkaConnect`, on the records in `tests/data/debezium`.

use einmal::format::{Debezium, Decoded, Format, KafkaConnect, Undecoded};
use einmal::{Delivery, IdSource, Identify, Position, Settings};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Json, Message, Sender, handler};
use serde::Deserialize;
use serde_json::{Value, json};

fn captured(name: &str) -> String {
    std::fs::read_to_string(format!("{}/../tests/data/debezium/{name}.tsv", env!("CARGO_MANIFEST_DIR")))
        .unwrap()
}

fn records(text: &str) -> Vec<Delivery> {
    let bytes = |text: &str| (text != "null").then(|| text.to_owned().into());
    let record = |(offset, line): (i64, &str)| {
        let parts: Vec<_> = line.split('\t').collect();
        let headers = parts[3..].iter().map(|header| header.split_once('=').unwrap());
        Delivery::new(Position::in_log(parts[0], 0, offset), bytes(parts[2]))
            .with_key(bytes(parts[1]))
            .with_headers(headers.map(|(name, value)| (name.into(), bytes(value))).collect())
    };
    (0..).zip(text.lines().filter(|line| !line.starts_with('#'))).map(record).collect()
}

/// Returns what the handler got. No record may fail, and none may run when the broker delivers it again.
async fn handled(records: &[Delivery], settings: fn(Settings) -> Settings) -> Vec<Value> {
    async fn forward(Json(data): Json<Value>, out: Sender) -> anyhow::Result<()> {
        out.send(Message::to("out").json(&data)?)?;
        Ok(())
    }
    let test = Harness::new(handler(forward)).destination("out").settings(settings);
    for record in records {
        test.process(record).await;
        let again = test.process(record).await;
        assert!(test.dead_letters().is_empty(), "{record:?}: {:?}", test.dead_letters());
        assert!(matches!(again, Outcome::Duplicate | Outcome::Skipped), "{record:?}: {again:?}");
    }
    test.sent("out").await
}

async fn operations(records: &[Delivery]) -> String {
    let changes = handled(records, |settings| settings.format(Debezium)).await;
    changes.iter().map(|change| change["op"].as_str().unwrap()).collect()
}

async fn decode(format: &dyn Format, record: &Delivery) -> Result<einmal::format::Event, String> {
    match format.decode(record).await {
        Ok(Decoded::One(event)) => Ok(event),
        Err(Undecoded::Unreadable(reason)) => Err(reason),
        other => Err(format!("{other:?}")),
    }
}

async fn connect(value: &Value) -> Result<Option<Value>, String> {
    let record = Delivery::new(Position::in_queue("rows"), Some(value.to_string().into()));
    Ok(decode(&KafkaConnect, &record).await?.data().map(|data| serde_json::from_slice(data).unwrap()))
}

fn decimal(scale: i32) -> Value {
    json!({"type": "bytes", "name": "org.apache.kafka.connect.data.Decimal", "parameters": {"scale": scale.to_string()}})
}

#[tokio::test]
async fn twelve_changes_run_once_although_a_killed_connector_resends() {
    #[derive(Deserialize)]
    struct Change {
        op: char,
        before: Option<Order>,
        after: Option<Order>,
    }
    #[derive(Deserialize)]
    struct Order {
        id: u32,
        total: Option<f64>,
    }
    async fn apply(Json(change): Json<Change>, out: Sender) -> anyhow::Result<()> {
        let Order { id, total } = change.after.or(change.before).unwrap();
        out.send(Message::to("out").json(&format!("{}{id}={}", change.op, total.unwrap_or_default()))?)?;
        Ok(())
    }
    let test = Harness::new(handler(apply)).destination("out").settings(|settings| settings.format(Debezium));
    let mut outcomes = Vec::new();
    for record in records(&captured("changes")) {
        outcomes.push(test.process(&record).await);
    }
    let count = |outcome| outcomes.iter().filter(|other| **other == outcome).count();
    assert!(test.dead_letters().is_empty(), "{:?}", test.dead_letters());
    assert_eq!([Outcome::Handled, Outcome::Duplicate, Outcome::Skipped].map(count), [12, 9, 4]);
    assert_eq!(
        test.sent::<String>("out").await.join(" "),
        "r1=19.99 r2=2 r3=3 c4=4 c5=5 c6=6 u1=-0.05 u1=19.99 u1=-0.05 d2=0 c7=2 d3=0"
    );
}

#[tokio::test]
async fn ids_stay_the_same_in_every_release() {
    for (file, index, id) in [
        ("changes", 3, "debezium:public.orders:39676992:c:4e2208aa9a6f94a8ad329c0811ecc093"),
        ("changes", 6, "debezium:public.orders:39677344:u:ca1179dc0077884a003b5453d67bd1de"),
        ("transactions", 4, "debezium:public.visits:30707120:c:207de7ef87b06a7eef191876a2952bfa"),
        ("keyless", 2, "debezium:public.visits:57371416:c:057e912152d4cbb684df478645a887a2"),
        ("snapshots", 4, "debezium:public.orders:snapshot-1798574395667:r:063818a624f4ebd2621fc41367b57222"),
    ] {
        assert_eq!(decode(&Debezium, &records(&captured(file))[index]).await.unwrap().id(), Some(id));
    }
}

#[tokio::test]
async fn resend_without_schemas_is_a_duplicate() {
    let bare = |json: &[u8]| serde_json::from_slice::<Value>(json).unwrap()["payload"].to_string().into();
    let mut all = records(&captured("changes"));
    for record in &mut all[14..] {
        *record = Delivery::new(record.position().clone(), record.payload().map(|json| bare(json)))
            .with_key(record.key().map(|json| bare(json)));
    }
    assert_eq!(operations(&all).await, "rrrcccuuudcd");
}

#[tokio::test]
async fn rows_that_share_a_key_and_an_lsn_all_run() {
    let rekeyed = |record: Delivery| record.with_key(Some(r#"{"tenant":1}"#.into()));
    let all: Vec<_> = records(&captured("changes")).into_iter().map(rekeyed).collect();
    assert_eq!(operations(&all).await, "rrrcccuuudcd");
}

#[tokio::test]
async fn equal_rows_without_a_key_run_once_with_transaction_metadata() {
    assert_eq!(operations(&records(&captured("transactions"))).await, "rrcccccuuddttmm");
}

#[tokio::test]
async fn inserts_without_a_key_or_transaction_metadata_are_repeated_and_not_lost() {
    let in_log = records(&captured("keyless"));
    let queued = |record: &Delivery| {
        Delivery::new(Position::in_queue("changes"), record.payload().cloned()).with_key(Some("group".into()))
    };
    let in_queue: Vec<_> = in_log.iter().map(queued).collect();
    for all in [in_log, in_queue] {
        assert_eq!(operations(&all).await, "rrcccccuuddttmmccccc");
    }
}

#[tokio::test]
async fn renumbered_transaction_loses_no_row_and_repeats_none_that_has_a_key() {
    let all = records(&captured("resumed"));
    assert_eq!(operations(&all).await, "rrcccccuuddttmmccc");
    let is_row_d = |record: &Delivery| {
        record.payload().is_some_and(|json| String::from_utf8_lossy(json).contains(r#"{"page":"d"}"#))
    };
    let keyed: Vec<_> = all.into_iter().filter(is_row_d).map(|row| row.with_key(Some("d".into()))).collect();
    assert_eq!((keyed.len(), operations(&keyed).await.as_str()), (2, "c"));
}

#[tokio::test]
async fn each_initial_or_incremental_snapshot_runs() {
    assert_eq!(operations(&records(&captured("snapshots"))).await, "rr".repeat(4));
}

#[tokio::test]
async fn outbox_row_runs_once_with_every_converter_setting() {
    let mut all = records(&captured("outbox"));
    for _ in 0..3 {
        let events = handled(&all, |settings| settings.format(Debezium)).await;
        assert_eq!(events, vec![json!({"id": 1, "total": 19.99}); 2]);
        all.rotate_left(2);
    }
    let tombstone = Delivery::new(all[0].position().clone(), None).with_headers(all[0].headers().to_vec());
    assert_eq!(decode(&Debezium, &tombstone).await.unwrap().data(), None);
}

#[tokio::test]
async fn other_connectors_and_flattened_rows_are_refused() {
    for (text, cause) in [
        (captured("changes").replace("postgresql", "mysql"), "connector `mysql`"),
        (captured("flattened"), "ExtractNewRecordState"),
    ] {
        let reason = decode(&Debezium, &records(&text)[0]).await.unwrap_err();
        assert!(reason.contains(cause) && reason.contains(".format(KafkaConnect)"), "{reason}");
    }
}

#[tokio::test]
async fn connect_payload_arrives_with_exact_decimals() {
    let all = records(&captured("flattened"));
    let rows = handled(&all, |settings| {
        settings.format(KafkaConnect).identify(Identify::new([IdSource::json_pointer("/id")]))
    });
    let expected = json!({
        "id": 1, "total": "19.99", "wide": "-1234567890123456789012345678901234567890123456.7891", "free": "0.001",
        "list": ["0.0", "-12.8", "-25.6"], "missing": null, "data": "B88=",
    });
    assert_eq!(rows.await, [expected]);
}

#[tokio::test]
async fn connect_unwraps_only_its_own_envelope() {
    for bare in [
        json!({"payload": 1}),
        json!({"schema": "v1", "payload": 1}),
        json!({"schema": null, "payload": 1, "id": 2}),
        json!([null, 1]),
    ] {
        assert_eq!(connect(&bare).await, Ok(Some(bare.clone())));
    }
    let map = |keys| json!({"type": "map", "keys": {"type": keys}, "values": decimal(2)});
    for (schema, payload, expected) in [
        (Value::Null, json!(1), Some(json!(1))),
        (Value::Null, Value::Null, None),
        (decimal(2), json!(19.99), Some(json!("19.99"))),
        (decimal(0), json!("AA=="), Some(json!("0"))),
        (decimal(-2), json!("/w=="), Some(json!("-100"))),
        (map("string"), json!({"a\"": "B88="}), Some(json!({"a\"": "19.99"}))),
        (map("int32"), json!([[1, "B88="]]), Some(json!([[1, "19.99"]]))),
    ] {
        assert_eq!(connect(&json!({"schema": schema, "payload": payload})).await, Ok(expected));
    }
}

#[tokio::test]
async fn broken_or_huge_decimals_are_refused() {
    for (schema, payload, cause) in [
        (decimal(2), json!("19.99"), "does not match"),
        (decimal(i32::MAX), json!("AQ=="), "does not match"),
        (decimal(2), json!("AQEB".repeat(400)), "1024 bytes"),
        (json!({"type": "array", "items": decimal(30_000)}), json!(vec!["AQ=="; 1000]), "16 MiB"),
    ] {
        let reason = connect(&json!({"schema": schema, "payload": payload})).await.unwrap_err();
        assert!(reason.contains(cause), "{reason}");
    }
}
