//! What an adapter owes a message after a retry: its reply, or its unchanged dead letter.

use std::time::Duration;

use einmal::{Context, Failure, Reply};
use einmal_amqp::Queues;
use einmal_app::{DurableRetries, Plain, RabbitMq, Service, Sqs, store};
use einmal_services::sqs;
use einmal_sqs::aws_sdk_sqs::types::MessageAttributeValue;
use einmal_tests::amqp::{Queue, properties};

use super::until_count;
use crate::common::Running;

#[tokio::test]
async fn request_gets_its_reply_after_a_retry() {
    let Some(queue) = Queue::for_test("requests", Queues::classic()).await.unwrap() else { return };
    let (folder, replies) = (tempfile::tempdir().unwrap(), queue.dead_letters());
    queue.send(b"?".to_vec(), properties("1").with_reply_to(replies.as_str().into())).await.unwrap();
    let consumer = RabbitMq::new(&queue.address)
        .queue(&queue.name)
        .configure_client(|config| config.replies(true))
        .durable_retries(DurableRetries::default());
    let flaky = async |context: Context| match context.attempt() {
        1 => Err(Failure::retry("not yet")),
        _ => Ok(Reply::bytes("!")),
    };
    let running =
        Running::start(Service::builder(store::sled(&folder).await.unwrap()).consume(consumer, Plain(flaky)));
    queue.until_count(&replies, 1).await.unwrap();
    running.stop().await.unwrap();
    assert_eq!(queue.take(&replies).await.unwrap()[0].data, b"!");
}

#[tokio::test]
async fn dead_letter_of_a_stored_message_retains_its_sqs_data_types() {
    let Some(queue) = sqs::Queue::for_test("types", false).await else { return };
    let (folder, target) = (tempfile::tempdir().unwrap(), queue.dead_letters().await);
    let number = MessageAttributeValue::builder().data_type("Number.int").string_value("7").build().unwrap();
    let request = queue.client.send_message().queue_url(&queue.url).message_body("body");
    Box::pin(request.message_attributes("message-id", number).send()).await.unwrap();
    let consumer = Sqs::new(queue.client.clone())
        .queue(&queue.name)
        .dead_letter_queue(&target.name)
        .configure_client(|config| config.wait_time(Duration::from_secs(1)));
    let fails = async |context: Context| {
        Err::<(), _>(if context.attempt() == 1 {
            Failure::retry("not yet")
        } else {
            Failure::reject("never")
        })
    };
    let running =
        Running::start(Service::builder(store::sled(&folder).await.unwrap()).consume(consumer, Plain(fails)));
    until_count("dead letters", 1, async || target.count().await).await;
    running.stop().await.unwrap();
    assert_eq!(target.take().await[0].message_attributes().unwrap()["message-id"].data_type(), "Number.int");
}
