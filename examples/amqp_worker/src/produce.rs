//! The `produce` command, which publishes payments with duplicates to a queue.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use example_worker_common::handler::Payment;
use example_worker_common::produce::PaymentArgs;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Confirmation, PublisherConfirm};
use tokio::time::timeout;

use crate::broker::BrokerArgs;

/// The header by which the worker can process each account's payments in order.
pub(crate) const ACCOUNT_HEADER: &str = "account";
const PERSISTENT_DELIVERY_MODE: u8 = 2;
const BROKER_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of unconfirmed messages. At the limit, the producer waits for the oldest confirmation.
const MAX_UNCONFIRMED: usize = 1_000;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
    #[command(flatten)]
    payments: PaymentArgs,
}

pub(crate) async fn run(args: &Args) -> Result<()> {
    // Building the configuration validates the settings, even if no queue is declared.
    let config = args.broker.config()?.build()?;
    config.declare_queues(Some(&args.broker.dead_letters())).await?;
    let connection = config.connect().await?;
    let channel = connection.create_channel().await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;

    let mut pending = PendingConfirms::default();
    let produced = args.payments.each(async |payment| {
        pending.push(publish(&channel, config.queue(), &payment).await?);
        if pending.unconfirmed.len() > MAX_UNCONFIRMED { pending.confirm_one().await } else { Ok(()) }
    });
    let produced = produced.await?;
    while !pending.unconfirmed.is_empty() {
        pending.confirm_one().await?;
    }
    let PendingConfirms { lost, .. } = pending;
    let queue = config.queue();
    ensure!(
        lost == 0,
        "the broker did not store {lost} of {} messages; if the queue {queue:?} does not exist, pass --declare",
        produced.messages
    );
    connection.close(200, "done".into()).await?;
    args.payments.print(&produced)
}

async fn publish(channel: &Channel, queue: &str, payment: &Payment) -> Result<PublisherConfirm> {
    let payload = serde_json::to_vec(payment)?;
    let mut headers = FieldTable::default();
    headers.insert(ACCOUNT_HEADER.into(), AMQPValue::LongString(payment.account.to_string().into()));
    let properties = BasicProperties::default()
        .with_message_id(payment.id.as_str().into())
        .with_content_type("application/json".into())
        .with_delivery_mode(PERSISTENT_DELIVERY_MODE)
        .with_headers(headers);
    // Without `mandatory`, the broker would drop and still confirm a message for a queue that does not exist.
    let options = BasicPublishOptions { mandatory: true, immediate: false };
    Ok(channel.basic_publish("".into(), queue.into(), options, &payload, properties).await?)
}

/// The published messages that the broker has not confirmed yet, and the number that it did not store.
#[derive(Default)]
struct PendingConfirms {
    unconfirmed: VecDeque<PublisherConfirm>,
    lost: u64,
}

impl PendingConfirms {
    fn push(&mut self, confirm: PublisherConfirm) {
        self.unconfirmed.push_back(confirm);
    }

    async fn confirm_one(&mut self) -> Result<()> {
        let Some(confirm) = self.unconfirmed.pop_front() else { return Ok(()) };
        let confirmed = timeout(BROKER_TIMEOUT, confirm).await;
        // lapin can attach a returned message to the confirmation of another message, but the total count is correct.
        if confirmed.context("timed out waiting for the broker's confirmation")?? != Confirmation::Ack(None) {
            self.lost += 1;
        }
        Ok(())
    }
}
