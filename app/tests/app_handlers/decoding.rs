//! What extractors and routers see with a format, and what their errors say without one.

use einmal_app::format::{self, CloudEvents, Event, JsonArray};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{
    Bytes, Consumer, Context, Delivery, IdSource, Identify, Jobs, Json, MemoryStore, Message, Position,
    Router, Sender, Unknown, handler,
};
use serde::Deserialize;

use crate::common::{dead_letter, delivery};
use crate::extractors::rejection;

#[derive(Deserialize)]
struct Payment {
    cents: u8,
}

/// Decodes `TYPE JSON`.
fn typed_line() -> impl format::Format {
    format::from_fn(|payload| {
        let (name, json) = std::str::from_utf8(payload)?.split_once(' ').ok_or("it has no type")?;
        Ok(Event::new(json.to_owned()).with_type(name))
    })
}

#[tokio::test]
async fn extractors_read_the_consumers_format_and_dead_letters_keep_the_original() {
    async fn report(
        Json(payment): Json<Payment>,
        data: Bytes,
        context: Context,
        out: Sender,
    ) -> anyhow::Result<()> {
        out.send(Message::to("out").json(&(payment.cents, data.len(), context.payload().len()))?)?;
        Ok(())
    }
    let jobs = Jobs::builder(MemoryStore::default(), "payments").build().unwrap();
    let consumer = Consumer::jobs(&jobs).format(typed_line());
    let test = Harness::new(handler(report)).consumer(consumer).destination("out");
    assert_eq!(test.process(&delivery("a", r#"paid {"cents":7}"#, &[])).await, Outcome::Handled);
    assert_eq!(test.sent::<[usize; 3]>("out").await, [[7, 11, 16]]);

    assert_eq!(test.process(&delivery("b", "paid [{}]", &[])).await, Outcome::DeadLettered);
    assert!(!dead_letter(&test).0.contains(".format("), "{:?}", dead_letter(&test));
    assert_eq!(test.dead_letters()[0].delivery.payload().unwrap(), "paid [{}]");
}

async fn is_routed(router: Router, format: impl format::Format, message: Delivery) -> bool {
    let router = router.route("paid", handler(|| async {})).unknown(Unknown::DeadLetter);
    Harness::new(router).settings(|settings| settings.format(format)).process(&message).await
        == Outcome::Handled
}

#[tokio::test]
async fn routers_read_the_decoded_event() {
    let plain = |payload| delivery("a", payload, &[]);
    assert!(is_routed(Router::by_event_type(), typed_line(), plain("paid {}")).await);
    assert!(!is_routed(Router::by_event_type(), typed_line(), plain("other {}")).await);
    assert!(is_routed(Router::by_json_field("kind"), typed_line(), plain(r#"other {"kind":"paid"}"#)).await);
    assert!(is_routed(Router::by_json_field("kind"), JsonArray, plain(r#"[{"kind":"paid"}]"#)).await);

    let event = r#"{"specversion":"1.0","id":"1","source":"s","type":"paid","data":{"type":"other"}}"#;
    let structured = delivery("a", event, &[("content-type", "application/cloudevents+json")]);
    assert!(is_routed(Router::by_cloud_event_type(), CloudEvents, structured).await);
    // The data of a binary event can be in a format that has types of its own, such as Avro.
    let binary = delivery("a", "other {}", &[("ce_id", "1"), ("ce_source", "s"), ("ce_type", "paid")]);
    assert!(is_routed(Router::by_cloud_event_type(), typed_line(), binary).await);
}

#[tokio::test]
async fn id_extractor_and_router_errors_name_the_format_to_add() {
    for (payload, line) in [
        (r#"{"specversion":"1.0","id":"1","source":"s","data":{}}"#, Some("CloudEvents")),
        (r#"[{"specversion":"1.0"}]"#, Some("CloudEvents")),
        ("\0\0\0\0\x07\x02a", Some("registry")),
        (r#"{"op":"c","source":{"connector":"postgresql"}}"#, Some("Debezium")),
        (r#"{"schema":{},"payload":{"op":"c","source":{"connector":"postgresql"}}}"#, Some("Debezium")),
        (r#"{"schema":null,"payload":{"cents":1}}"#, Some("KafkaConnect")),
        (r#"{"Records":[{"s3":{}}]}"#, Some("S3Events")),
        ("\u{feff} [ {\"id\":\"a\"},{\"id\":\"b\"}]", Some("JsonArray")),
        ("H4sIAAAA", Some("format::from_fn(decode")),
        (r#"{"op":"add","source":"shop","payload":{},"Records":[{}]}"#, None),
    ] {
        let router = Router::by_json_field("kind").missing_type(Unknown::DeadLetter).unknown(Unknown::Skip);
        let identify = Identify::new([IdSource::header("message-id"), IdSource::json_pointer("/number")]);
        let test = Harness::new(router).settings(|settings| settings.identify(identify));
        let mut errors = vec![rejection::<Payment>(payload).await];
        for message in
            [delivery("a", payload, &[]), Delivery::new(Position::in_queue("orders"), Some(payload.into()))]
        {
            assert_eq!(test.process(&message).await, Outcome::DeadLettered, "{payload}");
            errors.push(dead_letter(&test).0);
        }
        for error in errors {
            let named: Vec<_> =
                error.split(".format(").skip(1).filter_map(|rest| rest.split(')').next()).collect();
            assert_eq!(named, line.as_slice(), "{payload}: {error}");
        }
    }
}

#[tokio::test]
#[allow(dead_code, reason = "the types are only deserialized")]
async fn type_error_names_both_types_but_no_value() {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    enum Field {
        Byte(u8),
        Text(String),
        Pair(u8, u8),
        Empty {},
        Wrapped(#[serde(deserialize_with = "appending_the_value")] u8),
    }
    fn appending_the_value<'de, D: serde::Deserializer<'de>>(input: D) -> Result<u8, D::Error> {
        let value = serde_json::Value::deserialize(input)?;
        u8::deserialize(&value).map_err(|error| serde::de::Error::custom(format!("{error}: {value}")))
    }
    for (payload, expected) in [
        (r#"{"Byte":"4711, expected 4711"}"#, "expected u8, but found a string, at"),
        (r#"{"Byte":4711}"#, "expected u8, but found an integer that is out of range"),
        (r#"{"Byte":4711.5}"#, "expected u8, but found a floating-point number"),
        (r#"{"Byte":null}"#, "expected u8, but found null"),
        (r#"{"Text":4711}"#, "expected a string, but found an integer"),
        (r#"{"Text":[4711]}"#, "expected a string, but found an array"),
        (r#"{"Text":{}}"#, "expected a string, but found an object"),
        (r#"{"Pair":[1]}"#, "with 2 elements, but found another length"),
        (r#"{"4711":1}"#, "`Wrapped`, but found an unknown variant"),
        (r#"{"Empty":{", expected 4711":1}}"#, "found an unknown field"),
        (r#"{"Wrapped":"4711"}"#, "expected u8, but found a string"),
    ] {
        let reason = rejection::<Field>(payload).await;
        assert!(reason.contains(expected) && !reason.contains("4711"), "{payload}: {reason}");
    }
}
