//! The handlers of the three workers, and the destination that prints notices. Each handler writes its data and sends
//! the next message in the transaction that stores the outcome.

use std::io::Write;

use anyhow::Result;
use async_trait::async_trait;
use einmal::SledTx;
use einmal::relay::{Destination, Outgoing, Undelivered};
use einmal_app::postgres::PostgresTx;
use einmal_app::{Context, Json, Message, Sender};
use einmal_examples::handler::Payment;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
pub(crate) struct Order {
    payment: Payment,
    /// The payment's Kafka offset. It increases within an account, so the notices show whether the account's messages
    /// stayed in sequence.
    offset: Option<i64>,
}

impl Order {
    /// Returns the outbox message that sends this order to `destination`.
    fn to(&self, destination: &'static str) -> Result<Message> {
        let account = self.payment.account.to_string();
        // RabbitMQ messages have no key, so the `notify` worker takes its ordering key from this header.
        Ok(Message::to(destination).in_order_of(&account).header("account", &account).json(self)?)
    }
}

/// Inserts an order for each payment, and sends the order on to be shipped.
pub(crate) async fn book(batch: Vec<(Json<Payment>, Context)>, tx: &mut PostgresTx) -> Result<()> {
    let mut ids = Vec::new();
    let mut accounts = Vec::new();
    let mut cents = Vec::new();
    for (Json(payment), context) in batch {
        let order = Order { payment, offset: context.delivery().position().offset() };
        context.send(order.to("orders")?)?;
        accounts.push(i64::try_from(order.payment.account)?);
        ids.push(order.payment.id);
        cents.push(order.payment.cents);
    }
    let orders = "INSERT INTO shop.orders SELECT * FROM unnest($1::text[], $2::int8[], $3::int8[])";
    tx.execute(orders, &[&ids, &accounts, &cents]).await?;
    Ok(())
}

/// Inserts a shipment for each order, and sends the order on to be notified.
pub(crate) async fn ship(batch: Vec<(Json<Order>, Sender)>, tx: &mut PostgresTx) -> Result<()> {
    let mut ids = Vec::new();
    let mut cents = Vec::new();
    for (Json(order), out) in batch {
        out.send(order.to("shipments")?)?;
        ids.push(order.payment.id);
        cents.push(order.payment.cents);
    }
    let shipments = "INSERT INTO shop.shipments SELECT * FROM unnest($1::text[], $2::int8[])";
    tx.execute(shipments, &[&ids, &cents]).await?;
    Ok(())
}

/// Assigns consecutive numbers to each account's parcels, and sends a notice for each parcel.
pub(crate) async fn notify(Json(order): Json<Order>, out: Sender, tx: &mut SledTx) -> Result<()> {
    let Order { payment: Payment { id, account, .. }, offset } = order;
    let key = account.to_be_bytes();
    let before = tx.get("parcels", &key)?.map_or(Ok([0; 8]), |count| count.as_ref().try_into())?;
    let nth = u64::from_be_bytes(before) + 1;
    tx.put("parcels", &key, nth.to_be_bytes())?;
    let text = format!("account {account}, parcel {nth}: {id} from offset {}", offset.unwrap_or_default());
    out.send(Message::to("notices").in_order_of(key).payload(text))?;
    Ok(())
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
