//! Checks that a consumer reports a health issue when its queue has messages but it receives none.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use einmal::MemoryStore;
use einmal_amqp::{AmqpConfig, AmqpWorker, Queues};
use einmal_services::proxy::{Action, Direction, Hook, Proxy};
use einmal_services::{Service, Url};
use einmal_tests::amqp::Queue;
use einmal_tests::running::{Running, Runs};
use futures_util::StreamExt;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicQosOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Connection, ConnectionProperties};

use crate::existing_queues::existing_queue;
use crate::imitations::frame_len;

/// The class and method IDs at the start of a method frame's payload.
const QUEUE_DECLARE_OK: [u8; 4] = [0, 50, 0, 11];

/// Counts the responses to declarations, with which a worker polls its queue.
struct Polls {
    queue: String,
    count: Arc<AtomicUsize>,
}

impl Hook for Polls {
    fn frame_len(&self, _: Direction, buffer: &[u8]) -> Option<usize> {
        frame_len(buffer)
    }

    async fn on_frame(&self, _: Direction, frame: &mut Vec<u8>) -> Action {
        if frame[0] == 1
            && frame[7..11] == QUEUE_DECLARE_OK
            && frame[12..12 + usize::from(frame[11])] == *self.queue.as_bytes()
        {
            self.count.fetch_add(1, Ordering::SeqCst);
        }
        Action::Forward
    }
}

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_on_a_quorum_queue_is_degraded_only_when_the_backlog_stops_falling() {
    let kind = Queues::quorum().single_active_consumer();
    let Some(queue) = Queue::for_test("quorum_standby", kind.clone()).await.unwrap() else { return };
    queue.channel().basic_qos(1, BasicQosOptions::default()).await.unwrap();
    let name = queue.name.as_str().into();
    let options = BasicConsumeOptions::default();
    let mut active =
        queue.channel().basic_consume(name, "".into(), options, FieldTable::default()).await.unwrap();
    queue.publish(0..20).await.unwrap();

    let polls = Arc::<AtomicUsize>::default();
    let name = queue.name.clone();
    let count = Arc::clone(&polls);
    let hook = move |_| Polls { queue: name.clone(), count: Arc::clone(&count) };
    let url = Url::parse(&queue.address).unwrap();
    let proxy =
        Proxy::start_with_hook(format!("{}:{}", url.host, url.port.unwrap_or(5672)), hook).await.unwrap();
    let address = Service::RabbitMq.address_at("127.0.0.1", proxy.address().port());
    // With this timeout, starvation is reported after 12 seconds, which is at the fourth poll.
    let config =
        AmqpConfig::builder(address, &queue.name).declare(kind).connect_timeout(Duration::from_secs(3));
    let worker = queue.worker(config).unwrap().build(MemoryStore::default(), Runs::default().counter());
    let running = Running::start(worker.unwrap());
    running.until("the subscription", || Ok(running.worker().health().read().ready)).await.unwrap();

    for _ in 0..5 {
        let before = polls.load(Ordering::SeqCst);
        active.next().await.unwrap().unwrap().ack(BasicAckOptions::default()).await.unwrap();
        running.until("a poll", || Ok(polls.load(Ordering::SeqCst) > before)).await.unwrap();
        let reasons = running.worker().health().read().reasons.concat();
        assert!(!reasons.contains("has received none"), "{reasons}");
    }
    assert!(queue.consumers().await.unwrap() <= 1, "a quorum queue does not count its standbys");
    let reason = running.until_degraded_by("has received none").await.unwrap();
    assert!(reason.contains("single active consumer") && reason.contains("has a leader"), "{reason}");
    running.stop().await.unwrap();
    queue.delete().await.unwrap();
}
