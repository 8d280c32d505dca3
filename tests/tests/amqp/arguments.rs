//! Checks that the worker adapts to the arguments of queues that others declared, also when these queues are
//! replaced.

use std::sync::Arc;
use std::time::Duration;

use einmal::MemoryStore;
use einmal::worker::Lanes;
use einmal_amqp::{AmqpConfig, Queues};
use einmal_testkit::FaultyStore;
use einmal_tests::amqp::{Queue, declare};
use lapin::types::{AMQPValue, FieldTable};

use crate::delivery_limits::{Gate, cut, send};
use crate::existing_queues::{existing_queue, proxy_to, text};

async fn replace(queue: &Queue, arguments: &[(&str, AMQPValue)]) {
    let mut table = FieldTable::default();
    for (name, value) in arguments {
        table.insert((*name).into(), value.clone());
    }
    queue.delete().await.unwrap();
    declare(&queue.address, &queue.name, table).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_queue_with_a_low_delivery_limit_loses_no_message() {
    let test = "replaced_queue_with_a_low_delivery_limit_loses_no_message";
    let case = async |during_outage| {
        let Some(queue) = existing_queue(test, &[]).await else { return };
        let ((proxy, address), gate) = (proxy_to(&queue).await, Gate::default());
        let store = FaultyStore::new(MemoryStore::default());
        let faults = store.faults();
        faults.down(during_outage);
        let running = gate.start(AmqpConfig::builder(address, &queue.name), Lanes::Partition, store);
        if during_outage {
            // Without a consumer, the broker does not notify the worker that the queue is deleted.
            running.until_not_ready("while the store is unavailable").await.unwrap();
        } else {
            queue.until_has_consumer().await.unwrap();
        }
        replace(&queue, &[("x-queue-type", text("quorum")), ("x-delivery-limit", AMQPValue::LongInt(2))])
            .await;
        faults.down(false);
        send(&queue, 0..1).await;
        running.until("the delivery", || Ok(running.worker().summary().received == 1)).await.unwrap();
        // The third return would drop a message that was not republished.
        for _ in 0..3 {
            cut(&proxy, &running, 1).await;
        }
        gate.open.cancel();
        running.stop().await.unwrap();
        queue.delete().await.unwrap();
    };
    tokio::join!(case(false), case(true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letter_queue_that_deletes_messages_degrades_health_until_it_is_replaced() {
    let test = "dead_letter_queue_that_deletes_messages_degrades_health_until_it_is_replaced";
    let case = async |argument| {
        let Some(queue) = existing_queue(test, &[]).await else { return };
        let dead_letters = Queue::watch(queue.address.clone(), queue.dead_letters(), Queues::classic());
        let dead_letters = dead_letters.await.unwrap();
        replace(&dead_letters, &[(argument, AMQPValue::LongInt(600_000))]).await;
        let config = AmqpConfig::builder(&queue.address, &queue.name).connect_timeout(Duration::from_secs(2));
        let running = Gate::default().start(config, Lanes::None, MemoryStore::default());
        let issue = running.until_degraded_by(argument).await.unwrap();
        assert!(issue.contains(&dead_letters.name), "{issue}");
        replace(
            &dead_letters,
            &[("x-max-length", AMQPValue::LongInt(3)), ("x-overflow", text("reject-publish"))],
        )
        .await;
        running.until_no_issue().await.unwrap();
        running.stop().await.unwrap();
        queue.delete().await.unwrap();
        dead_letters.delete().await.unwrap();
    };
    tokio::join!(case("x-max-length"), case("x-message-ttl"), case("x-expires"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_with_a_message_ttl_is_consumed_during_a_store_outage() {
    let test = "queue_with_a_message_ttl_is_consumed_during_a_store_outage";
    let case = async |kind, down_at_start| {
        let arguments = [("x-queue-type", text(kind)), ("x-message-ttl", AMQPValue::LongInt(600_000))];
        let Some(queue) = existing_queue(test, &arguments).await else { return };
        // A worker on a queue without a TTL, started later, shows when the outage has been noticed.
        let Some(control) = existing_queue(test, &[]).await else { return };
        let (gate, store) = (Gate::default(), Arc::new(FaultyStore::new(MemoryStore::default())));
        let start = |queue: &Queue| {
            gate.start(AmqpConfig::builder(&queue.address, &queue.name), Lanes::None, store.clone())
        };
        store.faults().down(down_at_start);
        let running = start(&queue);
        queue.until_has_consumer().await.unwrap();
        let other = start(&control);
        if !down_at_start {
            control.until_has_consumer().await.unwrap();
        }
        store.faults().down(true);
        other.until_not_ready("while the store is unavailable").await.unwrap();
        assert_eq!(queue.consumers().await.unwrap(), 1, "{kind}");
        send(&queue, 0..1).await;
        queue.until_count(&queue.name, 0).await.unwrap();
        store.faults().down(false);
        gate.open.cancel();
        running.until("the run", || Ok(running.worker().summary().ran_ok == 1)).await.unwrap();
        for (running, queue) in [(running, queue), (other, control)] {
            running.stop().await.unwrap();
            queue.delete().await.unwrap();
        }
    };
    tokio::join!(case("quorum", false), case("classic", false), case("classic", true));
}
