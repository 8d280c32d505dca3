//! Checks that a consumer reports a health issue when its queue has messages but it receives none.

use std::time::Duration;

use einmal::MemoryStore;
use einmal_amqp::{AmqpConfig, AmqpWorker};
use einmal_tests::running::{Running, Runs};
use lapin::options::{BasicConsumeOptions, BasicQosOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Connection, ConnectionProperties};

use crate::existing_queues::existing_queue;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_behind_a_stuck_active_consumer_is_degraded_until_it_receives_messages() {
    let test = "consumer_behind_a_stuck_active_consumer_is_degraded_until_it_receives_messages";
    let Some(queue) = existing_queue(test, &[("x-single-active-consumer", AMQPValue::Boolean(true))]).await
    else {
        return;
    };
    let stuck = Connection::connect(&queue.address, ConnectionProperties::default()).await.unwrap();
    let channel = stuck.create_channel().await.unwrap();
    channel.basic_qos(1, BasicQosOptions::default()).await.unwrap();
    let (name, options) = (queue.name.as_str().into(), BasicConsumeOptions::default());
    let _active = channel.basic_consume(name, "".into(), options, FieldTable::default()).await.unwrap();
    queue.publish(0..5).await.unwrap();

    let config = AmqpConfig::builder(&queue.address, &queue.name).connect_timeout(Duration::from_secs(3));
    let worker = AmqpWorker::builder(config.build().unwrap());
    let running = Running::start(worker.build(MemoryStore::default(), Runs::default().counter()).unwrap());
    let reason = running.until_degraded_by("has received none").await.unwrap();
    assert!(reason.contains("4 messages") && reason.contains("single active consumer"), "{reason}");
    stuck.close(200, "done".into()).await.unwrap();
    running.until_processed(5).await.unwrap();
    running.until_no_issue().await.unwrap();
    running.stop().await.unwrap();
    queue.delete().await.unwrap();
}
