//! The baseline: a hand-written inbox with one task and one connection per partition, prepared statements, and a
//! table of processed IDs.
//!
//! Unlike Einmal, it has no leases, fingerprints, results or attempt counts, and its IDs never expire.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, bail};
use einmal_postgres::tokio_postgres::Client;
use rdkafka::Message;
use rdkafka::consumer::{Consumer, StreamConsumer};
use rdkafka::message::Headers;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::{BOOK, BOOK_MANY, Measurement, PARTITIONS, Run};

const INSERT_ID: &str = "INSERT INTO public.seen VALUES ($1) ON CONFLICT DO NOTHING";
const INSERT_IDS: &str =
    "INSERT INTO public.seen SELECT unnest($1::text[]) ON CONFLICT DO NOTHING RETURNING id";

struct Record {
    id: String,
    payload: Vec<u8>,
    offset: i64,
}

/// Consumes the topic with up to `max_batch` messages per transaction.
pub(crate) async fn run(run: &Run<'_>, max_batch: usize) -> Result<Measurement> {
    let mut consumer_config = run.consumer_config.clone();
    consumer_config.set("enable.auto.offset.store", "false").set("auto.commit.interval.ms", "100");
    let consumer: Arc<StreamConsumer> = Arc::new(consumer_config.create()?);
    consumer.subscribe(&[run.topic])?;
    let (settled, mut tasks, mut partitions) = (Arc::new(AtomicU64::new(0)), JoinSet::new(), Vec::new());
    for partition in 0..PARTITIONS {
        // The channel is unbounded, so that a slow partition does not block the others.
        let (sender, records) = mpsc::unbounded_channel();
        partitions.push(sender);
        let (consumer, settled, topic) = (Arc::clone(&consumer), Arc::clone(&settled), run.topic.to_owned());
        let done = move |done: &[Record]| {
            consumer.store_offset(&topic, partition, done.last().context("the batch is empty")?.offset)?;
            settled.fetch_add(done.len() as u64, Ordering::Relaxed);
            Ok(())
        };
        let client = run.server.client().await?;
        tasks.spawn(book(client, records, max_batch, done));
    }
    tasks.spawn(async move {
        loop {
            let message = consumer.recv().await?;
            let id = message
                .headers()
                .and_then(|headers| headers.try_get(0)?.value)
                .context("a message has no ID")?;
            let payload = message.payload().unwrap_or_default().to_vec();
            let record = Record { id: String::from_utf8(id.to_vec())?, payload, offset: message.offset() };
            partitions
                .get(usize::try_from(message.partition())?)
                .context("a message is from an unknown partition")?
                .send(record)?;
        }
    });
    let progress = || (settled.load(Ordering::Relaxed) > 0, settled.load(Ordering::Relaxed));
    let measurement = tokio::select! {
        measurement = run.measure(progress) => measurement,
        ended = tasks.join_next() => bail!("a task stopped unexpectedly: {ended:?}"),
    };
    tasks.shutdown().await;
    measurement
}

/// Books the messages of one partition, and calls `done` after each commit.
async fn book(
    mut client: Client,
    mut records: mpsc::UnboundedReceiver<Record>,
    max_batch: usize,
    done: impl Fn(&[Record]) -> Result<()>,
) -> Result<()> {
    let (insert_id, book) = (client.prepare(INSERT_ID).await?, client.prepare(BOOK).await?);
    let (insert_ids, book_many) = (client.prepare(INSERT_IDS).await?, client.prepare(BOOK_MANY).await?);
    let mut batch = Vec::new();
    while records.recv_many(&mut batch, max_batch).await > 0 {
        let tx = client.transaction().await?;
        if let [Record { id, payload, .. }] = batch.as_slice() {
            if tx.execute(&insert_id, &[id]).await? == 1 {
                tx.execute(&book, &[id, payload]).await?;
            }
        } else {
            let rows =
                tx.query(&insert_ids, &[&batch.iter().map(|record| &record.id).collect::<Vec<_>>()]).await?;
            let mut new: HashSet<&str> = rows.iter().map(|row| row.get(0)).collect();
            let new = batch.iter().filter(|record| new.remove(record.id.as_str()));
            let (ids, payloads): (Vec<_>, Vec<_>) = new.map(|record| (&record.id, &record.payload)).unzip();
            tx.execute(&book_many, &[&ids, &payloads]).await?;
        }
        tx.commit().await?;
        done(&batch)?;
        batch.clear();
    }
    Ok(())
}
