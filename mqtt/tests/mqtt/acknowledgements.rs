//! A message is acknowledged once it is stored, in order of arrival, whatever its handler does.
//!
//! Publishing blocks the test's thread, so a worker with a short keep-alive runs on another thread.

use einmal::outbox::Bound;
use einmal::{DedupStore, FjallConfig, FjallStore, MemoryStore, SledConfig, SledStore};
use einmal_services::proxy::{Direction, Flow, Proxy};
use einmal_testkit::FaultyStore;
use tokio_util::sync::CancellationToken;

use crate::fixture::{
    Handled, SECOND, acks, config, connections, reading, send, server, start, until_acked, until_cleared,
    until_ping, until_reported,
};

const MAY_DROP: &str = "the broker may now drop messages";

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn nothing_is_acknowledged_while_the_store_fails_and_then_everything_in_order() {
    let Some(server) = server("") else { return };
    let (store, handled) = (FaultyStore::new(MemoryStore::default()), Handled::default());
    let faults = store.faults();
    let gateway = start(config(server.address()).keep_alive(4 * SECOND), store, handled.handler()).await;
    faults.settles_down(true);
    send(&server, 0..1);
    // This message needs no write, so its acknowledgement could overtake the first.
    server.publish("sensors/a", [""], &["--retain"]).unwrap();
    server.publish("sensors/a", ["no ID", &reading(0), &reading(1)], &[]).unwrap();
    until_reported(&gateway, MAY_DROP).await;
    until_ping(&gateway, &server).await;
    assert_eq!(acks(&server).len(), 0);

    faults.clear();
    until_acked(&gateway, &server, 5).await;
    assert_eq!(acks(&server), [1, 2, 3, 4, 5]);
    handled.assert_becomes(&gateway, 0..2).await;
    assert_eq!(gateway.worker().jobs().dead_letters(9).await.unwrap().len(), 1);
}

#[tokio::test]
async fn blocked_handler_does_not_overflow_the_brokers_queue() {
    let Some(server) = server("max_queued_messages 200") else { return };
    let (gate, handled) = (CancellationToken::new(), Handled::default());
    let gateway = start(config(server.address()), MemoryStore::default(), handled.gated(&gate)).await;
    for end in [200, 400, 600] {
        send(&server, end - 200..end);
        until_acked(&gateway, &server, end).await;
    }
    gate.cancel();
    handled.assert_becomes(&gateway, 0..600).await;
}

async fn fill_and_drain(store: impl DedupStore) {
    let Some(server) = server("") else { return };
    let (gate, handled) = (CancellationToken::new(), Handled::default());
    let config = config(server.address()).bound(Bound { messages: 10, ..Bound::default() });
    let gateway = start(config, store, handled.gated(&gate)).await;
    send(&server, 0..10);
    until_acked(&gateway, &server, 10).await;
    send(&server, 10..30);
    until_reported(&gateway, MAY_DROP).await;
    assert_eq!(acks(&server).len(), 10);
    gate.cancel();
    handled.assert_becomes(&gateway, 0..30).await;
    until_cleared(&gateway, "mqtt backlog").await;
    gateway.stop().await.unwrap();
}

#[tokio::test]
async fn full_queue_on_sled_is_reported_and_drains() {
    let folder = tempfile::tempdir().unwrap();
    fill_and_drain(SledStore::open(SledConfig::new(folder.path()).unwrap()).await.unwrap()).await;
}

#[tokio::test]
async fn full_queue_on_fjall_is_reported_and_drains() {
    let folder = tempfile::tempdir().unwrap();
    fill_and_drain(FjallStore::open(FjallConfig::new(folder.path()).unwrap()).await.unwrap()).await;
}

#[tokio::test]
async fn acknowledgement_from_an_earlier_connection_is_discarded() {
    let Some(mut server) = server("") else { return };
    let (store, handled) = (FaultyStore::new(MemoryStore::default()), Handled::default());
    let faults = store.faults();
    let gateway = start(config(server.address()), store, handled.handler()).await;
    faults.settles_down(true);
    send(&server, 0..1);
    until_reported(&gateway, MAY_DROP).await;
    server.restart().unwrap();
    gateway.until("the subscription", || Ok(server.log().contains("SUBACK to gateway"))).await.unwrap();
    // The new session uses the first message's packet ID again.
    send(&server, 1..3);
    faults.clear();
    handled.assert_becomes(&gateway, 0..3).await;
    until_acked(&gateway, &server, 2).await;
    assert_eq!(acks(&server), [1, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn silent_connection_is_replaced_and_its_redeliveries_do_not_run_again() {
    let Some(server) = server("") else { return };
    let (proxy, handled) =
        (Proxy::start(format!("127.0.0.1:{}", server.port)).await.unwrap(), Handled::default());
    let config = config(proxy.address().to_string()).keep_alive(2 * SECOND);
    let gateway = start(config, MemoryStore::default(), handled.handler()).await;
    proxy.set(Direction::ToBroker, Flow::Swallow);
    send(&server, 0..1);
    handled.assert_becomes(&gateway, [0]).await;
    proxy.set(Direction::ToClient, Flow::Stall);
    gateway.until_not_ready("has not responded").await.unwrap();
    proxy.resume();
    send(&server, 1..2);
    handled.assert_becomes(&gateway, 0..2).await;
    assert!(gateway.stop().await.unwrap().duplicate >= 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn pings_continue_while_unstored_messages_fill_the_memory_limit() {
    let Some(server) = server("") else { return };
    let (store, handled) = (FaultyStore::new(MemoryStore::default()), Handled::default());
    let faults = store.faults();
    let gateway = start(config(server.address()).keep_alive(4 * SECOND), store, handled.handler()).await;
    faults.settles_down(true);
    for id in 0..6 {
        server.publish("sensors/a", [reading(id) + &" ".repeat(900_000)], &[]).unwrap();
    }
    // The gateway reads no response to these, and must not take that for a dead connection.
    for _ in 0..3 {
        until_ping(&gateway, &server).await;
    }
    faults.clear();
    handled.assert_becomes(&gateway, 0..6).await;
    assert_eq!(connections(&server), 1);
}
