//! A burst with QoS 1 on a new Mosquitto, with a topic for each key. Einmal stores each message before it acknowledges
//! it. The hand-written side has a persistent session and ten tasks, and acknowledges a message after its commit.

use anyhow::{Context, Result};
use einmal_app::Mqtt;
use einmal_services::mosquitto::{Server, program};
use futures_util::stream::try_unfold;
use rumqttc::{
    AckMode, AsyncClient, Event, EventLoop, MqttOptions, Packet, Publish, PublishOptions, QoS, SessionMode,
};

use crate::input::{Message, Payment};
use crate::run::{POLL_INTERVAL, Run, Side};
use crate::{CONCURRENCY, NAME, hand_written, with_einmal};

const HOST: &str = "127.0.0.1";
const FILTER: &str = "payments/#";
/// The broker drops nothing, and logs subscriptions besides its start.
const SETTINGS: &str =
    "max_queued_messages 0\nset_tcp_nodelay true\nlog_type error\nlog_type information\nlog_type subscribe";
/// The number of unacknowledged messages, as in Einmal.
const RECEIVE_MAXIMUM: u16 = 256;
const CLIENT_CAPACITY: usize = 1024;

pub(super) async fn measure(run: &Run<'_>) -> Result<f64> {
    let server =
        Server::start(&program().context("Mosquitto is not installed: run `cargo xtask setup`")?, SETTINGS)?;
    let consume = Box::pin(async {
        match run.side {
            Side::Einmal => {
                with_einmal::consume(run, Mqtt::new(server.address()).subscribe(FILTER, NAME)).await
            }
            Side::HandWritten => by_hand(run, server.port).await,
        }
    });
    run.measure(async { tokio::try_join!(consume, Box::pin(publish(run, &server))).map(drop) }).await
}

async fn publish(run: &Run<'_>, server: &Server) -> Result<()> {
    // The broker delivers only what is published after the subscription.
    while !server.log().contains(FILTER) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let options = MqttOptions::new("publisher", (HOST, server.port));
    let (client, events) = AsyncClient::builder(options).capacity(CLIENT_CAPACITY).build();
    let send = async {
        for Message { payment, payload } in &run.messages {
            let topic = format!("payments/{}", payment.account);
            client.publish(topic, payload.clone(), PublishOptions::at_least_once()).await?;
        }
        anyhow::Ok(())
    };
    // Nothing arrives, but polling the connection sends the messages.
    tokio::try_join!(send, next_message(events)).map(drop)
}

async fn by_hand(run: &Run<'_>, port: u16) -> Result<()> {
    let mut options = MqttOptions::new(NAME, (HOST, port));
    options.set_session_mode(SessionMode::Persistent).set_ack_mode(AckMode::Manual);
    options.set_receive_maximum(Some(RECEIVE_MAXIMUM)).set_max_packet_size(Some(1 << 20));
    let (client, events) = AsyncClient::builder(options).capacity(CLIENT_CAPACITY).build();
    client.subscribe(FILTER, QoS::AtLeastOnce).await?;
    let parse = |message: &Publish| Payment::parse(&message.payload);
    let ack = async |message: Publish| anyhow::Ok(client.ack(&message).await?);
    hand_written::consume(&run.pool, CONCURRENCY, try_unfold(events, next_message), parse, ack).await
}

async fn next_message(mut events: EventLoop) -> Result<Option<(Publish, EventLoop)>> {
    loop {
        if let Event::Incoming(Packet::Publish(message)) = Box::pin(events.poll()).await? {
            return Ok(Some((message, events)));
        }
    }
}
