//! The relay's destination.

use einmal::relay::DeliveryPolicy;
use einmal::store::queue::ListKind;
use einmal_nats::{NatsConnection, NatsDestination};
use futures_util::StreamExt;
use serde_json::json;

use crate::broker_support::relay::{TestRelay, assert_in_order, message, numbered, single_attempt};
use crate::fixture::{NOT_STORED, Nats, SECOND, header};

/// The user `sender` may not look up streams.
const USERS: &str = r#"no_auth_user: admin
    authorization { users: [
        { user: admin, password: p }
        { user: sender, password: p, permissions: { publish: { deny: "$JS.API.STREAM.NAMES" } } }
    ] }"#;

/// Starts a relay that can't check for a stream, on a server with [`USERS`].
fn unchecked_relay_to(nats: &Nats, subject: &str) -> TestRelay {
    let connection = NatsConnection::new(nats.server.address()).login("sender", "p");
    TestRelay::start(NatsDestination::subject(connection, subject).policy(single_attempt()).build().unwrap())
}

fn relay_to(nats: &Nats, subject: &str) -> TestRelay {
    TestRelay::start(
        NatsDestination::subject(nats.server.address(), subject).policy(single_attempt()).build().unwrap(),
    )
}

#[tokio::test]
async fn messages_arrive_in_key_order_across_a_server_restart() {
    let Some(mut nats) = Nats::start("").await else { return };
    let relay = relay_to(&nats, "orders.a");
    relay.send(numbered(0..200, 5)).await;
    relay.until_sent(20, 0).await;
    nats.server.kill();
    relay.send(numbered(200..300, 5)).await;
    relay.until_health_issue("can't connect").await;
    nats.restart().await;
    relay.until_sent(300, 0).await;
    let read = nats.read("orders").await;
    assert_in_order(
        read.iter().map(|read| (header(read, "Nats-Msg-Id").into(), read.payload.to_vec())),
        300,
        5,
    );
    relay.until_healthy().await;
}

#[tokio::test]
async fn bad_messages_are_dead_lettered_and_a_missing_stream_delays_only_its_messages() {
    let Some(nats) = Nats::start("max_payload: 4096").await else { return };
    let relay = relay_to(&nats, "orders.a");
    for (bad, cause) in [
        (message().payload(vec![0; 4096]), "too large"),
        (message().header("binary", [255]), "header"),
        (message().header("Nats-Expected-Stream", "other"), "expected stream"),
        (message().address("orders.*"), "wildcards"),
    ] {
        relay.until_error(ListKind::Dead, &relay.send([bad]).await[0], cause).await;
    }
    let late = relay.send([message().address("late")]).await;
    relay.until_error(ListKind::Waiting, &late[0], "\"late\"").await;
    let ids = relay
        .send([message().header("tenant", "7").content_type("text/plain").cloud_event("/ü", "made")])
        .await;
    relay.until_sent(1, 4).await;
    let read = nats.read("orders").await;
    let values = ["Nats-Msg-Id", "tenant", "content-type", "ce-source"].map(|name| header(&read[0], name));
    assert_eq!(values, [&ids[0], "7", "text/plain", "/%C3%BC"]);
    nats.create_stream("late", "late", json!({})).await;
    relay.until_sent(2, 4).await;
}

#[tokio::test]
async fn subscribers_get_no_retries_while_the_subject_has_no_stream() {
    let Some(nats) = Nats::start("").await else { return };
    let mut requests = nats.client.subscribe("plain").await.unwrap();
    nats.client.flush().await.unwrap();
    // A check that a loaded machine delays for too long would count as unanswered.
    let policy = DeliveryPolicy { time_limit: 20 * SECOND, ..single_attempt() };
    let destination = NatsDestination::subject(nats.server.address(), "orders.a").policy(policy);
    let relay = TestRelay::start(destination.build().unwrap());
    let ids = relay.send([message().address("plain")]).await;
    // This reply only saves the wait for the timeout.
    let reply_to = requests.next().await.unwrap().reply.unwrap();
    nats.client.publish(reply_to, "{}".into()).await.unwrap();
    relay.until_error(ListKind::Waiting, &ids[0], "no stream stores").await;
    nats.client.publish("plain", "marker".into()).await.unwrap();
    assert_eq!(requests.next().await.unwrap().payload, "marker");
    nats.create_stream("plain", "plain", json!({})).await;
    relay.until_sent(1, 0).await;
}

/// JetStream's API knows no stream for such a subject.
#[tokio::test]
async fn message_is_published_to_a_mapped_subject() {
    let Some(nats) = Nats::start("mappings { mapped: \"orders.a\" }").await else { return };
    let relay = relay_to(&nats, "mapped");
    relay.send([message()]).await;
    relay.until_sent(1, 0).await;

    // One unconfirmed publish must not stop its retries.
    let mut requests = nats.client.subscribe("orders.a").await.unwrap();
    nats.change("STREAM.DELETE.orders", serde_json::Value::Null).await;
    relay.send([message()]).await;
    for reply in ["{}", r#"{"stream":"s","seq":1}"#] {
        let reply_to = requests.next().await.unwrap().reply.unwrap();
        nats.client.publish(reply_to, reply.into()).await.unwrap();
    }
    relay.until_sent(2, 0).await;
}

#[tokio::test]
async fn reply_that_stored_nothing_is_not_a_confirmation_and_counts_no_attempt() {
    let Some(nats) = Nats::start(USERS).await else { return };
    let mut requests = nats.client.subscribe("plain").await.unwrap();
    let relay = unchecked_relay_to(&nats, "plain");
    relay.send([message()]).await;
    for reply in NOT_STORED.into_iter().chain([r#"{"stream":"s","seq":7,"duplicate":true}"#]) {
        let request = tokio::select! {
            request = requests.next() => request.unwrap(),
            () = relay.until_sent(1, 0) => panic!("no stream has the message"),
        };
        nats.client.publish(request.reply.unwrap(), reply.into()).await.unwrap();
    }
    relay.until_sent(1, 0).await;
}

/// A subscriber sends the errors, because NATS 2.9 ignores these headers.
#[tokio::test]
async fn header_that_a_newer_server_refuses_ends_as_a_dead_letter() {
    let Some(nats) = Nats::start(USERS).await else { return };
    let mut requests = nats.client.subscribe("plain").await.unwrap();
    let relay = unchecked_relay_to(&nats, "plain");
    for code in [10168, 10174, 10188, 10227] {
        let ids = relay.send([message()]).await;
        let reply = json!({ "error": { "code": 400, "err_code": code, "description": "disabled" } });
        let request = requests.next().await.unwrap();
        nats.client.publish(request.reply.unwrap(), reply.to_string().into()).await.unwrap();
        tokio::select! {
            _ = relay.until_error(ListKind::Dead, &ids[0], "disabled") => {}
            _ = requests.next() => panic!("{code} counted no attempt"),
        }
    }
}

#[tokio::test]
async fn header_that_could_hide_the_message_id_is_escaped_or_refused() {
    let Some(nats) = Nats::start("").await else { return };
    let relay = relay_to(&nats, "orders.a");
    relay.send([message().cloud_event("Nats-Msg-Id:p1", "made")]).await;
    relay.until_sent(1, 0).await;
    let read = nats.read("orders").await;
    assert_eq!(header(&read[0], "ce-source"), "Nats%2DMsg-Id:p1");
    for (name, value) in
        [("Original-Nats-Msg-Id", "p1"), ("Nats-Msg-Id-Old", "p1"), ("cause", "Nats-Msg-Id: p1")]
    {
        let ids = relay.send([message().header(name, value)]).await;
        relay.until_error(ListKind::Dead, &ids[0], "`Nats-`").await;
    }
}
