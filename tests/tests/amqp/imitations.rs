//! Tests against imitations of brokers that are not installed: RabbitMQ 4.2.6 and the delayed-message plugin.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use einmal::MemoryStore;
use einmal::check::Severity;
use einmal::store::queue::ListKind;
use einmal_amqp::{AmqpCollector, AmqpConfig, AmqpDestination, AmqpWorker};
use einmal_services::proxy::{Action, Direction, Hook, Proxy};
use einmal_services::{Service, Url};
use einmal_tests::amqp::Queue;
use einmal_tests::running::{Running, Runs};

use crate::check::{assert_has, check};
use crate::existing_queues::{existing_queue, proxy_to};
use crate::support::relay::{TestRelay, message, unlimited_attempts};

/// The class and method IDs at the start of a method frame's payload.
const CHANNEL_CLOSE: [u8; 4] = [0, 20, 0, 40];
const QUEUE_DECLARE: [u8; 4] = [0, 50, 0, 10];
const BASIC_PUBLISH: [u8; 4] = [0, 60, 0, 40];

pub(crate) fn frame_len(buffer: &[u8]) -> Option<usize> {
    let size = u32::from_be_bytes(buffer.get(3..7)?.try_into().unwrap());
    Some(if buffer.starts_with(b"AMQP") { 8 } else { size as usize + 8 })
}

/// Refuses every declaration, as RabbitMQ 4.2.6 does for a user without `configure`, and counts the publishes.
struct Imitation(Arc<AtomicUsize>);

impl Hook for Imitation {
    fn frame_len(&self, _: Direction, buffer: &[u8]) -> Option<usize> {
        frame_len(buffer)
    }

    async fn on_frame(&self, _: Direction, frame: &mut Vec<u8>) -> Action {
        if frame[0] != 1 {
            return Action::Forward;
        }
        match frame[7..11].try_into().unwrap() {
            BASIC_PUBLISH => drop(self.0.fetch_add(1, Ordering::SeqCst)),
            // Ask passively for a queue that does not exist, so that the broker closes the channel.
            QUEUE_DECLARE => {
                let flags = 14 + usize::from(frame[13]);
                (frame[14], frame[flags]) = (b'?', 1);
            }
            CHANNEL_CLOSE if frame[11..13] == 404_u16.to_be_bytes() => {
                frame[11..13].copy_from_slice(&403_u16.to_be_bytes());
            }
            _ => {}
        }
        Action::Forward
    }
}

/// Returns the proxy, the address that goes through it, and the number of publishes.
async fn imitate(queue: &Queue) -> (Proxy, String, Arc<AtomicUsize>) {
    let (url, publishes) = (Url::parse(&queue.address).unwrap(), Arc::<AtomicUsize>::default());
    let (upstream, counter) = (format!("{}:{}", url.host, url.port.unwrap_or(5672)), Arc::clone(&publishes));
    let proxy = Proxy::start_with_hook(upstream, move |_| Imitation(Arc::clone(&counter))).await.unwrap();
    let address = Service::RabbitMq.address_at("127.0.0.1", proxy.address().port());
    (proxy, address, publishes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_passive_declaration_does_not_stop_a_worker() {
    let test = "refused_passive_declaration_does_not_stop_a_worker";
    let Some(queue) = existing_queue(test, &[]).await else { return };
    let (proxy, address, _) = imitate(&queue).await;
    let config = AmqpConfig::builder(address, &queue.name);
    let worker = AmqpWorker::builder(config.clone().build().unwrap());
    let running = Running::start(worker.build(MemoryStore::default(), Runs::default().counter()).unwrap());
    queue.publish(0..1).await.unwrap();
    // A worker needs four connections to start.
    let has_ended = || Ok(running.worker().summary().ran_ok == 1 || proxy.accepted() > 4);
    running.until("a run, or a reconnect", has_ended).await.unwrap();
    assert_eq!(running.worker().summary().ran_ok, 1);

    // A worker that was started later shows when the first has had its turn to poll the queue.
    let Some(control) = existing_queue(test, &[]).await else { return };
    let (control_proxy, address) = proxy_to(&control).await;
    let other = AmqpWorker::builder(AmqpConfig::builder(address, &control.name).build().unwrap());
    let other = Running::start(other.build(MemoryStore::default(), Runs::default().counter()).unwrap());
    control.until_has_consumer().await.unwrap();
    let sent = control_proxy.forwarded(Direction::ToBroker);
    other.until("a poll", || Ok(control_proxy.forwarded(Direction::ToBroker) > sent)).await.unwrap();
    other.stop().await.unwrap();
    assert!(running.worker().health().read().ready);
    assert_eq!((running.stop().await.unwrap().received, proxy.accepted()), (1, 4));
    assert_eq!(queue.count(&queue.name).await.unwrap(), 0);

    assert_has(&check(config.clone()).await, Severity::Warning, "on RabbitMQ 4.2.6");
    let error = AmqpCollector::open(config.build().unwrap()).await.unwrap_err().to_string();
    assert!(error.contains("also configure") && !error.contains("try again"), "{error}");
    queue.delete().await.unwrap();
    control.delete().await.unwrap();
}

/// To a publisher, an exchange without a binding looks like the plugin's. The plugin delivers each publish.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_for_a_delayed_exchange_is_published_once() {
    let test = "message_for_a_delayed_exchange_is_published_once";
    let Some(queue) = existing_queue(test, &[]).await else { return };
    let (_proxy, address, publishes) = imitate(&queue).await;
    let builder = AmqpDestination::exchange(address, "amq.direct", &queue.name).policy(unlimited_attempts());

    let relay = TestRelay::start(builder.clone().build().unwrap());
    let ids = relay.send([message().header("x-delay", "1000")]).await;
    relay.until_error(ListKind::Dead, &ids[0], "`delayed_exchange(true)`").await;
    assert_eq!(publishes.load(Ordering::SeqCst), 1);

    let relay = TestRelay::start(builder.delayed_exchange(true).build().unwrap());
    relay.send([message().header("x-delay", "1000")]).await;
    relay.until_sent(1, 0).await;
    assert_eq!(publishes.load(Ordering::SeqCst), 2);

    // The plugin routes these immediately, so a return means that no queue has them.
    for delay in ["0", "-5", "soon", "4294967296"] {
        let ids =
            relay.send([message().header("x-delay", delay).address(format!("{}.own", queue.name))]).await;
        relay.until_error(ListKind::Waiting, &ids[0], "no queue is bound").await;
    }
    queue.delete().await.unwrap();
}
