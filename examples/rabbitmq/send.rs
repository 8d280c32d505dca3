//! Sends the same payment twice to the queue `payments`, or to the one that `QUEUE` names.

use std::env::var;

use anyhow::{Context, Result, ensure};
use einmal_app::amqp::lapin::options::BasicPublishOptions;
use einmal_app::amqp::lapin::{BasicProperties, Connection};

const PAYMENT: &str = r#"{"id": "p1", "account": "ada", "cents": 100}"#;

#[tokio::main]
async fn main() -> Result<()> {
    let url = var("AMQP_URL").or(var("EINMAL_AMQP_URL")).context("set AMQP_URL")?;
    let queue = var("QUEUE").unwrap_or_else(|_| "payments".into());
    let connection =
        Connection::connect(&url, Default::default()).await.context("can't connect to RabbitMQ")?;
    let channel = connection.create_channel().await?;
    channel.confirm_select(Default::default()).await?;
    for _ in 0..2 {
        let mandatory = BasicPublishOptions { mandatory: true, ..Default::default() };
        let key = queue.as_str().into();
        let persistent = BasicProperties::default().with_delivery_mode(2);
        let confirm =
            channel.basic_publish("".into(), key, mandatory, PAYMENT.as_bytes(), persistent).await?.await?;
        ensure!(confirm.is_ack(), "RabbitMQ refused the payment");
        ensure!(confirm.take_message().is_none(), "there is no queue {queue}: start the example first");
        println!("sent {PAYMENT}");
    }
    Ok(connection.close(200, "done".into()).await?)
}
