//! Messages without an ID of their own: S3 notifications, and FIFO messages with only a deduplication ID.

use einmal::Identify;
use einmal::format::S3Events;
use einmal_sqs::aws_sdk_sqs::types::{Message, MessageSystemAttributeName as System};
use einmal_sqs::{delivery_from, sqs_deduplication_id};
use einmal_tests::running::Runs;
use serde_json::{Value, json};

use crate::{builder, new_queue, publish_without_id, start, take_deliveries, until_empty};

const S3: &str = include_str!("../../../tests/data/cloud/s3.json");

#[tokio::test]
async fn s3_event_runs_once_whether_it_arrives_alone_with_others_or_through_sns() {
    let Some(queue) = new_queue(false).await else { return };
    let record = |key| serde_json::from_str::<Value>(&S3.replace("may", key)).unwrap()["Records"][0].take();
    let two = json!({ "Records": [record("june"), record("may")] }).to_string();
    let sns = json!({ "Type": "Notification", "MessageId": "n", "TopicArn": "arn:t", "Message": S3 });
    publish_without_id(&queue, &[r#"{"Event":"s3:TestEvent"}"#, S3, &two, &sns.to_string()]).await;
    let running = start(builder(&queue.endpoint, &queue).format(S3Events), Runs::default().counter());
    until_empty(&queue).await;
    let summary = running.stop().await.unwrap();
    assert_eq!((summary.ran_ok, summary.duplicate), (2, 2), "{summary:?}");
    assert_eq!(queue.dead_letters().await.count().await, 0);
}

#[tokio::test]
async fn deduplication_id_is_suggested_and_used_on_request() {
    let Some(queue) = new_queue(true).await else { return };
    let (identify, runs) = (Identify::new([sqs_deduplication_id()]), Runs::default());
    for (id, identify) in [("first", Identify::default()), ("second", identify.clone())] {
        let request = queue.client.send_message().queue_url(&queue.url).message_body("{}");
        Box::pin(request.message_group_id("g").message_deduplication_id(id).send()).await.unwrap();
        let running = start(builder(&queue.endpoint, &queue).identify(identify), runs.counter());
        until_empty(&queue).await;
        running.stop().await.unwrap();
    }
    assert_eq!(runs.once().unwrap(), ["sqs:1:g:second"]);
    let dead_letter = take_deliveries(&queue.dead_letters().await).await.remove(0);
    let headers = format!("{:?}", dead_letter.headers());
    assert!(headers.contains("id_from_deduplication_id()"), "{headers}");
    assert_eq!(identify.identify(&dead_letter).unwrap().as_str(), "sqs:1:g:first");
}

#[test]
fn deduplication_ids_of_different_groups_differ_at_any_length() {
    let id = |group: &str, id: &str| {
        let message = Message::builder().attributes(System::MessageGroupId, group);
        let message = message.attributes(System::MessageDeduplicationId, id).build();
        Identify::new([sqs_deduplication_id()]).identify(&delivery_from(message, "q.fifo")).unwrap()
    };
    let (a, b) = ("a".repeat(128), "b".repeat(128));
    assert_ne!(id("a:b", "c"), id("a", "b:c"));
    assert_ne!(id(&a, &a), id(&b, &a));
    assert_ne!(id(&a, &a), id(&a, &b));
}
