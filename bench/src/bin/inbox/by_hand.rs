//! One task and one connection a partition, prepared statements, and a table of the ids that were seen.
//!
//! It has no lease, fingerprint, result or count of attempts, and its ids never expire.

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

use crate::{BOOK, BOOK_MANY, Kind, Measured, PARTITIONS, Run, floor};

const SEE: &str = "INSERT INTO public.seen VALUES ($1) ON CONFLICT DO NOTHING";
const SEE_MANY: &str =
    "INSERT INTO public.seen SELECT unnest($1::text[]) ON CONFLICT DO NOTHING RETURNING id";

pub(crate) struct Record {
    pub(crate) id: String,
    pub(crate) payload: Vec<u8>,
    offset: i64,
}

#[derive(Clone, Copy)]
pub(crate) enum Loop {
    /// With at most so many messages a transaction.
    Plain(usize),
    Floor(Kind),
}

pub(crate) async fn run(run: &Run<'_>, kind: Loop) -> Result<Measured> {
    let mut member = run.member.clone();
    member.set("enable.auto.offset.store", "false").set("auto.commit.interval.ms", "100");
    let consumer: Arc<StreamConsumer> = Arc::new(member.create()?);
    consumer.subscribe(&[run.topic])?;
    let (answered, mut tasks, mut partitions) = (Arc::new(AtomicU64::new(0)), JoinSet::new(), Vec::new());
    for partition in 0..PARTITIONS {
        // Without a bound, so that no partition waits for another.
        let (sender, records) = mpsc::unbounded_channel();
        partitions.push(sender);
        let (consumer, answered, topic) =
            (Arc::clone(&consumer), Arc::clone(&answered), run.topic.to_owned());
        let done = move |done: &[Record]| {
            consumer.store_offset(&topic, partition, done.last().context("no record")?.offset)?;
            answered.fetch_add(done.len() as u64, Ordering::Relaxed);
            Ok(())
        };
        let client = run.server.client().await?;
        match kind {
            Loop::Plain(most) => tasks.spawn(book(client, records, most, done)),
            Loop::Floor(kind) => tasks.spawn(floor::book(client, records, kind, done)),
        };
    }
    tasks.spawn(async move {
        loop {
            let message = consumer.recv().await?;
            let id = message.headers().and_then(|headers| headers.try_get(0)?.value).context("no id")?;
            let payload = message.payload().unwrap_or_default().to_vec();
            let record = Record { id: String::from_utf8(id.to_vec())?, payload, offset: message.offset() };
            partitions
                .get(usize::try_from(message.partition())?)
                .context("no such partition")?
                .send(record)?;
        }
    });
    let progress = || (answered.load(Ordering::Relaxed) > 0, answered.load(Ordering::Relaxed));
    let measured = tokio::select! {
        measured = run.measure(progress) => measured,
        ended = tasks.join_next() => bail!("a task has ended: {ended:?}"),
    };
    tasks.shutdown().await;
    measured
}

async fn book(
    mut client: Client,
    mut records: mpsc::UnboundedReceiver<Record>,
    most: usize,
    done: impl Fn(&[Record]) -> Result<()>,
) -> Result<()> {
    let (see, book) = (client.prepare(SEE).await?, client.prepare(BOOK).await?);
    let (see_many, book_many) = (client.prepare(SEE_MANY).await?, client.prepare(BOOK_MANY).await?);
    let mut batch = Vec::new();
    while records.recv_many(&mut batch, most).await > 0 {
        let tx = client.transaction().await?;
        if let [Record { id, payload, .. }] = batch.as_slice() {
            if tx.execute(&see, &[id]).await? == 1 {
                tx.execute(&book, &[id, payload]).await?;
            }
        } else {
            let rows =
                tx.query(&see_many, &[&batch.iter().map(|record| &record.id).collect::<Vec<_>>()]).await?;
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
