//! The consumer loop of the prototype and the hand-written inbox, with one task and one connection per partition.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context, Result, bail};
use einmal_postgres::tokio_postgres::Client;
use rdkafka::consumer::{Consumer, StreamConsumer};
use rdkafka::message::{Headers, OwnedMessage};
use rdkafka::{ClientConfig, Message};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::PARTITIONS;
use crate::cell::Row;
use crate::run::{Run, Usage};

/// The inbox of one partition.
pub(crate) trait Lane: Sized + Send + 'static {
    async fn prepare(client: Client, row: Row) -> Result<Self>;

    /// Books the new ones among `messages`, and returns when they are durable.
    fn process(&self, messages: &[OwnedMessage]) -> impl Future<Output = Result<()>> + Send;
}

pub(crate) fn id(message: &OwnedMessage) -> Result<&str> {
    let id = message.headers().and_then(|headers| headers.try_get(0)?.value);
    Ok(str::from_utf8(id.context("a message has no ID")?)?)
}

/// Returns the SQL that begins a transaction.
pub(crate) const fn begin(defers_fsync: bool) -> &'static str {
    if defers_fsync { "BEGIN; SET LOCAL synchronous_commit = off" } else { "BEGIN" }
}

pub(crate) async fn run<L: Lane>(run: &Run<'_>, row: Row, mut config: ClientConfig) -> Result<Usage> {
    let consumer: Arc<StreamConsumer> = Arc::new(config.set("enable.auto.offset.store", "false").create()?);
    let (has_begun, settled) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let (mut tasks, mut partitions) = (JoinSet::<Result<()>>::new(), Vec::new());
    for _ in 0..PARTITIONS {
        // The channel is unbounded, so that a slow partition does not block the others.
        let (sender, mut receiver) = mpsc::unbounded_channel();
        partitions.push(sender);
        let lane = L::prepare(run.server.client().await?, row).await?;
        let (consumer, settled) = (Arc::clone(&consumer), Arc::clone(&settled));
        tasks.spawn(async move {
            let mut messages = Vec::new();
            while receiver.recv_many(&mut messages, row.size()).await > 0 {
                lane.process(&messages).await?;
                let last = messages.last().context("the batch is empty")?;
                consumer.store_offset(last.topic(), last.partition(), last.offset())?;
                settled.fetch_add(messages.len() as u64, Ordering::Relaxed);
                messages.clear();
            }
            Ok(())
        });
    }
    consumer.subscribe(&[run.topic])?;
    let has_received = Arc::clone(&has_begun);
    tasks.spawn(async move {
        loop {
            let message = consumer.recv().await?;
            has_received.store(true, Ordering::Relaxed);
            partitions
                .get(usize::try_from(message.partition())?)
                .context("a message is from an unknown partition")?
                .send(message.detach())?;
        }
    });
    let progress = || (has_begun.load(Ordering::Relaxed), settled.load(Ordering::Relaxed));
    let usage = tokio::select! {
        usage = run.measure(progress) => usage,
        ended = tasks.join_next() => bail!("a task stopped unexpectedly: {ended:?}"),
    };
    tasks.shutdown().await;
    usage
}
