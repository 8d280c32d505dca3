//! A queue on ElasticMQ, an imitation of SQS. That server is never killed, because it holds its messages in memory.

use anyhow::Result;
use async_trait::async_trait;
use einmal_services::proxy::Proxy;
use einmal_services::sqs;

use super::{DEADLINE, Message, Queue};
use crate::inbox_worker::Source;

/// A standard or FIFO queue.
#[derive(Debug)]
pub struct Sqs {
    queue: sqs::Queue,
    proxy: Proxy,
}

impl Sqs {
    /// Creates a standard queue and a FIFO queue at a loopback `endpoint`.
    ///
    /// # Errors
    /// If there is no free port for a proxy.
    pub async fn standard_and_fifo(endpoint: &str) -> Result<[Self; 2]> {
        Ok([Self::create(endpoint, "").await?, Self::create(endpoint, ".fifo").await?])
    }

    async fn create(endpoint: &str, suffix: &str) -> Result<Self> {
        let (name, seconds) = (format!("chaos-{:016x}{suffix}", rand::random::<u64>()), DEADLINE.as_secs());
        let queue = sqs::Queue::create(endpoint, &name, &[("VisibilityTimeout", &seconds.to_string())]).await;
        let proxy = Proxy::start(endpoint.trim_start_matches("http://").trim_end_matches('/')).await?;
        Ok(Self { queue, proxy })
    }
}

#[async_trait]
impl Queue for Sqs {
    fn name(&self) -> &'static str {
        if self.is_fifo() { "sqs_fifo" } else { "sqs_standard" }
    }

    fn proxy(&self) -> &Proxy {
        &self.proxy
    }

    fn source(&self) -> Source {
        Source::Sqs { endpoint: format!("http://{}", self.proxy.address()), queue: self.queue.name.clone() }
    }

    fn is_fifo(&self) -> bool {
        self.queue.name.ends_with(".fifo")
    }

    async fn publish(&self, messages: &[Message]) -> Result<()> {
        let entries =
            messages.iter().map(|Message { id, group }| (id.clone(), group.clone(), "{}".to_owned()));
        self.queue.publish(Vec::from_iter(entries)).await;
        Ok(())
    }

    async fn unsettled(&self) -> Result<usize> {
        Ok(self.queue.count().await)
    }
}
