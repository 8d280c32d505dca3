//! The delivery limit, the order and the lag across restarts and outages.

use std::sync::{Arc, Mutex};

use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal::worker::Lanes;
use einmal::{Context, Failure, MemoryStore};
use einmal_nats::NatsWorker;
use einmal_services::wait::until_async;
use einmal_tests::running::{Running, WAIT_TIMEOUT};
use serde_json::json;

use crate::fixture::{Nats, SECOND, builder, subscribe, until_healthy};

const BACKLOG: usize = 600;

#[derive(Default)]
struct Deployment {
    store: MemoryStore,
    done: Arc<Mutex<Vec<usize>>>,
}

impl Deployment {
    /// Starts an ordered worker whose handler hangs at the messages from the number `hangs_at` on.
    fn start(&self, nats: &Nats, concurrency: usize, hangs_at: usize) -> Running<NatsWorker> {
        let done = Arc::clone(&self.done);
        let handler = move |context: Context| {
            let (number, done) = (context.key().id().as_str().parse().unwrap(), Arc::clone(&done));
            async move {
                if number >= hangs_at {
                    std::future::pending::<()>().await;
                }
                done.lock().unwrap().push(number);
                Ok::<(), Failure>(())
            }
        };
        let worker =
            builder(nats.config().declare()).lanes(Lanes::Key).concurrency(concurrency).drain(SECOND / 10);
        Running::start(worker.build(self.store.clone(), handler).unwrap())
    }

    fn done(&self) -> Vec<usize> {
        self.done.lock().unwrap().clone()
    }
}

async fn stop_after(running: Running<NatsWorker>, received: usize) {
    let has_received = || Ok(running.worker().summary().received >= received as u64);
    running.until("the deliveries", has_received).await.unwrap();
    running.stop().await.unwrap();
}

#[tokio::test]
async fn restarts_that_use_up_max_deliver_lose_no_message() {
    let (Some(nats), service) = (Nats::start("").await, Deployment::default()) else { return };
    nats.create_consumer(json!({ "max_deliver": 3 })).await;
    nats.send_numbered(0..BACKLOG).await;
    for done in [0, 40, 80] {
        let running = service.start(&nats, 64, done + 40);
        running.until("some runs", || Ok(running.worker().summary().ran_ok == 40)).await.unwrap();
        stop_after(running, BACKLOG - done).await;
    }
    let operator = Operator::new(service.store.clone());
    let backups = operator.select(&Filter::default()).await.unwrap();
    assert_eq!(backups.len(), 480);
    let running = service.start(&nats, 64, BACKLOG);
    running.until_degraded("480 messages").await.unwrap();
    let options = RedriveOptions { rate: 10_000, ..RedriveOptions::default() };
    operator.redrive(&backups, &options, &Actor::new("test", "dropped")).await.unwrap();
    running.until("the redrive", || Ok(service.done().len() >= BACKLOG)).await.unwrap();
    until_healthy(&running).await;
    let mut done = service.done();
    done.sort_unstable();
    assert_eq!(done, Vec::from_iter(0..BACKLOG));
}

/// The second worker needs only a few of the returned messages, and NATS puts those behind the others.
#[tokio::test]
async fn subjects_stay_in_order_across_graceful_restarts() {
    assert_order_across_restarts(json!({})).await;
}

/// The small limit has the effect that large messages have with the default limit.
#[tokio::test]
async fn subjects_stay_in_order_if_the_redeliveries_exceed_the_size_of_a_request() {
    assert_order_across_restarts(json!({ "max_bytes": 10_000 })).await;
}

async fn assert_order_across_restarts(consumer: serde_json::Value) {
    let (Some(nats), service) = (Nats::start("").await, Deployment::default()) else { return };
    nats.create_consumer(consumer).await;
    nats.send_numbered(0..BACKLOG).await;
    stop_after(service.start(&nats, 64, 30), BACKLOG).await;
    stop_after(service.start(&nats, 3, 0), 3).await;
    let running = service.start(&nats, 3, BACKLOG);
    running.until("all runs", || Ok(service.done().len() >= BACKLOG)).await.unwrap();
    let mut done = service.done();
    done.sort_by_key(|number| number % 3);
    assert_eq!(done, Vec::from_iter((0..3).flat_map(|subject| (subject..BACKLOG).step_by(3))));
}

#[tokio::test]
async fn wait_for_the_messages_of_another_reader_is_reported() {
    let (Some(nats), service) = (Nats::start("").await, Deployment::default()) else { return };
    nats.create_consumer(json!({ "ack_wait": 600 * SECOND.as_nanos() })).await;
    nats.send_numbered(0..1).await;
    let other = service.start(&nats, 64, 0);
    other.until("the delivery", || Ok(other.worker().summary().received == 1)).await.unwrap();
    let running = service.start(&nats, 64, BACKLOG);
    running.until_degraded("1 of its messages were delivered to another reader").await.unwrap();
    other.stop().await.unwrap();
    running.until("the run", || Ok(service.done() == [0])).await.unwrap();
    until_healthy(&running).await;
}

#[tokio::test]
async fn lag_includes_delivered_messages_that_are_not_acknowledged() {
    let (Some(nats), service) = (Nats::start("").await, Deployment::default()) else { return };
    nats.send_numbered(0..20).await;
    crate::fixture::fetch_one(&*subscribe(nats.config().declare()).await).await;
    let (_running, operator) = (service.start(&nats, 64, 0), Operator::new(service.store.clone()));
    let lag = async || operator.workers().await.unwrap().first().and_then(|worker| worker.lag);
    until_async("the lag", WAIT_TIMEOUT, async || lag().await.is_some()).await;
    assert_eq!(lag().await, Some(20));
}
