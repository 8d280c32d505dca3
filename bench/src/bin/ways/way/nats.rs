//! A filled JetStream stream on a new NATS server. The hand-written side has a durable pull consumer, and ten tasks.

use anyhow::{Context, Result};
use einmal_app::Nats;
use einmal_nats::async_nats::connect;
use einmal_nats::async_nats::jetstream::consumer::pull;
use einmal_nats::async_nats::jetstream::stream::Stream;
use einmal_nats::async_nats::jetstream::{self, Message};
use einmal_services::nats::{Server, program};
use futures_util::TryStreamExt;

use crate::input::Payment;
use crate::run::{Run, Side};
use crate::with_einmal::{consume, ordered};
use crate::{CONCURRENCY, NAME, hand_written};

pub(super) async fn measure(run: &Run<'_>) -> Result<f64> {
    let server = Server::start(&program().context("NATS is not installed: run `cargo xtask setup`")?, "")?;
    let jetstream = jetstream::new(Box::pin(connect(server.address())).await?);
    let stream = jetstream.create_stream(NAME).await?;
    // The messages have no `Nats-Msg-Id`, with which the server would drop the duplicates.
    for message in &run.messages {
        jetstream.publish(NAME, message.payload.clone()).await?.await?;
    }
    match run.side {
        Side::Einmal => {
            run.measure(consume(run, ordered(run, Nats::new(server.address()).subscribe(NAME, NAME)))).await
        }
        Side::HandWritten => run.measure(by_hand(run, &stream)).await,
    }
}

async fn by_hand(run: &Run<'_>, stream: &Stream) -> Result<()> {
    let config = pull::Config { durable_name: Some(NAME.to_owned()), ..Default::default() };
    let consumer = stream.create_consumer(config).await?;
    let messages = consumer.messages().await?.map_err(anyhow::Error::from);
    let parse = |message: &Message| Payment::parse(&message.payload);
    let ack = async |message: Message| message.ack().await.map_err(anyhow::Error::from_boxed);
    hand_written::consume(&run.pool, CONCURRENCY, messages, parse, ack).await
}
