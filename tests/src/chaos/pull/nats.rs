//! A durable consumer on a dedicated NATS server.

use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::Result;
use async_trait::async_trait;
use einmal::{Clock, SystemClock};
use einmal_nats::async_nats::jetstream::consumer::{PullConsumer, pull};
use einmal_nats::async_nats::jetstream::{self, stream};
use einmal_nats::async_nats::{ConnectOptions, HeaderMap};
use einmal_services::nats::Server;
use einmal_services::proxy::Proxy;

use super::{DEADLINE, Message, Queue};
use crate::inbox_worker::Source;
use crate::running::{POLL_INTERVAL, WAIT_TIMEOUT};

const STREAM: &str = "orders";
const CONSUMER: &str = "billing";

/// A stream on disk, with a subject for each group.
#[derive(Debug)]
pub struct Nats {
    server: Mutex<Server>,
    proxy: Proxy,
    jetstream: jetstream::Context,
    consumer: PullConsumer,
}

impl Nats {
    /// Starts the server `program`, and creates the stream and its consumer.
    ///
    /// # Errors
    /// If the server does not start or respond.
    pub async fn start(program: &Path) -> Result<Self> {
        let server = Server::start(program, "")?;
        let proxy = Proxy::start(format!("127.0.0.1:{}", server.port)).await?;
        let options = || ConnectOptions::new().reconnect_delay_callback(|_| 5 * POLL_INTERVAL);
        let mut jetstream = jetstream::new(retry(|| Box::pin(options().connect(server.address()))).await?);
        jetstream.set_timeout(DEADLINE);
        let config = stream::Config {
            name: STREAM.into(),
            subjects: vec![format!("{STREAM}.*")],
            ..Default::default()
        };
        let stream = retry(|| jetstream.create_stream(config.clone())).await?;
        let config =
            pull::Config { durable_name: Some(CONSUMER.into()), ack_wait: DEADLINE, ..Default::default() };
        let consumer = retry(|| stream.create_consumer(config.clone())).await?;
        Ok(Self { server: Mutex::new(server), proxy, jetstream, consumer })
    }
}

/// Repeats a request while the server is unavailable.
async fn retry<T, E, F: Future<Output = Result<T, E>>>(request: impl Fn() -> F) -> Result<T, E> {
    let end = SystemClock.monotonic() + WAIT_TIMEOUT;
    loop {
        match request().await {
            Err(_) if SystemClock.monotonic() < end => {}
            result => return result,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[async_trait]
impl Queue for Nats {
    fn name(&self) -> &'static str {
        "nats"
    }

    fn proxy(&self) -> &Proxy {
        &self.proxy
    }

    fn source(&self) -> Source {
        let address = format!("nats://{}", self.proxy.address());
        Source::Nats { address, stream: STREAM.into(), consumer: CONSUMER.into() }
    }

    fn server(&self) -> Option<MutexGuard<'_, Server>> {
        Some(self.server.lock().unwrap_or_else(PoisonError::into_inner))
    }

    async fn publish(&self, messages: &[Message]) -> Result<()> {
        let publish = || async {
            let mut acks = Vec::new();
            for Message { id, group } in messages {
                // With `Nats-Msg-Id`, the stream would drop the duplicates before a worker sees them.
                let mut headers = HeaderMap::new();
                headers.insert("message-id", id.as_str());
                let ack =
                    self.jetstream.publish_with_headers(format!("{STREAM}.{group}"), headers, "{}".into());
                acks.push(ack.await?.into_future());
            }
            futures_util::future::try_join_all(acks).await
        };
        retry(publish).await?;
        Ok(())
    }

    async fn unsettled(&self) -> Result<usize> {
        let info = retry(|| self.consumer.get_info()).await?;
        Ok(usize::try_from(info.num_pending)? + info.num_ack_pending)
    }
}
