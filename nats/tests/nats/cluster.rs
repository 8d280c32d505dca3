//! The responses of a cluster, whose deliveries wait for a quorum while its status messages don't. A proxy imitates
//! them, because NATS 2.9 does not replicate deliveries.

use std::time::Duration;

use einmal::Policy;
use einmal::check::Severity::Unreachable;
use einmal_nats::{NatsConfig, NatsConfigBuilder, NatsConnection, check};
use einmal_tests::running::Runs;
use futures_util::StreamExt;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::unbounded_channel;

use crate::fixture::{Nats, SECOND, server, start};

/// Forwards connections. `edit` turns each frame of the server into frames with their delays.
pub(crate) async fn proxy(
    nats: &Nats,
    edit: impl Fn(String) -> Vec<(Duration, String)> + Clone + Send + 'static,
) -> NatsConfigBuilder {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, port) = (listener.local_addr().unwrap(), nats.server.port);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward(client, port, edit.clone()));
        }
    });
    NatsConfig::builder(address.to_string(), "orders", "billing")
}

async fn forward(client: TcpStream, port: u16, edit: impl Fn(String) -> Vec<(Duration, String)>) {
    let (mut from_client, mut to_client) = client.into_split();
    let (from_server, mut to_server) = TcpStream::connect(("127.0.0.1", port)).await.unwrap().into_split();
    let (sender, mut frames) = unbounded_channel::<String>();
    tokio::spawn(async move { copy(&mut from_client, &mut to_server).await });
    tokio::spawn(async move {
        while let Some(frame) = frames.recv().await {
            _ = to_client.write_all(frame.as_bytes()).await;
        }
    });
    let (mut from_server, mut frame) = (BufReader::new(from_server), String::new());
    while let Ok(1..) = from_server.read_line(&mut frame).await {
        if let Some(info) = frame.strip_prefix("INFO ") {
            let mut info: Value = serde_json::from_str(info).unwrap();
            info["version"] = "2.15.3".into();
            frame = format!("INFO {info}\r\n");
        } else if let Some(Ok(size)) = frame.split_whitespace().next_back().map(str::parse::<u64>) {
            (&mut from_server).take(size + 2).read_to_string(&mut frame).await.unwrap();
        }
        for (delay, frame) in edit(std::mem::take(&mut frame)) {
            let sender = sender.clone();
            tokio::spawn(async move {
                if !delay.is_zero() {
                    tokio::time::sleep(delay).await;
                }
                sender.send(frame)
            });
        }
    }
}

/// Returns a status message for the subscription of `frame`.
fn status(frame: &str, text: &str) -> (Duration, String) {
    let (subscription, block) = (frame.split(' ').nth(2).unwrap(), format!("NATS/1.0 {text}\r\n\r\n"));
    (Duration::ZERO, format!("HMSG _INBOX.status {subscription} {0} {0}\r\n{block}\r\n", block.len()))
}

#[tokio::test]
async fn message_that_arrives_late_or_after_its_status_is_delivered_once() {
    let case = async |batch: usize, early: Option<&'static str>, delay| {
        let Some(nats) = Nats::start("").await else { return 1 };
        nats.create_consumer(json!({ "max_batch": batch })).await;
        nats.send_numbered(0..1).await;
        let config = proxy(&nats, move |frame| {
            if !frame.contains("$JS.ACK.orders.billing.1.") {
                return vec![(Duration::ZERO, frame)];
            }
            early.map(|text| status(&frame, text)).into_iter().chain([(delay, frame)]).collect()
        });
        let _running = start(config.await, Runs::default().counter());
        nats.until_settled().await;
        nats.deliveries().await
    };
    let deliveries = tokio::join!(
        case(1, Some("409 Batch Completed\r\nNats-Pending-Messages: 0"), Duration::ZERO),
        case(3, Some("409 Message Size Exceeds MaxBytes\r\nNats-Pending-Messages: 2"), Duration::ZERO),
    );
    assert_eq!((deliveries, case(1, None, SECOND / 2).await), ((1, 1), 1));
}

#[tokio::test]
async fn new_leader_is_not_an_outage() {
    let Some(nats) = Nats::start("").await else { return };
    nats.create_consumer(json!({})).await;
    let seen = Runs::default();
    let events = seen.clone();
    let config = proxy(&nats, move |frame| {
        if frame.contains("NATS/1.0 408") {
            events.note("election");
            return vec![status(&frame, "409 Leadership Change")];
        }
        if frame.contains("stream_names_response") {
            events.note("subscription");
        }
        vec![(Duration::ZERO, frame)]
    });
    let running = start(config.await, Runs::default().counter());
    running.until("two elections", || Ok(seen.count("election") >= 2)).await.unwrap();
    assert_eq!(seen.count("subscription"), 1);
}

#[tokio::test]
async fn cluster_without_a_quorum_is_unreachable() {
    let Some(server) = server("") else { return };
    let client = async_nats::connect(server.address()).await.unwrap();
    let mut requests = client.subscribe("$JS.hub.API.>").await.unwrap();
    // The round trip shows that the server has the subscription.
    client.request("$JS.API.INFO", "".into()).await.unwrap();
    let error = r#"{"error":{"err_code":10008,"description":"JetStream system temporarily unavailable"}}"#;
    let respond = async { client.publish(requests.next().await.unwrap().reply.unwrap(), error.into()).await };
    let hub = NatsConnection::new(server.address()).domain("hub");
    let (config, policy) =
        (NatsConfig::builder(hub, "orders", "billing").build().unwrap(), Policy::default());
    let (findings, _) = tokio::join!(check(&config, &policy, None), respond);
    let last = findings.last().unwrap();
    assert!(last.severity == Unreachable && last.found.contains("quorum"), "{last}");
}
