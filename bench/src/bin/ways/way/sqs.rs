//! A filled queue on ElasticMQ, which is a FIFO queue for the hot keys. The hand-written side has ten loops, each of
//! which receives up to ten messages, books them one after another, and deletes them.

use anyhow::{Result, ensure};
use einmal_app::Sqs;
use einmal_services::Service;
use einmal_services::sqs::Queue;
use einmal_sqs::aws_sdk_sqs::types::DeleteMessageBatchRequestEntry;
use sqlx::PgPool;

use crate::hand_written::{Inbox, run_tasks};
use crate::input::{Input, Message, Payment};
use crate::run::{Run, Side, address, unique_name};
use crate::with_einmal::consume;
use crate::{CONCURRENCY, NAME};

pub(super) async fn measure(run: &Run<'_>) -> Result<f64> {
    let name = unique_name() + if run.is_ordered() { ".fifo" } else { "" };
    let queue = Queue::create(&address(Service::Sqs)?, &name, &[]).await;
    let entry = |Message { payment, payload }: &Message| {
        (String::new(), payment.account.to_string(), String::from_utf8_lossy(payload).into_owned())
    };
    // A request can have 256 KiB.
    for batch in run.messages.chunks(if run.input == Input::Large { 2 } else { 10 }) {
        queue.publish(batch.iter().map(entry)).await;
    }
    let rate = match run.side {
        Side::Einmal => {
            run.measure(consume(run, Sqs::new(queue.client.clone()).subscribe(&queue.url, NAME))).await
        }
        Side::HandWritten => {
            run.measure(run_tasks((0..CONCURRENCY).map(|_| by_hand(queue.clone(), run.pool.clone())))).await
        }
    };
    queue.delete().await;
    rate
}

async fn by_hand(queue: Queue, pool: PgPool) -> Result<()> {
    let Queue { client, url, .. } = queue;
    loop {
        let receive =
            client.receive_message().queue_url(&url).max_number_of_messages(10).wait_time_seconds(1);
        let mut entries = Vec::new();
        for message in Box::pin(receive.send()).await?.messages.unwrap_or_default() {
            let payment = Payment::parse(message.body().unwrap_or_default().as_bytes())?;
            pool.book_once(&payment).await?;
            let entry = DeleteMessageBatchRequestEntry::builder().id(entries.len().to_string());
            entries.push(entry.set_receipt_handle(message.receipt_handle).build()?);
        }
        if !entries.is_empty() {
            let delete = client.delete_message_batch().queue_url(&url).set_entries(Some(entries));
            let failed = Box::pin(delete.send()).await?.failed;
            ensure!(failed.is_empty(), "messages were not deleted: {failed:?}");
        }
    }
}
