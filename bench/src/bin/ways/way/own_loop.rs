//! An application's own Kafka loop, which awaits each message: either `Processor::process`, or its own transaction.

use anyhow::Result;
use einmal_app::kafka::delivery_of;
use einmal_app::{Consumer, Service, handler};
use rdkafka::message::OwnedMessage;

use super::kafka::{PARTITIONS, Topic, parse, store_offset};
use crate::NAME;
use crate::hand_written::Inbox;
use crate::run::{Run, Side};
use crate::with_einmal::{book, inbox, serve_with};

pub(super) async fn measure(run: &Run<'_>) -> Result<f64> {
    let topic = Topic::create(&run.messages, PARTITIONS)?;
    match run.side {
        Side::Einmal => {
            let (consumer, processor) = Consumer::from_loop(NAME);
            let service = Service::builder(inbox(run).await?).consume(consumer.id_at("/id"), handler(book));
            let process = async |message: &OwnedMessage| processor.process(delivery_of(message)).await;
            run.measure(serve_with(service, async |_| own_loop(&topic, &process).await)).await
        }
        Side::HandWritten => {
            let process = async |message: &OwnedMessage| run.pool.book_once(&parse(message)?).await;
            run.measure(own_loop(&topic, &process)).await
        }
    }
}

async fn own_loop(topic: &Topic, process: &impl AsyncFn(&OwnedMessage) -> Result<()>) -> Result<()> {
    let client = topic.client()?;
    loop {
        let message = client.recv().await?.detach();
        process(&message).await?;
        store_offset(&client, &message)?;
    }
}
