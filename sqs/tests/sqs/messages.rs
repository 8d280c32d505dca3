//! Message IDs, and the envelopes of SNS and EventBridge.

use einmal::{Delivery, Fingerprint, FingerprintPolicy, IdSource, Identify};
use einmal_sqs::aws_sdk_sqs::types::{Message, MessageAttributeValue};
use einmal_sqs::{SqsConfig, SqsWorker, delivery_from, sqs_message_id};
use einmal_tests::running::Runs;
use serde_json::{Value, json};

use crate::support::parses_json;
use crate::{SECOND, builder, header, new_queue, publish_without_id, start, take_deliveries, until_empty};

const EVENT: &str = r#"{"version": "0", "id": "e-1", "detail-type": "Paid", "source": "shop", "account": "1",
    "time": "2026-01-01T00:00:00Z", "region": "eu-west-1", "resources": [], "detail": {"b": 1.10, "a": 2}}"#;

fn notification(id: &str, content: &str, attributes: &Value) -> String {
    let envelope = json!({
        "Type": "Notification", "MessageId": id, "TopicArn": "arn:topic", "Message": content,
        "UnsubscribeURL": "secret", "MessageAttributes": attributes,
    });
    envelope.to_string()
}

fn read(body: &str) -> Delivery {
    delivery_from(Message::builder().message_id("from-sqs").body(body).build(), "queue")
}

fn id(delivery: &Delivery) -> Option<String> {
    Identify::default().identify(delivery).ok().map(|id| id.as_str().to_owned())
}

#[test]
fn sns_notification_yields_its_content_attributes_and_id() {
    let delivery =
        read(&notification("n-1", "a \"b\"", &json!({ "raw": { "Type": "Binary", "Value": "aGk=" } })));
    assert_eq!(delivery.payload().unwrap(), "a \"b\"");
    assert_eq!(id(&delivery).unwrap(), "n-1");
    assert_eq!((header(&delivery, "raw"), header(&delivery, "sns-TopicArn")), ("hi", "arn:topic"));
    assert_eq!(delivery.header("sns-UnsubscribeURL").count(), 0);

    let cloud_event = r#"{"specversion": "1.0", "source": "s", "id": "7", "type": "t"}"#;
    assert_eq!(id(&read(&notification("n-1", cloud_event, &Value::Null))).unwrap(), "ce:1:s:7");
}

#[test]
fn eventbridge_event_yields_its_exact_detail_also_through_sns() {
    for delivery in [read(EVENT), read(&notification("n-1", EVENT, &Value::Null))] {
        assert_eq!(delivery.payload().unwrap(), r#"{"b": 1.10, "a": 2}"#);
        assert_eq!((&*id(&delivery).unwrap(), header(&delivery, "eventbridge-detail-type")), ("e-1", "Paid"));
    }
}

#[test]
fn body_that_only_resembles_an_envelope_is_unchanged_and_has_no_id() {
    let confirmation =
        notification("n", "x", &Value::Null).replace("Notification", "SubscriptionConfirmation");
    let truncated = (0..EVENT.len()).map(|len| EVENT[..len].to_owned());
    for body in
        truncated.chain([confirmation, EVENT.replace("account", "x"), notification("n", "x", &json!(1))])
    {
        assert_eq!((read(&body).payload().unwrap().as_ref(), id(&read(&body))), (body.as_bytes(), None));
    }
}

#[test]
fn malformed_or_copied_attributes_change_neither_payload_nor_id() {
    for value in ["base64", "none", r#"[["a", 1]]"#] {
        let attribute =
            MessageAttributeValue::builder().data_type("String").string_value(value).build().unwrap();
        let attributes = ["einmal-encoding", "einmal-headers", "sqs-message-id"]
            .map(|name| (name.into(), attribute.clone()));
        let message =
            Message::builder().message_id("own").body("!").set_message_attributes(Some(attributes.into()));
        let delivery = delivery_from(message.build(), "queue");
        assert_eq!(delivery.payload().unwrap(), "!");
        assert_eq!(
            (header(&delivery, "einmal-headers"), header(&delivery, "sqs-message-id")),
            (value, "own")
        );
    }
}

#[tokio::test]
async fn message_that_is_published_to_sns_twice_is_a_duplicate() {
    let Some(queue) = new_queue(false).await else { return };
    let attributes = json!({ "message-id": { "Type": "String", "Value": "order-1" } });
    publish_without_id(
        &queue,
        &[&notification("n-1", "{}", &attributes), &notification("n-2", "{}", &attributes)],
    )
    .await;
    let runs = Runs::default();
    let running = start(builder(&queue.endpoint, &queue), parses_json(&runs));
    until_empty(&queue).await;
    assert_eq!(running.stop().await.unwrap().duplicate, 1);
    assert_eq!(runs.once().unwrap(), ["order-1"]);
}

#[tokio::test]
async fn envelope_stays_intact_in_a_dead_letter_if_unwrapping_is_off() {
    let Some(queue) = new_queue(false).await else { return };
    publish_without_id(&queue, &[EVENT]).await;
    let config =
        SqsConfig::builder(queue.client.clone(), &queue.url).wait_time(SECOND).unwrap_envelopes(false);
    let running = start(SqsWorker::builder(config.build().unwrap()), Runs::default().counter());
    until_empty(&queue).await;
    running.stop().await.unwrap();
    let dead_letter = take_deliveries(&queue.dead_letters().await).await.remove(0);
    assert_eq!(dead_letter.payload().unwrap(), EVENT);
    assert_eq!(header(&dead_letter, "einmal-reason"), "bad_id");
}

#[tokio::test]
async fn message_id_of_sqs_is_used_on_request() {
    let Some(queue) = new_queue(false).await else { return };
    publish_without_id(&queue, &["same", "same"]).await;
    let builder = builder(&queue.endpoint, &queue).identify(Identify::new([sqs_message_id()]));
    let running = start(builder, Runs::default().counter());
    until_empty(&queue).await;
    assert_eq!(running.stop().await.unwrap().ran_ok, 2);
}

#[test]
fn event_type_is_part_of_the_fingerprint_and_other_metadata_is_not() {
    let sns = |id, name: &str, value| {
        notification(id, "{}", &json!({ name: { "Type": "String", "Value": value } }))
    };
    for policy in [FingerprintPolicy::Message, FingerprintPolicy::CanonicalJson { leave_out: Vec::new() }] {
        let fingerprint = |body: &str| policy.of(&read(body)).unwrap();
        let conflict = |one: &str, other: &str| fingerprint(one).conflicts_with(&fingerprint(other));
        assert!(conflict(EVENT, &EVENT.replace("Paid", "Cancelled")));
        assert!(conflict(EVENT, &EVENT.replace("shop", "warehouse")));
        let replay = EVENT.replace("e-1", "e-2").replace("2026", "2027").replace("eu-west", "us-east");
        let forwarded =
            notification("n", &replay, &json!({ "type": { "Type": "String", "Value": "event" } }));
        assert!(!conflict(EVENT, &replay) && !conflict(EVENT, &forwarded));
        for name in
            ["type", "eventType", "event_type", "Message-Type", "X-Event-Type", "x_event_name", "MsgType"]
        {
            assert!(conflict(&sns("1", name, "Paid"), &sns("2", name, "Cancelled")), "{name}");
            assert!(!conflict(&sns("1", name, "Paid"), &sns("2", name, "Paid")), "{name}");
        }
        assert!(!conflict(&sns("1", "traceparent", "a"), &sns("2", "traceparent", "b")));
    }
}

#[test]
fn fingerprint_without_a_type_is_still_compared_by_its_payload() {
    let typed = FingerprintPolicy::Message.of(&read(EVENT)).unwrap();
    for (payload, is_conflict) in [(&**read(EVENT).payload().unwrap(), false), (b"{}".as_slice(), true)] {
        let earlier = Fingerprint::raw(Some(payload));
        assert_eq!([typed.conflicts_with(&earlier), earlier.conflicts_with(&typed)], [is_conflict; 2]);
    }
}

#[tokio::test]
async fn id_in_the_payload_conflicts_across_sns_topics_and_subjects_but_not_regions() {
    let Some(queue) = new_queue(true).await else { return };
    let first = notification("n", r#"{"id":"42"}"#, &Value::Null);
    let (region, topic) = (first.replace("arn:", "arn:other:"), first.replace(":topic", ":cancelled"));
    publish_without_id(&queue, &[&first, &region, &topic, &first.replace("UnsubscribeURL", "Subject")]).await;
    let builder = builder(&queue.endpoint, &queue).identify(Identify::new([IdSource::json_pointer("/id")]));
    let running = start(builder, Runs::default().counter());
    until_empty(&queue).await;
    let summary = running.stop().await.unwrap();
    assert_eq!((summary.ran_ok, summary.duplicate, summary.conflict), (1, 1, 2));
}
