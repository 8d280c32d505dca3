//! Produces payments, some of them more than once.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use einmal_examples::handler::Payment;
use einmal_examples::produce::PaymentArgs;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Confirmation, PublisherConfirm};
use tokio::time::timeout;

use crate::broker::BrokerArgs;

/// The header by which an account's payments can be kept in order.
pub(crate) const ACCOUNT: &str = "account";
const PERSISTENT: u8 = 2;
const BROKER_TIMEOUT: Duration = Duration::from_secs(60);
/// Messages under way; beyond it the oldest is waited for.
const MAX_UNCONFIRMED: usize = 1_000;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
    #[command(flatten)]
    payments: PaymentArgs,
}

pub(crate) async fn run(args: &Args) -> Result<()> {
    // Its settings are checked also where nothing is to be made.
    let config = args.broker.config()?.build()?;
    config.declare_queues(Some(&args.broker.dead_letters())).await?;
    let connection = config.connect().await?;
    let channel = connection.create_channel().await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;

    let mut sent = PendingConfirms::default();
    let produced = args.payments.each(async |payment| {
        sent.push(publish(&channel, config.queue(), &payment).await?);
        if sent.unconfirmed.len() > MAX_UNCONFIRMED { sent.confirm_one().await } else { Ok(()) }
    });
    let produced = produced.await?;
    while !sent.unconfirmed.is_empty() {
        sent.confirm_one().await?;
    }
    let PendingConfirms { lost, .. } = sent;
    let queue = config.queue();
    ensure!(
        lost == 0,
        "the broker did not keep {lost} of {} messages; is there a queue {queue:?}? --declare makes one",
        produced.messages
    );
    connection.close(200, "done".into()).await?;
    args.payments.print(&produced)
}

async fn publish(channel: &Channel, queue: &str, payment: &Payment) -> Result<PublisherConfirm> {
    let payload = serde_json::to_vec(payment)?;
    let mut headers = FieldTable::default();
    headers.insert(ACCOUNT.into(), AMQPValue::LongString(payment.account.to_string().into()));
    let properties = BasicProperties::default()
        .with_message_id(payment.id.as_str().into())
        .with_content_type("application/json".into())
        .with_delivery_mode(PERSISTENT)
        .with_headers(headers);
    // Mandatory: without a queue the broker would drop it, and confirm that.
    let options = BasicPublishOptions { mandatory: true, immediate: false };
    Ok(channel.basic_publish("".into(), queue.into(), options, &payload, properties).await?)
}

/// What was sent, until the broker says that it has it.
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
        // The client can give a returned message to another one's confirmation: their number is right.
        if confirmed.context("the broker confirms nothing")?? != Confirmation::Ack(None) {
            self.lost += 1;
        }
        Ok(())
    }
}
