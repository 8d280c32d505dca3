//! The persistent session across restarts of the worker and the broker.

use einmal::{DedupStore, MemoryStore, SledConfig, SledStore};
use einmal_mqtt::MqttConfig;
use einmal_testkit::FaultyStore;
use einmal_tests::running::Running;

use crate::fixture::{
    Handled, builder, config, reading, send, server, start, until_acked, until_cleared, until_reported,
};

#[tokio::test]
async fn unstored_and_offline_messages_arrive_after_a_crash() {
    let Some(server) = server("") else { return };
    let (store, handled) = (FaultyStore::new(MemoryStore::default()), Handled::default());
    let faults = store.faults();
    let gateway = start(config(server.address()), store, handled.handler()).await;
    faults.settles_down(true);
    send(&server, 0..30);
    until_reported(&gateway, "can't be stored").await;
    gateway.abandon().await;
    send(&server, 30..60);
    let gateway = start(config(server.address()), MemoryStore::default(), handled.handler()).await;
    handled.assert_becomes(&gateway, 0..60).await;
}

/// The guide states this limit.
#[tokio::test]
async fn mosquitto_queues_only_the_first_thousand_messages_for_an_offline_worker() {
    let Some(server) = server("") else { return };
    let handled = Handled::default();
    let restart = || start(config(server.address()), MemoryStore::default(), handled.handler());
    restart().await.stop().await.unwrap();
    // Duplicates are quicker to process.
    server.publish("sensors/a", [0; 999].into_iter().chain([1, 2]).map(reading), &[]).unwrap();
    let gateway = restart().await;
    until_acked(&gateway, &server, 1000).await;
    send(&server, 3..4);
    handled.assert_becomes(&gateway, [0, 1, 3]).await;
}

/// The guide states this loss.
#[tokio::test]
async fn persistent_mosquitto_keeps_messages_when_stopped_but_not_when_killed() {
    let Some(mut server) = server("persistence true") else { return };
    let (address, handled) = (server.address(), Handled::default());
    let restart = || start(config(&address), MemoryStore::default(), handled.handler());
    restart().await.stop().await.unwrap();
    send(&server, 0..1);
    server.stop().unwrap();
    server.restart().unwrap();
    send(&server, 1..2);
    server.restart().unwrap();
    send(&server, 2..3);
    handled.assert_becomes(&restart().await, [0, 2]).await;
}

#[tokio::test]
async fn worker_waits_for_its_broker_and_resubscribes_after_a_lost_session() {
    let Some(mut server) = server("") else { return };
    server.kill();
    let handled = Handled::default();
    let worker = builder(config(server.address())).build(MemoryStore::default(), handled.handler());
    let gateway = Running::start(worker.unwrap());
    for round in 0..2 {
        gateway.until_not_ready("refused").await.unwrap();
        server.restart().unwrap();
        until_cleared(&gateway, "mqtt broker").await;
        assert_eq!(gateway.worker().health().has_issue("mqtt session"), round == 1);
        send(&server, round..round + 1);
        handled.assert_becomes(&gateway, 0..=round).await;
        server.kill();
    }
    gateway.stop().await.unwrap();
}

#[tokio::test]
async fn session_that_was_lost_while_the_worker_was_stopped_is_reported() {
    let Some(mut server) = server("") else { return };
    let (folder, handled) = (tempfile::tempdir().unwrap(), Handled::default());
    for (round, is_lost) in [false, false, true].into_iter().enumerate() {
        if is_lost {
            server.restart().unwrap();
        }
        let store = SledStore::open(SledConfig::new(folder.path()).unwrap()).await.unwrap();
        let gateway = start(config(server.address()), store.clone(), handled.handler()).await;
        assert_eq!(gateway.worker().health().has_issue("mqtt session"), is_lost);
        send(&server, round..round + 1);
        handled.assert_becomes(&gateway, 0..=round).await;
        gateway.stop().await.unwrap();
        store.close_store().await.unwrap();
    }
}

#[tokio::test]
async fn workers_with_one_client_id_both_name_the_cause() {
    let Some(server) = server("") else { return };
    let handled = Handled::default();
    let another = || start(config(server.address()), MemoryStore::default(), handled.handler());
    let (first, second) = (another().await, another().await);
    for gateway in [&first, &second] {
        until_reported(gateway, r#"another client uses the client ID "gateway""#).await;
    }
    second.stop().await.unwrap();
    send(&server, 0..1);
    handled.assert_becomes(&first, [0]).await;
}

#[tokio::test]
async fn old_filter_is_reported_until_it_is_unsubscribed() {
    let Some(server) = server("") else { return };
    let handled = Handled::default();
    let restart = |config| start(config, MemoryStore::default(), handled.handler());
    restart(config(server.address())).await.stop().await.unwrap();
    let changed = MqttConfig::builder(server.address(), "meters/+", "gateway");
    let gateway = restart(changed.clone()).await;
    send(&server, 0..1);
    handled.assert_becomes(&gateway, [0]).await;
    gateway.until_degraded("`unsubscribe`").await.unwrap();
    gateway.stop().await.unwrap();

    let gateway = restart(changed.unsubscribe("sensors/#")).await;
    gateway.until("the broker's response", || Ok(server.log().contains("UNSUBACK"))).await.unwrap();
    send(&server, 1..2);
    server.publish("meters/a", [reading(2)], &[]).unwrap();
    handled.assert_becomes(&gateway, [0, 2]).await;
}
