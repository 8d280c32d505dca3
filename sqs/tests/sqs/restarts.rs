//! Long polls, the delivery limit and the lag across restarts and outages.

use einmal::MemoryStore;
use einmal::operator::{Filter, Operator};
use einmal_services::sqs::client;
use einmal_services::wait::until_async;
use einmal_sqs::{SqsConfig, SqsWorker};
use einmal_tests::running::{Running, Runs, WAIT_TIMEOUT};
use tokio_util::sync::CancellationToken;

use crate::gateway::{Fault, Gateway};
use crate::support::sleeping;
use crate::{SECOND, builder, new_queue, publish, set_redrive_policy, start};

#[tokio::test]
async fn idle_worker_leaves_no_long_poll_that_hides_the_next_message() {
    let Some(queue) = new_queue(false).await else { return };
    let config = SqsConfig::builder(client(&queue.endpoint), &queue.name).build().unwrap();
    let running = start(SqsWorker::builder(config).drain(5 * SECOND), Runs::default().counter());
    running.until("the subscription", || Ok(running.worker().health().read().ready)).await.unwrap();
    // Nothing shows when the long poll has reached the server. Stopping earlier would only let the test pass.
    tokio::time::sleep(SECOND).await;
    running.stop().await.unwrap();
    publish(&queue, 0..1).await;
    assert_eq!(queue.take().await.len(), 1);
}

#[tokio::test]
async fn messages_on_their_last_receive_are_saved_at_shutdown() {
    let Some(queue) = new_queue(false).await else { return };
    set_redrive_policy(&queue, &queue.dead_letters().await, 2).await;
    publish(&queue, 0..5).await;
    let store = MemoryStore::default();
    let saved = async || Operator::new(store.clone()).select(&Filter::default()).await.unwrap().len();
    for expected in [0, 5] {
        let (worker, runs) = (builder(&queue.endpoint, &queue).drain(SECOND / 10), Runs::default());
        let running = Running::start(worker.build(store.clone(), sleeping(200 * SECOND, &runs)).unwrap());
        running.until("the runs", || Ok(runs.ids() == 5)).await.unwrap();
        assert_eq!(saved().await, 0);
        running.stop().await.unwrap();
        assert_eq!(saved().await, expected);
    }
}

#[tokio::test]
async fn lag_includes_hidden_messages() {
    let Some(queue) = new_queue(false).await else { return };
    publish(&queue, 0..5).await;
    Box::pin(queue.client.receive_message().queue_url(&queue.url).send()).await.unwrap();
    let store = MemoryStore::default();
    let worker =
        builder(&queue.endpoint, &queue).build(store.clone(), sleeping(200 * SECOND, &Runs::default()));
    let (_running, operator) = (Running::start(worker.unwrap()), Operator::new(store));
    let lag = async || operator.workers().await.unwrap().first().and_then(|worker| worker.lag);
    until_async("the lag", WAIT_TIMEOUT, async || lag().await.is_some()).await;
    assert_eq!(lag().await, Some(5));
}

#[tokio::test]
async fn fifo_receive_is_repeated_with_its_attempt_id_until_it_gets_a_response() {
    let Some(queue) = new_queue(true).await else { return };
    publish(&queue, 0..2).await;
    let (gateway, stop) = (Gateway::start(&queue).await, CancellationToken::new());
    let worker = builder(&gateway.endpoint, &queue).build(MemoryStore::default(), Runs::default().counter());
    let client = worker.unwrap().into_client();
    gateway.inject("ReceiveMessage", Fault::Refuse(504, "GatewayTimeout"));
    client.fetch(1, SECOND, &stop).await.unwrap_err();
    gateway.clear_faults();
    for _ in 0..2 {
        assert_eq!(client.fetch(1, SECOND, &stop).await.unwrap().len(), 1);
    }
    let requests = gateway.requests("Receive");
    let mut ids = Vec::from_iter(requests.iter().map(|request| &request["ReceiveRequestAttemptId"]));
    let last = ids.pop().unwrap();
    assert!(ids.iter().all(|id| *id == ids[0] && *id != last), "{ids:?}, {last}");
}
