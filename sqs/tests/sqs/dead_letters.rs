//! Dead letters: their queue, their form within the limits of SQS, and their redrive.

use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal::{MemoryStore, Scope};
use einmal_services::sqs::Queue;
use einmal_sqs::aws_sdk_sqs::types::MessageAttributeValue;
use einmal_sqs::{DeadLetterQueue, collector, delivery_from};
use einmal_tests::running::{Running, Runs};

use crate::gateway::{Fault, Gateway};
use crate::support::rejects_first_run;
use crate::{
    builder, config, header, new_queue, publish, set_redrive_policy, start, take_deliveries, until_empty,
};

async fn collect(queue: &Queue, store: &MemoryStore, scope: Option<&Scope>) -> u64 {
    let collector = collector(config(&queue.endpoint, queue)).await.unwrap();
    let moved = collector.collect(&Operator::new(store.clone()), scope, |error| panic!("{error}")).await;
    assert_eq!(queue.count().await, 0);
    moved.unwrap().stored
}

async fn redrive_all(store: &MemoryStore) {
    let operator = Operator::new(store.clone());
    let selection = operator.select(&Filter::default()).await.unwrap();
    operator.redrive(&selection, &RedriveOptions::default(), &Actor::new("test", "fixed")).await.unwrap();
}

#[tokio::test]
async fn dead_letter_with_ten_attributes_reaches_the_target_of_the_redrive_policy_intact() {
    let (Some(queue), Some(target)) = (new_queue(false).await, new_queue(false).await) else { return };
    set_redrive_policy(&queue, &target, 100).await;
    let number = MessageAttributeValue::builder().data_type("Number.int").string_value("7").build().unwrap();
    let names = Vec::from_iter((0..9).map(|n| format!("a{n}")).chain(["message-id".to_owned()]));
    let attributes = names.iter().map(|name| (name.clone(), number.clone())).collect();
    let request = queue.client.send_message().queue_url(&queue.url).message_body("body");
    let sent = Box::pin(request.set_message_attributes(Some(attributes)).send()).await.unwrap();
    let gateway = Gateway::start(&queue).await;
    let running = start(builder(&gateway.endpoint, &queue), rejects_first_run(&Runs::default()));
    until_empty(&queue).await;
    running.stop().await.unwrap();

    let message = target.take().await.remove(0);
    assert_eq!(
        (message.body(), message.message_attributes().unwrap()["a0"].data_type()),
        (Some("body"), "Number.int")
    );
    let delivery = delivery_from(message, &target.name);
    assert!(names.iter().all(|name| header(&delivery, name) == "7"));
    assert_eq!(
        (header(&delivery, "einmal-reason"), header(&delivery, "einmal-queue")),
        ("rejected", &*queue.name)
    );
    assert_eq!(header(&delivery, "sqs-message-id"), sent.message_id.unwrap());
}

#[tokio::test]
async fn message_stays_until_its_dead_letter_is_confirmed() {
    let (Some(queue), Some(target)) = (new_queue(true).await, new_queue(false).await) else { return };
    publish(&queue, 5..6).await;
    let gateway = Gateway::start(&queue).await;
    gateway.inject("SendMessage", Fault::Respond("{}"));
    let builder =
        builder(&gateway.endpoint, &queue).dead_letters(Some(DeadLetterQueue::Named(target.name.clone())));
    let running = start(builder, rejects_first_run(&Runs::default()));
    running.until("a second attempt", || Ok(gateway.requests("Send").len() >= 2)).await.unwrap();
    assert_eq!(queue.count().await, 1);
    gateway.clear_faults();
    until_empty(&queue).await;
    running.stop().await.unwrap();
    assert_eq!(
        take_deliveries(&target).await[0].key().unwrap(),
        "2",
        "a standard queue must retain the group"
    );
}

#[tokio::test]
async fn dead_letter_that_is_too_large_for_its_queue_goes_to_the_store() {
    let Some(queue) = new_queue(false).await else { return };
    publish(&queue, 0..1).await;
    let (gateway, store) = (Gateway::start(&queue).await, MemoryStore::default());
    gateway.inject("SendMessage", Fault::Refuse(400, "InvalidParameterValue"));
    let worker = builder(&gateway.endpoint, &queue).build(store.clone(), rejects_first_run(&Runs::default()));
    let running = Running::start(worker.unwrap());
    until_empty(&queue).await;
    running.stop().await.unwrap();
    assert_eq!(Operator::new(store).select(&Filter::default()).await.unwrap().len(), 1);
}

#[tokio::test]
async fn collected_and_stored_dead_letters_are_redriven_once() {
    let case = async |fifo, uses_queue: bool| {
        let Some(queue) = new_queue(fifo).await else { return };
        publish(&queue, 0..25).await;
        let (store, runs, builder) =
            (MemoryStore::default(), Runs::default(), builder(&queue.endpoint, &queue));
        let builder = if uses_queue { builder } else { builder.dead_letters(None).store_dead_letters() };
        let running = Running::start(builder.build(store.clone(), rejects_first_run(&runs)).unwrap());
        until_empty(&queue).await;
        assert_eq!(collect(&queue.dead_letters().await, &store, None).await, 25 * u64::from(uses_queue));
        redrive_all(&store).await;
        running.until("the redrive", || Ok(running.worker().summary().ran_ok == 25)).await.unwrap();
        running.stop().await.unwrap();
        assert_eq!((runs.ids(), runs.again()), (25, 25));
    };
    tokio::join!(Box::pin(case(false, true)), Box::pin(case(true, true)), Box::pin(case(false, false)));
}

#[tokio::test]
async fn message_that_sqs_dead_lettered_is_redriven_in_the_given_scope() {
    let Some(queue) = new_queue(false).await else { return };
    let (target, store, runs) = (queue.dead_letters().await, MemoryStore::default(), Runs::default());
    set_redrive_policy(&queue, &target, 1).await;
    publish(&queue, 0..1).await;
    while target.count().await == 0 {
        Box::pin(queue.client.receive_message().queue_url(&queue.url).visibility_timeout(0).send())
            .await
            .unwrap();
    }
    assert_eq!(collect(&target, &store, Some(&Scope::new(&queue.name).unwrap())).await, 1);
    let running =
        Running::start(builder(&queue.endpoint, &queue).build(store.clone(), runs.counter()).unwrap());
    redrive_all(&store).await;
    running.until("the redrive", || Ok(runs.count("0") == 1)).await.unwrap();
    running.stop().await.unwrap();
}

#[tokio::test]
async fn redrive_policy_that_is_added_later_replaces_a_missing_dead_letter_queue() {
    let (Some(queue), Some(target)) = (new_queue(false).await, new_queue(false).await) else { return };
    queue.dead_letters().await.delete().await;
    publish(&queue, 0..1).await;
    let gateway = Gateway::start(&queue).await;
    let running = start(builder(&gateway.endpoint, &queue), rejects_first_run(&Runs::default()));
    running.until("the first attempt", || Ok(!gateway.requests("Send").is_empty())).await.unwrap();
    set_redrive_policy(&queue, &target, 100).await;
    until_empty(&queue).await;
    running.stop().await.unwrap();
    assert_eq!(target.count().await, 1);
}
