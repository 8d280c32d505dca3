//! Measures Einmal's throughput on a standard queue of ElasticMQ, compared with bare loops on the SDK's client; see
//! [`einmal_bench::pull`]. ElasticMQ imitates SQS on loopback, so the rates say nothing about AWS.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use einmal::InvalidSetting;
use einmal_bench::pull::{Args, Queue, run};
use einmal_bench::tracker::{ID_HEADER, Tracker, message_id_for};
use einmal_services::{Service, sqs};
use einmal_sqs::SqsConfig;
use einmal_sqs::aws_sdk_sqs::Client;
use einmal_sqs::aws_sdk_sqs::types::DeleteMessageBatchRequestEntry;
use futures_util::future::join_all;
use tokio::task::JoinSet;

/// The number of concurrent receives, and of concurrent deletes. Einmal has the same limits.
const CONCURRENCY: u8 = 16;
const BATCH: i32 = 10;

struct Sqs(sqs::Queue);

#[async_trait::async_trait]
impl Queue for Sqs {
    type Config = SqsConfig;

    fn config(&self) -> Result<SqsConfig, InvalidSetting> {
        SqsConfig::builder(sqs::client(&self.0.endpoint), &self.0.url)
            .wait_time(Duration::from_secs(1))
            .build()
    }

    async fn consume_bare(&self, tracker: Arc<Tracker>) -> Result<()> {
        let client = sqs::client(&self.0.endpoint);
        let loops =
            (0..CONCURRENCY).map(|_| bare_loop(client.clone(), self.0.url.clone(), Arc::clone(&tracker)));
        JoinSet::from_iter(loops).join_next().await.context("no loop was started")??
    }

    async fn is_settled(&self) -> Result<bool> {
        Ok(self.0.count().await == 0)
    }

    async fn delete(&self) -> Result<()> {
        self.0.delete().await;
        Ok(())
    }
}

/// Receives each batch while the previous one is being deleted.
async fn bare_loop(client: Client, url: String, tracker: Arc<Tracker>) -> Result<()> {
    let mut handled = Vec::new();
    loop {
        let receive = client
            .receive_message()
            .queue_url(&url)
            .max_number_of_messages(BATCH)
            .wait_time_seconds(1)
            .message_attribute_names(ID_HEADER);
        let (received, deleted) =
            tokio::join!(Box::pin(receive.send()), delete(&client, &url, std::mem::take(&mut handled)));
        deleted?;
        for message in received?.messages.unwrap_or_default() {
            let id = sqs::attribute(&message, ID_HEADER).context("a message has no ID")?;
            tracker.handle(id.as_bytes(), message.body().unwrap_or_default().as_bytes());
            let entry = DeleteMessageBatchRequestEntry::builder().id(handled.len().to_string());
            handled.push(entry.set_receipt_handle(message.receipt_handle).build()?);
        }
    }
}

async fn delete(client: &Client, url: &str, entries: Vec<DeleteMessageBatchRequestEntry>) -> Result<()> {
    if !entries.is_empty() {
        let request = client.delete_message_batch().queue_url(url).set_entries(Some(entries));
        let failed = Box::pin(request.send()).await?.failed;
        ensure!(failed.is_empty(), "messages were not deleted: {failed:?}");
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    let messages = args.messages.unwrap_or(10_000);
    let endpoint = Service::Sqs.address().context("no SQS endpoint is set: run `cargo xtask bench sqs`")?;
    let fill = async || {
        let name = format!("throughput-{:016x}", rand::random::<u64>());
        let queue = sqs::Queue::create(&endpoint, &name, &[]).await;
        let message = |number| (message_id_for(number), String::new(), "x".repeat(args.size));
        let share = |first| (u64::from(first)..messages).step_by(CONCURRENCY.into()).map(message);
        join_all((0..CONCURRENCY).map(|first| queue.publish(share(first)))).await;
        Ok(Sqs(queue))
    };
    run(&args, messages, fill).await
}
