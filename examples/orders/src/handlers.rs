//! The handlers of the three workers, and the destination that prints notices. Each handler writes its data and sends
//! the next message in the transaction that stores the outcome.

use std::io::Write;

use async_trait::async_trait;
use einmal::outbox::Message;
use einmal::relay::{Destination, Outgoing, Undelivered};
use einmal::{Answers, BatchTxHandler, Context, Failure, Reply, SledStore, SledTx, TxHandler};
use einmal_examples::handler::Payment;
use einmal_postgres::{PostgresStore, PostgresTx};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Order {
    payment: Payment,
    /// The payment's Kafka offset. It increases within an account, so the notices show whether the account's messages
    /// stayed in sequence.
    offset: Option<i64>,
}

impl Order {
    /// Returns the outbox message that sends this order to `destination`.
    fn to(&self, destination: &'static str) -> Result<Message, Failure> {
        let account = self.payment.account.to_string();
        // RabbitMQ messages have no key, so the `notify` worker takes its ordering key from this header.
        Ok(Message::to(destination).in_order_of(&account).header("account", &account).json(self)?)
    }
}

/// Inserts an order for each payment, and sends the order on to be shipped.
pub(crate) struct Book;

#[async_trait]
impl BatchTxHandler<PostgresStore> for Book {
    async fn handle(&self, batch: Vec<Context>, tx: &mut PostgresTx) -> Result<Answers, Failure> {
        let (mut ids, mut accounts, mut cents) = (Vec::new(), Vec::new(), Vec::new());
        let book = |context: &Context| {
            let order = Order { payment: context.json()?, offset: context.delivery().position().offset() };
            context.send(order.to("orders")?)?;
            accounts.push(i64::try_from(order.payment.account)?);
            ids.push(order.payment.id);
            cents.push(order.payment.cents);
            Ok(Reply::none())
        };
        let results = batch.iter().map(book).collect();
        let orders = "INSERT INTO shop.orders SELECT * FROM unnest($1::text[], $2::int8[], $3::int8[])";
        tx.execute(orders, &[&ids, &accounts, &cents]).await?;
        Ok(results)
    }
}

/// Inserts a shipment for each order, and sends the order on to be notified.
pub(crate) struct Ship;

#[async_trait]
impl BatchTxHandler<PostgresStore> for Ship {
    async fn handle(&self, batch: Vec<Context>, tx: &mut PostgresTx) -> Result<Answers, Failure> {
        let (mut ids, mut cents) = (Vec::new(), Vec::new());
        let ship = |context: &Context| {
            let order: Order = context.json()?;
            context.send(order.to("shipments")?)?;
            ids.push(order.payment.id);
            cents.push(order.payment.cents);
            Ok(Reply::none())
        };
        let results = batch.iter().map(ship).collect();
        let shipments = "INSERT INTO shop.shipments SELECT * FROM unnest($1::text[], $2::int8[])";
        tx.execute(shipments, &[&ids, &cents]).await?;
        Ok(results)
    }
}

/// Assigns consecutive numbers to each account's parcels, and sends a notice for each parcel.
pub(crate) struct Notify;

#[async_trait]
impl TxHandler<SledStore> for Notify {
    async fn handle(&self, context: Context, tx: &mut SledTx) -> Result<Reply, Failure> {
        let Order { payment: Payment { id, account, .. }, offset } = context.json()?;
        let key = account.to_be_bytes();
        let before = tx.get("parcels", &key)?.map_or(Ok([0; 8]), |count| count.as_ref().try_into())?;
        let nth = u64::from_be_bytes(before) + 1;
        tx.put("parcels", &key, nth.to_be_bytes())?;
        let text =
            format!("account {account}, parcel {nth}: {id} from offset {}", offset.unwrap_or_default());
        context.send(Message::to("notices").in_order_of(key).payload(text))?;
        Ok(Reply::none())
    }
}

/// Prints notices, as a stand-in for a mail server. After a kill, a notice can be delivered again with the same ID.
pub(crate) struct Print;

#[async_trait]
impl Destination for Print {
    async fn deliver(&self, notice: &Outgoing) -> Result<(), Undelivered> {
        let text = String::from_utf8_lossy(notice.payload().map(AsRef::as_ref).unwrap_or_default());
        writeln!(std::io::stdout(), "{} {text}", notice.id()).map_err(Undelivered::down)
    }
}
