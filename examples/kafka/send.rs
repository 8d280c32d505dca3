//! Sends the same payment twice to the topic `payments`, which the broker creates if it is missing.

use std::{env::var, time::Duration};

use anyhow::{Context, Result};
use einmal_app::kafka::rdkafka::ClientConfig;
use einmal_app::kafka::rdkafka::producer::{FutureProducer, FutureRecord};

const PAYMENT: &str = r#"{"id": "p1", "account": 7, "cents": 100}"#;

#[tokio::main]
async fn main() -> Result<()> {
    let brokers = var("KAFKA_BROKERS").or(var("EINMAL_KAFKA_BROKERS")).context("set KAFKA_BROKERS")?;
    let producer: FutureProducer =
        ClientConfig::new().set("bootstrap.servers", &brokers).set("message.timeout.ms", "30000").create()?;
    for _ in 0..2 {
        let sent =
            producer.send(FutureRecord::to("payments").key("7").payload(PAYMENT), Duration::ZERO).await;
        sent.map_err(|(error, _)| error).with_context(|| format!("can't send to Kafka at {brokers}"))?;
        println!("sent {PAYMENT}");
    }
    Ok(())
}
