//! IDs, order, sizes, retained messages and QoS 0.

use std::future::ready;

use einmal::jobs::DeadJob;
use einmal::{Context, Failure, Identify, MemoryStore, MissingIdPolicy, SledConfig, SledStore};
use einmal_mqtt::MqttWorker;
use einmal_test_support::logs::Logs;
use einmal_testkit::{Fault, FaultyStore, Method};
use einmal_tests::running::Runs;
use tokio_util::sync::CancellationToken;

use crate::fixture::{
    Handled, builder, config, connections, reading, send, server, start, subscribed, until_acked,
    until_cleared, until_reported,
};

#[tokio::test]
async fn user_property_identifies_equal_readings_with_equal_packet_ids() {
    let Some(mut server) = server("") else { return };
    let handled = Handled::default();
    let builder = MqttWorker::builder(config(server.address()).build().unwrap());
    let gateway = subscribed(builder.build(MemoryStore::default(), handled.handler()).unwrap()).await;
    let id = |id| ["-D", "publish", "user-property", "message-id", id];
    server.publish("sensors/a", ["21.5"], &id("0")).unwrap();
    handled.assert_becomes(&gateway, [0]).await;
    // A new session starts at the first packet ID again.
    server.restart().unwrap();
    until_reported(&gateway, "lost the session").await;
    until_cleared(&gateway, "mqtt broker").await;
    for number in ["1", "0", "1", "2"] {
        server.publish("sensors/a", ["21.5"], &id(number)).unwrap();
    }
    handled.assert_becomes(&gateway, 0..3).await;
}

#[tokio::test]
async fn failing_message_delays_only_its_own_topic() {
    let Some(server) = server("") else { return };
    let (repaired, handled) = (CancellationToken::new(), Handled::default());
    let (gate, seen) = (repaired.clone(), handled.clone());
    let handler = move |context: Context| {
        if context.key().id().as_str() == "0" && !gate.is_cancelled() {
            return ready(Err(Failure::unavailable("the database is down")));
        }
        seen.note(&context);
        ready(Ok(()))
    };
    let gateway = start(config(server.address()), MemoryStore::default(), handler).await;
    send(&server, 0..3);
    server.publish("sensors/b", [3, 4].map(reading), &[]).unwrap();
    until_acked(&gateway, &server, 5).await;
    handled.assert_becomes(&gateway, [3, 4]).await;
    repaired.cancel();
    handled.assert_becomes(&gateway, [3, 4, 0, 1, 2]).await;
}

#[tokio::test]
async fn conflict_between_topics_names_per_topic() {
    let Some(server) = server("") else { return };
    let handled = Handled::default();
    let gateway = start(config(server.address()), MemoryStore::default(), handled.handler()).await;
    for sensor in 0..20 {
        server.publish(&format!("sensors/{sensor}"), [reading(0)], &[]).unwrap();
    }
    until_acked(&gateway, &server, 20).await;
    let dead = gateway.worker().jobs().dead_letters(1).await.unwrap();
    assert!(format!("{dead:?}").contains("`Identify::per_topic`"), "{dead:?}");
    until_reported(&gateway, "`Identify::per_topic`").await;
}

#[tokio::test]
async fn messages_with_a_missing_or_reused_id_are_dead_lettered() {
    let Some(server) = server("") else { return };
    let handled = Handled::default();
    let gateway = start(config(server.address()), MemoryStore::default(), handled.handler()).await;
    send(&server, 0..1);
    handled.assert_becomes(&gateway, [0]).await;
    let unusable = [r#"{"id":"0","other":1}"#, "21.5", "21.5", "{", r#"{"id":""}"#, ""];
    for payload in unusable {
        server.publish("sensors/a", [payload], &[]).unwrap();
    }
    send(&server, 1..2);
    handled.assert_becomes(&gateway, 0..2).await;
    until_acked(&gateway, &server, unusable.len() + 2).await;
    let dead = gateway.worker().jobs().dead_letters(9).await.unwrap();
    assert_eq!(dead.len(), unusable.len(), "{dead:?}");
}

#[tokio::test]
async fn one_mebibyte_is_handled_and_more_is_dead_lettered_without_reconnecting() {
    let Some(server) = server("") else { return };
    let handled = Handled::default();
    let gateway = start(config(server.address()), MemoryStore::default(), handled.handler()).await;
    for (id, size) in [1 << 20, (1 << 20) + 1, 6 << 20, 10].into_iter().enumerate() {
        server.publish("sensors/a", [reading(id) + &" ".repeat(size - reading(id).len())], &[]).unwrap();
    }
    handled.assert_becomes(&gateway, [0, 3]).await;
    let dead = gateway.worker().jobs().dead_letters(9).await.unwrap();
    let errors: Vec<_> = dead.iter().filter_map(|job| job.history.last_error.as_ref()).collect();
    assert_eq!(errors.iter().filter(|error| error.contains("`max_payload`")).count(), 2, "{dead:?}");
    assert_eq!(connections(&server), 1);
}

#[tokio::test]
async fn dead_letter_keeps_up_to_16_mebibytes_unless_the_store_is_too_small() {
    const MIB: usize = 1 << 20;
    for (max_bytes, sent, retained) in [
        (1 << 30, [2 * MIB, 17 * MIB, 16 * MIB], [0, 2 * MIB, 16 * MIB]),
        (20 << 20, [2 * MIB, 11 * MIB, 16 * MIB], [0, 0, 2 * MIB]),
        (20 << 20, [8 * MIB; 3], [0, 0, 8 * MIB]),
    ] {
        let Some(server) = server("") else { return };
        let directory = tempfile::tempdir().unwrap();
        let store = SledConfig::builder(directory.path()).max_bytes(max_bytes).build().unwrap();
        let store = SledStore::open(store).await.unwrap();
        let handled = Handled::default();
        let gateway = start(config(server.address()), store, handled.handler()).await;
        for size in sent {
            server.publish("sensors/a", ["x".repeat(size)], &[]).unwrap();
        }
        send(&server, 0..1);
        handled.assert_becomes(&gateway, [0]).await;
        let dead = gateway.worker().jobs().dead_letters(9).await.unwrap();
        let size = |job: &DeadJob| job.delivery.as_ref().unwrap().payload().map_or(0, bytes::Bytes::len);
        let mut sizes: Vec<_> = dead.iter().map(size).collect();
        sizes.sort_unstable();
        assert_eq!((sizes, connections(&server)), (retained.to_vec(), 1));
    }
}

#[tokio::test]
async fn retained_message_is_replayed_only_on_request_and_only_to_a_new_session() {
    for (retained, first_run) in [(false, 1..2), (true, 0..2)] {
        let Some(server) = server("") else { return };
        server.publish("sensors/a", [reading(0)], &["--retain"]).unwrap();
        for ids in [first_run, 2..3] {
            // A new store has forgotten the IDs, as it would after the retention.
            let (config, handled) = (config(server.address()).retained(retained), Handled::default());
            let gateway = start(config, MemoryStore::default(), handled.handler()).await;
            server.publish("sensors/a", [reading(ids.end - 1)], &["--retain"]).unwrap();
            handled.assert_becomes(&gateway, ids).await;
            gateway.stop().await.unwrap();
        }
    }
}

#[tokio::test]
async fn message_with_qos_0_is_handled_and_reported() {
    let Some(server) = server("") else { return };
    let handled = Handled::default();
    let gateway = start(config(server.address()), MemoryStore::default(), handled.handler()).await;
    server.publish("sensors/a", [reading(0)], &["-q", "2", "-V", "311"]).unwrap();
    handled.assert_becomes(&gateway, [0]).await;
    assert_eq!(gateway.worker().health().read().reasons.concat(), "");
    server.publish("sensors/b", [reading(1)], &["-q", "0"]).unwrap();
    handled.assert_becomes(&gateway, 0..2).await;
    gateway.until_degraded("arrived with QoS 0").await.unwrap();
    let health = gateway.worker().health();
    let names_topic =
        [health.read(), health.read_with_details()].map(|health| health.reasons[0].contains("sensors/b"));
    assert_eq!(names_topic, [false, true]);
}

#[tokio::test]
async fn messages_without_an_id_follow_the_policy_even_if_their_write_is_repeated() {
    use MissingIdPolicy::{AtLeastOnce, Content, Position};
    for (policy, expected) in [(AtLeastOnce, 4), (Content, 3), (Position, 0)] {
        let Some(server) = server("") else { return };
        let (logs, runs) = (Logs::default(), Runs::default());
        let _logs = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
        let store = FaultyStore::new(MemoryStore::default());
        store.faults().at(Method::SettleMany, 1, Fault::ErrorAfter);
        let builder = einmal_mqtt::MqttWorker::builder(config(server.address()).build().unwrap());
        let builder = builder.identify(Identify::new([]).or(policy));
        let gateway = subscribed(builder.build(store, runs.counter()).unwrap()).await;
        assert_eq!(logs.count(&["MQTT messages have no offset"]), usize::from(policy == Position));
        for (topic, payload) in
            [("sensors/a", "ON"), ("sensors/a", "ON"), ("sensors/b", "ON"), ("sensors/a", "")]
        {
            server.publish(topic, [payload], &[]).unwrap();
        }
        until_acked(&gateway, &server, 4).await;
        gateway.until("the handler", || Ok(runs.ids() >= expected)).await.unwrap();
        let summary = gateway.stop().await.unwrap();
        // The repeated write finds the messages that it has stored already.
        assert_eq!(
            (runs.ids(), runs.again(), summary.duplicate > 0),
            (expected, 0, expected > 0),
            "{policy:?}"
        );
    }
}

#[tokio::test]
async fn start_warns_if_the_store_is_too_small_for_max_payload() {
    let directory = tempfile::tempdir().unwrap();
    let small = SledConfig::builder(directory.path()).max_bytes(20 << 20).build().unwrap();
    let store = SledStore::open(small).await.unwrap();
    for (max_payload, warnings, discards) in [(4 << 20, 0, 0), (10 << 20, 1, 0), ((10 << 20) + 1, 1, 1)] {
        let logs = Logs::default();
        let _logs = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
        let builder = builder(config("mqtt://localhost").max_payload(max_payload));
        let _worker = builder.build(store.clone(), Runs::default().counter()).unwrap();
        let advice =
            format!("lower `max_payload` to {}, or raise `max_bytes` to {}", 4 << 20, 5 * max_payload);
        assert_eq!(
            (logs.count(&["max_payload"]), logs.count(&[&advice]), logs.count(&["without its payload"])),
            (warnings, warnings, discards),
            "{}",
            logs.text()
        );
    }
}
