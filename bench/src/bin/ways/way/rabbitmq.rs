//! A filled quorum queue. The hand-written side has Einmal's prefetch count, and ten tasks.

use anyhow::Result;
use einmal_app::RabbitMq;
use einmal_services::Service;
use futures_util::TryStreamExt;
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions, ConfirmSelectOptions,
    QueueDeclareOptions, QueueDeleteOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties};

use crate::input::Payment;
use crate::run::{Run, Side, address, unique_name};
use crate::with_einmal::{consume, ordered};
use crate::{CONCURRENCY, NAME, hand_written};

const PREFETCH: u16 = 256;
const PERSISTENT: u8 = 2;

pub(super) async fn measure(run: &Run<'_>) -> Result<f64> {
    let (url, queue) = (address(Service::RabbitMq)?, unique_name());
    let connection = Connection::connect(&url, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    fill(run, &channel, &queue).await?;
    let rate = match run.side {
        Side::Einmal => {
            run.measure(consume(run, ordered(run, RabbitMq::new(&url).subscribe(&queue, NAME)))).await
        }
        Side::HandWritten => run.measure(by_hand(run, &url, &queue)).await,
    };
    channel.queue_delete(queue.as_str().into(), QueueDeleteOptions::default()).await?;
    connection.close(200, "done".into()).await?;
    rate
}

async fn fill(run: &Run<'_>, channel: &Channel, queue: &str) -> Result<()> {
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
    channel.queue_declare(queue.into(), QueueDeclareOptions::durable(), arguments).await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;
    for message in &run.messages {
        let (options, properties) =
            (BasicPublishOptions::default(), BasicProperties::default().with_delivery_mode(PERSISTENT));
        // The confirmations are awaited together below.
        drop(channel.basic_publish("".into(), queue.into(), options, &message.payload, properties).await?);
    }
    channel.wait_for_confirms().await?;
    Ok(())
}

async fn by_hand(run: &Run<'_>, url: &str, queue: &str) -> Result<()> {
    // RabbitMQ can close a connection whose consumer is cancelled while its quorum queue is being deleted.
    let connection = Connection::connect(url, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    channel.basic_qos(PREFETCH, BasicQosOptions::default()).await?;
    let options = BasicConsumeOptions::default();
    let messages = channel.basic_consume(queue.into(), "".into(), options, FieldTable::default()).await?;
    let parse = |message: &Delivery| Payment::parse(&message.data);
    let ack = async |message: Delivery| anyhow::Ok(message.ack(BasicAckOptions::default()).await.map(drop)?);
    hand_written::consume(&run.pool, CONCURRENCY, messages.map_err(anyhow::Error::from), parse, ack).await
}
