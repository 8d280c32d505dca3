//! The guide's bridge to a broker that speaks only MQTT 3.1.1.

use einmal::MemoryStore;
use einmal_mqtt::MqttDestination;
use einmal_tests::running::until;

use crate::fixture::{Handled, config, reading, server, start};
use crate::relay::{TestRelay, message};

#[tokio::test]
async fn bridge_from_the_guide_carries_both_directions_across_restarts_of_both_brokers() {
    let Some(mut old) = server("persistence true") else { return };
    let guide =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guides/mqtt.md")).unwrap();
    let recipe = guide.split("```").find(|block| block.contains("bridge_protocol_version")).unwrap();
    let recipe =
        recipe.trim_start_matches("text").replace("old-broker:1883", &format!("127.0.0.1:{}", old.port));
    assert!(recipe.contains("address 127.0.0.1:"));

    let (mut local, handled) = (server("persistence true").unwrap(), Handled::default());
    let gateway = start(config(local.address()), MemoryStore::default(), handled.handler()).await;
    local.stop().unwrap();
    local.configure(&recipe).unwrap();
    local.restart().unwrap();
    until("the bridge", || Ok(old.log().contains("Sending SUBACK to gateway-1-bridge"))).await.unwrap();
    assert!(old.log().contains("gateway-1-bridge (p2, c0,"), "it must use 3.1.1 and a persistent session");
    old.publish("sensors/a", [0, 0, 1].map(reading), &["-V", "311"]).unwrap();
    handled.assert_becomes(&gateway, 0..2).await;

    local.stop().unwrap();
    old.publish("sensors/a", [1, 2, 3].map(reading), &["-V", "311"]).unwrap();
    local.restart().unwrap();
    handled.assert_becomes(&gateway, 0..4).await;

    let receiver = old.subscribe("plant/#", "%p").unwrap();
    let relay = TestRelay::start(MqttDestination::topic(local.address(), "plant/totals").build().unwrap());
    let has_arrived = |text: &str| Ok(receiver.lines().iter().any(|line| line == text));
    relay.send([message().payload("online")]).await;
    until("the first message", || has_arrived("online")).await.unwrap();
    old.stop().unwrap();
    relay.send([message().payload("offline")]).await;
    relay.until_sent(2, 0).await;
    old.restart().unwrap();
    until("the queued message", || has_arrived("offline")).await.unwrap();
}
