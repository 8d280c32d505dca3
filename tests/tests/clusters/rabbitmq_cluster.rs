//! Three RabbitMQ nodes, with quorum queues whose leaders are killed.

use std::time::Duration;

use anyhow::{Context, Result};
use einmal_app::RabbitMq;
use einmal_app::amqp::Queues;
use einmal_services::rabbitmq::Release;
use einmal_services::{Service, address_or_skip};
use einmal_tests::amqp::{Queue, declare};
use einmal_tests::amqp_broker::DedicatedBroker;
use futures_util::future::try_join_all;
use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable};
use rustix::process::Signal;
use serde::Deserialize;

use crate::ledger::{Ledger, Payment, Publisher, Receipt, Receipts, slow_wait};

const PAYMENTS: &str = "payments";
const RECEIPTS: &str = "receipts";
/// The time after which the publisher tries the next node.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);

async fn connect(address: String) -> Result<Queue> {
    Queue::watch(address, PAYMENTS.to_owned(), Queues::quorum()).await
}

struct Payments {
    addresses: Vec<String>,
    queue: Option<Queue>,
}

impl Publisher for Payments {
    async fn publish(&mut self, payments: &[Payment]) -> Result<()> {
        // The connection is put back only after a success, so a failure leads to the next node.
        let queue = match self.queue.take() {
            Some(queue) => queue,
            None => {
                self.addresses.rotate_left(1);
                let queue = connect(self.addresses[0].clone()).await?;
                // This fails until the service has declared the queue. A node would confirm and discard earlier messages.
                queue.count(PAYMENTS).await?;
                queue
            }
        };
        let mut confirmations = Vec::new();
        for payment in payments {
            let mut headers = FieldTable::default();
            headers.insert("account".into(), AMQPValue::LongString(payment.account.to_string().into()));
            let properties = BasicProperties::default().with_delivery_mode(2).with_headers(headers);
            confirmations.push(queue.send(serde_json::to_vec(payment)?, properties));
        }
        tokio::time::timeout(CONFIRM_TIMEOUT, try_join_all(confirmations)).await??;
        self.queue = Some(queue);
        Ok(())
    }
}

/// A row of `rabbitmqctl list_queues`.
#[derive(Debug, Deserialize)]
struct QueueState {
    name: String,
    leader: String,
    /// The nodes on which a replica is running.
    online: Vec<String>,
    /// The number of ready and unacknowledged messages.
    messages: u64,
}

struct Cluster {
    nodes: Vec<DedicatedBroker>,
    /// The index of a running node, through which the test inspects the cluster.
    observed: usize,
    receipts: Vec<Receipt>,
}

impl Cluster {
    /// Waits until the state of `queue` meets `condition`, and returns that state.
    async fn until_queue(&self, queue: &str, condition: impl Fn(&QueueState) -> bool) -> Result<QueueState> {
        let arguments = ["list_queues", "--formatter=json", "name", "leader", "online", "messages"];
        let mut wait = slow_wait("the state of a queue");
        loop {
            let output = self.nodes[self.observed].control(&arguments).await;
            // During an election the command can fail, or print a row without values.
            let rows = output.iter().flat_map(|text| serde_json::from_str::<Vec<serde_json::Value>>(text));
            let mut states = rows.flatten().flat_map(serde_json::from_value::<QueueState>);
            if let Some(state) = states.find(|state| state.name == queue && condition(state)) {
                return Ok(state);
            }
            wait.sleep().await.with_context(|| format!("{queue}: {output:?}"))?;
        }
    }

    /// Kills the leader of `queue`, and starts it again once the service has worked without it.
    async fn kill_leader(&mut self, ledger: &Ledger, queue: &str) -> Result<()> {
        let killed = self.until_queue(queue, |state| state.online.len() == 3).await?.leader;
        let index = self.nodes.iter().position(|node| node.name() == killed).context("unknown leader")?;
        self.observed = (index + 1) % self.nodes.len();
        ledger.while_busy(|| self.nodes[index].signal(Signal::KILL)).await?;
        self.nodes[index].wait()?;
        for queue in [PAYMENTS, RECEIPTS] {
            let has_other_leader =
                |state: &QueueState| state.leader != killed && state.online.contains(&state.leader);
            let elected = self.until_queue(queue, has_other_leader).await?.leader;
            println!("{killed} was killed, and {elected} leads {queue}");
        }
        ledger.until_progress(self).await?;

        self.nodes[index].run().await?;
        for queue in [PAYMENTS, RECEIPTS] {
            self.until_queue(queue, |state| state.online.len() == 3).await?;
        }
        ledger.until_healthy().await?;
        ledger.until_progress(self).await
    }

    async fn observer(&self) -> Result<Queue> {
        connect(self.nodes[self.observed].direct()).await
    }
}

impl Receipts for Cluster {
    async fn receipts(&mut self) -> Vec<Receipt> {
        for message in self.observer().await.unwrap().take(RECEIPTS).await.unwrap() {
            let message_id = message.properties.message_id().as_ref().unwrap().to_string();
            self.receipts.push(Receipt { message_id, payload: message.data });
        }
        self.receipts.clone()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_leaders_of_quorum_queues_lose_double_and_reorder_nothing() -> Result<()> {
    let test = "rabbitmq_cluster";
    let Some(postgres) = address_or_skip(Service::Postgres, test) else { return Ok(()) };
    let Some(first) = DedicatedBroker::for_test(test, Release::Four, "").await? else { return Ok(()) };
    let (second, third) = (first.add_node().await?, first.add_node().await?);
    let mut cluster = Cluster { nodes: vec![first, second, third], observed: 0, receipts: Vec::new() };
    let addresses: Vec<_> = cluster.nodes.iter().map(DedicatedBroker::direct).collect();
    let mut quorum = FieldTable::default();
    quorum.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
    declare(&addresses[0], RECEIPTS, quorum).await?;

    let rabbitmq = RabbitMq::new(addresses.join(","));
    let consumer =
        rabbitmq.subscribe(PAYMENTS, "ledger").declare_as(Queues::quorum().single_active_consumer());
    let (consumer, publisher) = (consumer.order_by_header("account"), Payments { addresses, queue: None });
    let mut ledger = Ledger::start(&postgres, consumer, rabbitmq.destination(RECEIPTS)?, publisher).await?;
    ledger.until_progress(&mut cluster).await?;

    for queue in [PAYMENTS, RECEIPTS] {
        cluster.kill_leader(&ledger, queue).await?;
    }

    ledger.end_load(&mut cluster).await?;
    cluster.until_queue(PAYMENTS, |state| state.messages == 0).await?;
    ledger.check(&mut cluster).await?;
    // The service has stopped, so a message that it did not acknowledge would be ready again.
    let observer = cluster.observer().await?;
    assert_eq!((observer.count(PAYMENTS).await?, observer.count(&observer.dead_letters()).await?), (0, 0));
    Ok(())
}
