//! RabbitMQ as the broker of a chaos run.

use std::time::Duration;

use anyhow::{Context, Result};
use async_trait::async_trait;
use einmal_amqp::Queues;
use lapin::types::AMQPValue;
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use super::broker::Broker;
use super::ledger::Ledger;
use super::producer::Producer;
use crate::amqp::Queue;
use crate::amqp_broker::DedicatedBroker;
use einmal_services::proxy::Proxy;

/// A dedicated broker with one queue.
#[allow(missing_debug_implementations, reason = "the client does not implement Debug")]
pub struct RabbitMq {
    broker: DedicatedBroker,
    queue: String,
    kind: Queues,
}

impl RabbitMq {
    /// Starts the broker and declares a queue of this type. Returns `None` if RabbitMQ is not installed.
    ///
    /// # Errors
    /// If the broker does not start.
    pub async fn start(kind: Queues) -> Result<Option<Self>> {
        let Some(broker) = DedicatedBroker::start().await? else { return Ok(None) };
        let queue = Queue::on(broker.direct(), "chaos", kind.clone()).await?.name;
        Ok(Some(Self { broker, queue, kind }))
    }

    /// Opens a new connection to the queue, because a broker restart breaks older ones.
    async fn connect(&self) -> Result<Queue> {
        Queue::watch(self.broker.direct(), self.queue.clone(), self.kind.clone()).await
    }
}

#[async_trait]
impl Broker for RabbitMq {
    fn source(&self) -> String {
        format!("{}?heartbeat=2#{}", self.broker.address(), self.queue)
    }

    /// Resends each message until the broker confirms it, so some messages are published twice.
    fn produce(&self, per_second: usize) -> Result<Producer> {
        let (address, name, kind) = (self.broker.direct(), self.queue.clone(), self.kind.clone());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Producer::start(move |pace| {
            let mut queue: Option<Queue> = None;
            while let Some(numbers) = pace.next(per_second, Duration::from_millis(100)) {
                runtime.block_on(async {
                    loop {
                        let sent = async {
                            let open = match queue.take() {
                                Some(queue) => queue,
                                None => Queue::watch(address.clone(), name.clone(), kind.clone()).await?,
                            };
                            open.publish(numbers.clone()).await?;
                            anyhow::Ok(open)
                        };
                        // Reconnect after a short time if the broker hangs.
                        if let Ok(Ok(open)) = timeout(Duration::from_secs(5), sent).await {
                            queue = Some(open);
                            return;
                        }
                        sleep(Duration::from_millis(200)).await;
                    }
                });
            }
            Ok(())
        }))
    }

    fn proxy(&self) -> &Proxy {
        &self.broker.proxy
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        self.broker.signal(signal)
    }

    fn wait(&mut self) -> Result<()> {
        self.broker.wait()
    }

    async fn run(&mut self) -> Result<()> {
        self.broker.run().await
    }

    /// Only updates the ledger, because RabbitMQ does not report which messages were acknowledged. Lost and leftover
    /// messages are detected at the end of the run.
    async fn check(&self, ledger: &mut Ledger) -> Result<()> {
        ledger.read()
    }

    /// Returns the number of settled messages, but keeps it below `produced` until the queue is empty too.
    async fn done(&self, produced: usize, ledger: &Ledger) -> usize {
        let left = async { self.connect().await?.count(&self.queue).await };
        match left.await {
            Ok(0) => ledger.settled(),
            _ => ledger.settled().min(produced.saturating_sub(1)),
        }
    }

    async fn dead_letters(&self) -> Result<Vec<(String, String)>> {
        let queue = self.connect().await?;
        queue.until_empty().await.context("messages were requeued after the last worker had exited")?;
        let arrived = queue.take(&queue.dead_letters()).await?;
        let ids = arrived.iter().map(|dead_letter| {
            let headers =
                dead_letter.properties.headers().as_ref().context("a dead letter has no headers")?;
            let header = |name: &str| match headers.inner().get(name) {
                Some(AMQPValue::LongString(text)) => {
                    Some(String::from_utf8_lossy(text.as_bytes()).into_owned())
                }
                _ => None,
            };
            let id = header("einmal-id").context("a dead letter has no message ID")?;
            Ok((id, header("einmal-letter-id").context("a dead letter has no dead-letter ID")?))
        });
        ids.collect()
    }
}
