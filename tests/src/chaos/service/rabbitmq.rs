//! RabbitMQ 4.2 as the broker of the service. The replicas declare the queue of the payments.

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use einmal_amqp::Queues;
use einmal_services::Service;
use einmal_services::proxy::Proxy;
use einmal_services::rabbitmq::Release;
use futures_util::StreamExt;
use lapin::options::{BasicConsumeOptions, BasicPublishOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Consumer};
use tokio::time::timeout;

use super::broker::{Broker, Receipt};
use super::payment::{ACCOUNT_HEADER, Payment};
use crate::amqp::{Queue, declare};
use crate::amqp_broker::DedicatedBroker;
use crate::running::WAIT_TIMEOUT;

const PAYMENTS: &str = "payments";
const RECEIPTS: &str = "receipts";
/// The payload that the run appends to the receipts, to know when it has read all earlier ones.
const MARKER: &[u8] = b"marker";

pub(super) struct RabbitMq {
    reader: Consumer,
    payments: Queue,
    receipts: Queue,
    // The broker is dropped after its clients.
    broker: DedicatedBroker,
}

impl RabbitMq {
    /// Starts the broker, and declares the queue of the receipts. Returns `None` if RabbitMQ 4.2 is not installed.
    pub(super) async fn start() -> Result<Option<Self>> {
        let Some(broker) = DedicatedBroker::for_test("chaos::service", Release::Four, "").await? else {
            return Ok(None);
        };
        let mut quorum = FieldTable::default();
        quorum.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        declare(&broker.direct(), RECEIPTS, quorum).await?;
        let payments = Queue::watch(broker.direct(), PAYMENTS.to_owned(), Queues::quorum()).await?;
        let receipts = Queue::watch(broker.direct(), RECEIPTS.to_owned(), Queues::quorum()).await?;
        let options = BasicConsumeOptions { no_ack: true, ..BasicConsumeOptions::default() };
        let reader = receipts
            .channel()
            .basic_consume(RECEIPTS.into(), "".into(), options, FieldTable::default())
            .await?;
        Ok(Some(Self { reader, payments, receipts, broker }))
    }
}

#[async_trait(?Send)]
impl Broker for RabbitMq {
    fn names(&self) -> [&str; 2] {
        [PAYMENTS, RECEIPTS]
    }

    async fn link(&self) -> Result<Proxy> {
        Ok(Proxy::start(self.broker.proxy.address().to_string()).await?)
    }

    /// Replicas share their reader's lease only if they name the same nodes, so each link counts as a node of a cluster.
    fn variable(&self, link: &Proxy, others: &[u16]) -> (&'static str, String) {
        let ports = std::iter::once(link.address().port()).chain(others.iter().copied());
        let nodes = Vec::from_iter(ports.map(|port| Service::RabbitMq.address_at("127.0.0.1", port)));
        ("AMQP_URL", nodes.join(","))
    }

    async fn publish(&self, payments: &[Payment]) -> Result<()> {
        let channel = self.payments.channel();
        let mut confirmations = Vec::new();
        for payment in payments {
            let mut headers = FieldTable::default();
            headers.insert(ACCOUNT_HEADER.into(), AMQPValue::LongString(payment.account.to_string().into()));
            let properties = BasicProperties::default().with_delivery_mode(2).with_headers(headers);
            let payload = serde_json::to_vec(payment)?;
            let options = BasicPublishOptions::default();
            confirmations.push(
                channel.basic_publish("".into(), PAYMENTS.into(), options, &payload, properties).await?,
            );
        }
        for confirmation in confirmations {
            ensure!(timeout(WAIT_TIMEOUT, confirmation).await??.is_ack(), "the broker refused a payment");
        }
        Ok(())
    }

    async fn new_receipts(&mut self) -> Result<Vec<Receipt>> {
        self.receipts.send(MARKER.to_vec(), BasicProperties::default()).await?;
        let mut receipts = Vec::new();
        loop {
            let next = timeout(WAIT_TIMEOUT, self.reader.next()).await?;
            let message = next.context("the broker cancelled the reader of the receipts")??;
            if message.data == MARKER {
                return Ok(receipts);
            }
            receipts.push(Receipt {
                message_id: message
                    .properties
                    .message_id()
                    .as_ref()
                    .context("a receipt has no ID")?
                    .to_string(),
                booking: serde_json::from_slice(&message.data)?,
            });
        }
    }

    /// Uses `rabbitmqctl`, because AMQP does not report the messages that are delivered but unacknowledged.
    async fn unsettled(&self) -> Result<usize> {
        let table = self.broker.control(&["list_queues", "--silent", "name", "messages"]).await?;
        let count = table.lines().find_map(|line| line.strip_prefix(PAYMENTS)?.strip_prefix('\t'));
        Ok(count
            .with_context(|| format!("the payments are not among the queues: {table}"))?
            .trim()
            .parse()?)
    }

    async fn dead_letters(&self) -> Result<usize> {
        let is_affected = |payload: &[u8]| {
            serde_json::from_slice(payload).is_ok_and(|payment: Payment| payment.rejection_millis.is_some())
        };
        let dead_letters = self.payments.take(&self.payments.dead_letters()).await?;
        Ok(dead_letters.iter().filter(|dead_letter| !is_affected(&dead_letter.data)).count())
    }
}
