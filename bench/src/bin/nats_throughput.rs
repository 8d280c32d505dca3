//! Measures Einmal's throughput on a dedicated NATS server, compared with a bare async-nats loop. The stream is on
//! disk and is filled once. Each measurement reads it with a new durable consumer; see [`einmal_bench::pull`].

use std::sync::Arc;

use anyhow::{Context, Result};
use clap::Parser;
use einmal::InvalidSetting;
use einmal_bench::pull::{Args, Queue, run};
use einmal_bench::tracker::{Tracker, message_id_for};
use einmal_nats::NatsConfig;
use einmal_nats::async_nats::header::NATS_MESSAGE_ID;
use einmal_nats::async_nats::jetstream::consumer::{PullConsumer, pull};
use einmal_nats::async_nats::jetstream::{self, stream};
use einmal_nats::async_nats::{HeaderMap, connect};
use einmal_services::nats::{Server, program};
use futures_util::{StreamExt, TryStreamExt};

const STREAM: &str = "throughput";
const CONSUMER: &str = "bench";
/// The size of a pull request, as in Einmal. The client sends the next one when half of a batch has arrived.
const BATCH: usize = 256;
/// The limit of a consumer that Einmal creates.
const MAX_ACK_PENDING: i64 = 20_000;

struct Nats {
    address: String,
    stream: stream::Stream,
}

#[async_trait::async_trait]
impl Queue for Nats {
    type Config = NatsConfig;

    fn config(&self) -> Result<NatsConfig, InvalidSetting> {
        NatsConfig::builder(&self.address, STREAM, CONSUMER).build()
    }

    async fn consume_bare(&self, tracker: Arc<Tracker>) -> Result<()> {
        let jetstream = jetstream::new(Box::pin(connect(&self.address)).await?);
        let consumer: PullConsumer = jetstream.get_consumer_from_stream(CONSUMER, STREAM).await?;
        let mut messages = consumer.stream().max_messages_per_batch(BATCH).messages().await?;
        while let Some(message) = messages.try_next().await? {
            let id = message.headers.as_ref().and_then(|headers| headers.get(NATS_MESSAGE_ID));
            tracker.handle(id.context("a message has no ID")?.as_str().as_bytes(), &message.payload);
            // This does not wait for the server, and the client writes acknowledgements in batches.
            message.ack().await.map_err(anyhow::Error::from_boxed)?;
        }
        Ok(())
    }

    async fn is_settled(&self) -> Result<bool> {
        let info = self.stream.consumer_info(CONSUMER).await?;
        Ok(info.num_pending == 0 && info.num_ack_pending == 0)
    }

    async fn delete(&self) -> Result<()> {
        self.stream.delete_consumer(CONSUMER).await?;
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    let messages = args.messages.unwrap_or(200_000);
    let server = Server::start(&program().context("no nats-server: run `cargo xtask setup`")?, "")?;
    let client = Box::pin(connect(server.address())).await?;
    println!("nats-server {}", client.server_info().version);
    let jetstream = jetstream::new(client);
    let stream = jetstream.create_stream(STREAM).await?;
    let publish = async |number| {
        let mut headers = HeaderMap::new();
        headers.insert(NATS_MESSAGE_ID, message_id_for(number));
        jetstream.publish_with_headers(STREAM, headers, vec![b'x'; args.size].into()).await?.await.map(drop)
    };
    futures_util::stream::iter(0..messages).map(publish).buffer_unordered(BATCH).try_collect::<()>().await?;
    let new_consumer = async || {
        let durable_name = Some(CONSUMER.to_owned());
        stream
            .create_consumer(pull::Config {
                durable_name,
                max_ack_pending: MAX_ACK_PENDING,
                ..Default::default()
            })
            .await?;
        Ok(Nats { address: server.address(), stream: stream.clone() })
    };
    run(&args, messages, new_consumer).await
}
