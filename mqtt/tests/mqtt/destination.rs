//! The relay's destination, with `mosquitto_sub` as the receiver.

use einmal::MemoryStore;
use einmal::store::queue::ListKind;
use einmal_mqtt::MqttDestination;
use einmal_services::proxy::{Direction, Flow, Proxy};
use einmal_tests::running::until;

use crate::fixture::{Handled, config, reading, send, server, start, until_acked};
use crate::relay::{TestRelay, assert_in_order, message, numbered, single_attempt};

fn relay_to(address: String) -> TestRelay {
    TestRelay::start(MqttDestination::topic(address, "up/a").policy(single_attempt()).build().unwrap())
}

#[tokio::test]
async fn unconfirmed_messages_are_sent_again_with_their_ids_and_in_key_order() {
    let Some(server) = server("") else { return };
    let proxy = Proxy::start(format!("127.0.0.1:{}", server.port)).await.unwrap();
    let (receiver, relay) =
        (server.subscribe("up/#", "%P|%p").unwrap(), relay_to(proxy.address().to_string()));
    // There are more keys than Mosquitto allows messages in flight.
    relay.send(numbered(0..50, 25)).await;
    relay.until_sent(50, 0).await;
    proxy.set(Direction::ToClient, Flow::Swallow);
    relay.send(numbered(50..100, 25)).await;
    until("a lost acknowledgement", || Ok(proxy.swallowed() > 0)).await.unwrap();
    proxy.down();
    relay.until_health_issue("MQTT broker").await;
    assert_eq!(relay.sent(), 50);
    proxy.resume();
    relay.until_sent(100, 0).await;

    server.publish("up/a", ["end"], &[]).unwrap();
    until("the last message", || Ok(receiver.lines().contains(&"|end".to_owned()))).await.unwrap();
    let lines = receiver.lines();
    let read = lines.iter().filter_map(|line| line.strip_prefix("message-id:")?.split_once('|'));
    assert_in_order(read.map(|(id, payload)| (id.to_owned(), payload.into())), 100, 25);
}

#[tokio::test]
async fn bad_messages_are_dead_lettered_and_a_forbidden_topic_delays_only_its_messages() {
    let acl = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&acl, "topic readwrite up/#\n").unwrap();
    let settings =
        format!("max_packet_size 4096\nmessage_size_limit 1024\nacl_file {}", acl.path().display());
    let Some(server) = server(&settings) else { return };
    let (receiver, relay) = (server.subscribe("up/#", "%t %q %C %P %p").unwrap(), relay_to(server.address()));
    for (bad, cause) in [
        (message().payload(vec![0; 5000]), "4096"),
        (message().payload(vec![0; 2000]), "refused"),
        (message().header("binary", [255]), "header"),
        (message().header("lines", "a\nb"), "header"),
        (message().address("up/#"), "wildcards"),
    ] {
        relay.until_error(ListKind::Dead, &relay.send([bad]).await[0], cause).await;
    }
    let forbidden = relay.send([message().address("other")]).await;
    relay.until_error(ListKind::Waiting, &forbidden[0], "NotAuthorized").await;
    let good = message().address("up/b").header("tenant", "7").content_type("text/plain").payload("21.5");
    let ids = relay.send([good]).await;
    relay.until_sent(1, 5).await;
    until("the message", || Ok(!receiver.lines().is_empty())).await.unwrap();
    assert_eq!(receiver.lines(), [format!("up/b 1 text/plain message-id:{} tenant:7 21.5", ids[0])]);
}

#[tokio::test]
async fn message_waits_for_a_subscriber() {
    let Some(server) = server("") else { return };
    let relay = relay_to(server.address());
    relay.send([message().payload("21.5")]).await;
    assert!(relay.until_health_issue("no subscriber").await.contains("rule"));
    let receiver = server.subscribe("up/#", "%p").unwrap();
    until("the message", || Ok(receiver.lines() == ["21.5"])).await.unwrap();
}

#[tokio::test]
async fn topic_that_the_broker_consumes_itself_needs_no_subscriber() {
    let Some(server) = server("") else { return };
    let relay = relay_to(server.address());
    relay.send([message().address("$delayed/10/up/a")]).await;
    relay.until_sent(1, 0).await;
    until("the reason code for no subscriber", || Ok(server.log().contains("rc16"))).await.unwrap();
}

/// The guide states this loss.
#[tokio::test]
async fn mosquitto_confirms_the_messages_that_exceed_the_queue_of_an_offline_receiver() {
    let Some(server) = server("max_queued_messages 2") else { return };
    let handled = Handled::default();
    let restart = || start(config(server.address()), MemoryStore::default(), handled.handler());
    restart().await.stop().await.unwrap();
    let relay = relay_to(server.address());
    relay.send((0..5).map(|id| message().address("sensors/a").in_order_of("a").payload(reading(id)))).await;
    relay.until_sent(5, 0).await;
    let receiver = restart().await;
    until_acked(&receiver, &server, 2).await;
    send(&server, 5..6);
    handled.assert_becomes(&receiver, [0, 1, 5]).await;
}
