//! Crashes of the server and of a worker, and consumers that disappear.

use einmal_test_support::logs::Logs;
use einmal_tests::running::Runs;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::fixture::{Nats, SECOND, fetch_one, gated, start, subscribe, until_healthy};

#[tokio::test]
async fn server_restart_loses_no_message_and_repeats_no_run() {
    let Some(mut nats) = Nats::start("").await else { return };
    nats.send_numbered(0..500).await;
    let (gate, runs) = (CancellationToken::new(), Runs::default());
    let running = start(nats.config().declare().ack_wait(2 * SECOND), gated(&gate, &runs));
    running.until("running handlers", || Ok(runs.ids() > 0)).await.unwrap();
    nats.server.kill();
    gate.cancel();
    running.until_not_ready(&nats.server.address()).await.unwrap();
    nats.restart().await;
    nats.send_numbered(500..600).await;
    nats.until_settled().await;
    assert_eq!(runs.once().unwrap().len(), 600);
    until_healthy(&running).await;
}

#[tokio::test]
async fn messages_of_a_crashed_worker_go_to_the_next_worker() {
    let Some(nats) = Nats::start("").await else { return };
    nats.send_numbered(0..5).await;
    let (config, runs) = (nats.config().declare().ack_wait(SECOND), Runs::default());
    let first = start(config.clone(), gated(&CancellationToken::new(), &runs));
    first.until("running handlers", || Ok(runs.ids() == 5)).await.unwrap();
    first.abandon().await;
    let _second = start(config, runs.counter());
    nats.until_settled().await;
    assert_eq!(runs.again(), 5);
}

#[tokio::test]
async fn deleted_consumer_is_declared_again_or_fails_readiness_until_it_returns() {
    let case = async |declares| {
        let Some(nats) = Nats::start("").await else { return };
        nats.create_consumer(json!({})).await;
        nats.send_numbered(0..5).await;
        let runs = Runs::default();
        let running = start(if declares { nats.config().declare() } else { nats.config() }, runs.counter());
        nats.until_settled().await;
        nats.delete_consumer().await;
        nats.send_numbered(5..10).await;
        if !declares {
            running.until_not_ready(r#"with a consumer "billing""#).await.unwrap();
            nats.create_consumer(json!({})).await;
        }
        nats.until_settled().await;
        assert_eq!(runs.once().unwrap().len(), 10);
        until_healthy(&running).await;
    };
    tokio::join!(case(true), case(false));
}

#[tokio::test]
async fn receipt_from_a_replaced_stream_does_not_acknowledge_another_message() {
    let Some(nats) = Nats::start("").await else { return };
    nats.send_numbered(0..1).await;
    let (gate, runs) = (CancellationToken::new(), Runs::default());
    let running = start(nats.config().declare(), gated(&gate, &runs));
    running.until("the handler", || Ok(runs.ids() == 1)).await.unwrap();
    nats.change("STREAM.DELETE.orders", Value::Null).await;
    running.until_not_ready("there is no stream").await.unwrap();
    // The worker stops fetching, and waits for its handler.
    let replace = async {
        nats.create_stream("orders", "orders.>", json!({})).await;
        nats.send_numbered(1..2).await;
        let other = start(nats.config().declare(), gated(&CancellationToken::new(), &runs));
        other.until("the new message", || Ok(runs.ids() == 2)).await.unwrap();
        gate.cancel();
        other
    };
    let (summary, _other) = tokio::join!(running.stop(), replace);
    assert_eq!((summary.unwrap().ran_ok, nats.pending().await), (1, Some(1)));
}

#[tokio::test]
async fn deleted_stream_is_logged_once_when_it_is_declared_again() {
    let Some(nats) = Nats::start("").await else { return };
    let log = Logs::default();
    let _logging = tracing::dispatcher::set_default(&log.subscriber(tracing::Level::INFO));
    let errors = || log.text().matches("was deleted with its messages").count();
    nats.change("STREAM.DELETE.orders", Value::Null).await;
    let client = subscribe(nats.config().declare_stream(["orders.>"])).await;
    assert_eq!(errors(), 0, "creating the stream at startup is no loss");
    nats.change("STREAM.DELETE.orders", Value::Null).await;
    for _ in 0..2 {
        client.subscribe().await.unwrap();
        assert_eq!(errors(), 1);
    }
}

#[tokio::test]
async fn stream_that_is_replaced_between_two_replies_keeps_its_new_message() {
    let case = async |meanwhile| {
        let nats = Nats::start("").await?;
        nats.create_consumer(json!({})).await;
        nats.send_numbered(0..1).await;
        let client = subscribe(nats.config()).await;
        let receipts = [fetch_one(&*client).await.receipt];
        client.extend(&receipts, SECOND).await.unwrap();
        nats.change("STREAM.DELETE.orders", Value::Null).await;
        match meanwhile {
            "fetch" => drop(client.fetch(1, SECOND, &CancellationToken::new()).await.unwrap_err()),
            "subscribe" => drop(client.subscribe().await.unwrap_err()),
            _ => tokio::time::sleep(SECOND).await,
        }
        nats.create_stream("orders", "orders.>", json!({})).await;
        nats.send_numbered(1..2).await;
        fetch_one(&*subscribe(nats.config().declare()).await).await;
        let is_acknowledged = client.ack(&receipts).await.unwrap()[0].is_ok();
        (is_acknowledged || nats.pending().await != Some(1)).then_some(meanwhile)
    };
    assert_eq!(tokio::join!(case("fetch"), case("subscribe"), case("no call")), (None, None, None));
}
