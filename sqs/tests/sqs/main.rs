//! Tests of the SQS adapter on ElasticMQ. None of them contacts AWS.

#![allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, reason = "helpers of tests")]

mod checks;
mod conformance;
mod dead_letters;
mod environment;
mod faults;
mod formats;
mod gateway;
mod messages;
mod relay;
mod restarts;
mod setups;
mod visibility;

use std::time::Duration;

use einmal::{Delivery, Handler, MemoryStore};
use einmal_services::sqs::{Queue, client};
use einmal_services::wait::until_async;
use einmal_sqs::{SqsConfig, SqsWorker, SqsWorkerBuilder};
use einmal_tests::broker_support as support;
use einmal_tests::running::{Running, WAIT_TIMEOUT};

const SECOND: Duration = Duration::from_secs(1);

/// Creates a queue that is named after the current test.
async fn new_queue(fifo: bool) -> Option<Queue> {
    Queue::for_test(std::thread::current().name().unwrap(), fifo).await
}

fn config(endpoint: &str, queue: &Queue) -> SqsConfig {
    SqsConfig::builder(client(endpoint), &queue.name).wait_time(SECOND).build().unwrap()
}

fn builder(endpoint: &str, queue: &Queue) -> SqsWorkerBuilder {
    SqsWorker::builder(config(endpoint, queue))
}

fn start(builder: SqsWorkerBuilder, handler: impl Handler) -> Running<SqsWorker> {
    Running::start(builder.build(MemoryStore::default(), handler).unwrap())
}

/// Publishes one message for each number, which is its ID and body, in three groups.
async fn publish(queue: &Queue, numbers: std::ops::Range<usize>) {
    queue.publish(numbers.map(|n| (n.to_string(), (n % 3).to_string(), n.to_string()))).await;
}

async fn publish_without_id(queue: &Queue, bodies: &[&str]) {
    queue.publish(bodies.iter().map(|body| (String::new(), "group".to_owned(), (*body).to_owned()))).await;
}

async fn until_empty(queue: &Queue) {
    until_async("the queue to be empty", WAIT_TIMEOUT, async || queue.count().await == 0).await;
}

async fn set_redrive_policy(queue: &Queue, target: &Queue, max_receives: u32) {
    let arn = format!("arn:aws:sqs:elasticmq:000000000000:{}", target.name);
    let policy = serde_json::json!({ "deadLetterTargetArn": arn, "maxReceiveCount": max_receives });
    queue.set("RedrivePolicy", &policy.to_string()).await;
}

async fn take_deliveries(queue: &Queue) -> Vec<Delivery> {
    queue.take().await.into_iter().map(|message| einmal_sqs::delivery_from(message, &queue.name)).collect()
}

fn header<'a>(delivery: &'a Delivery, name: &'a str) -> &'a str {
    str::from_utf8(delivery.header(name).next().unwrap_or_else(|| panic!("no {name}")).unwrap()).unwrap()
}
