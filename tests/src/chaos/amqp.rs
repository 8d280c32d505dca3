//! RabbitMQ, with one queue.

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
use crate::amqp_broker::OwnBroker;
use crate::proxy::Proxy;

/// The broker and its queue.
#[allow(missing_debug_implementations, reason = "the client has none")]
pub struct RabbitMq {
    broker: OwnBroker,
    queue: String,
    kind: Queues,
}

impl RabbitMq {
    /// Starts it, with a queue of this kind; `None` where a broker of its own can't be had.
    ///
    /// # Errors
    /// When it does not start.
    pub async fn start(kind: Queues) -> Result<Option<Self>> {
        let Some(broker) = OwnBroker::start().await? else { return Ok(None) };
        let queue = Queue::on(broker.direct(), "chaos", kind.clone()).await?.name;
        Ok(Some(Self { broker, queue, kind }))
    }

    /// A look at the queue over a connection of its own: the broker comes and goes.
    async fn connect(&self) -> Result<Queue> {
        Queue::watch(self.broker.direct(), self.queue.clone(), self.kind.clone()).await
    }
}

#[async_trait]
impl Broker for RabbitMq {
    fn source(&self) -> String {
        format!("{}?heartbeat=2#{}", self.broker.address(), self.queue)
    }

    /// Each message until the broker has confirmed it, so that some come twice.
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
                        // A broker that stands still is given up soon.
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

    /// It does not tell what is acknowledged: what is missing shows at the end, and what is left too.
    async fn check(&self, ledger: &mut Ledger) -> Result<()> {
        ledger.read()
    }

    /// All, once nothing waits in the queue.
    async fn done(&self, produced: usize, ledger: &Ledger) -> usize {
        let left = async { self.connect().await?.count(&self.queue).await };
        match left.await {
            Ok(0) => ledger.settled(),
            _ => ledger.settled().min(produced.saturating_sub(1)),
        }
    }

    async fn dead_letters(&self) -> Result<Vec<(String, String)>> {
        let queue = self.connect().await?;
        queue.until_empty().await.context("messages came back after the last worker had ended")?;
        let arrived = queue.take(&queue.dead_letters()).await?;
        let ids = arrived.iter().map(|dead_letter| {
            let headers = dead_letter.properties.headers().as_ref().context("a letter without headers")?;
            let header = |name: &str| match headers.inner().get(name) {
                Some(AMQPValue::LongString(text)) => {
                    Some(String::from_utf8_lossy(text.as_bytes()).into_owned())
                }
                _ => None,
            };
            let id = header("einmal-id").context("a letter without an id")?;
            Ok((id, header("einmal-letter-id").context("a letter without its own id")?))
        });
        ids.collect()
    }
}
