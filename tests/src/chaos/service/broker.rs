//! The interface through which a run uses Kafka or RabbitMQ. The run's own clients bypass the replicas' proxies.

use anyhow::Result;
use async_trait::async_trait;
use einmal_services::proxy::Proxy;

use super::payment::{Booking, Payment};

/// An outgoing message, as it has arrived on the broker.
pub(super) struct Receipt {
    pub(super) message_id: String,
    pub(super) booking: Booking,
}

/// A dedicated broker with a topic or queue for the payments, and another for the receipts.
#[async_trait(?Send)]
pub(super) trait Broker {
    /// Returns the names of the payments' and the receipts' topics or queues.
    fn names(&self) -> [&str; 2];

    /// Starts the proxy for one replica.
    async fn link(&self) -> Result<Proxy>;

    /// Returns the environment variable that makes a replica connect through `link`. `others` are the ports of the other
    /// replicas' links.
    fn variable(&self, link: &Proxy, others: &[u16]) -> (&'static str, String);

    /// Publishes the payments in this order, and waits until the broker has confirmed them.
    async fn publish(&self, payments: &[Payment]) -> Result<()>;

    /// Returns all receipts that have arrived since the last call. Those of one account are in the broker's order.
    async fn new_receipts(&mut self) -> Result<Vec<Receipt>>;

    /// Returns the number of payments that are not yet acknowledged or committed.
    async fn unsettled(&self) -> Result<usize>;

    /// Returns the number of dead letters on the broker, apart from those of a bad deploy. A redrive removes only the
    /// store's copy of those.
    async fn dead_letters(&self) -> Result<usize>;
}
