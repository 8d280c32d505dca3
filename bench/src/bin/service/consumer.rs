//! An application's own consumer loops: one for the topic, or one for each partition.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context, Result, bail};
use rdkafka::Message;
use rdkafka::consumer::{Consumer, StreamConsumer};
use rdkafka::message::OwnedMessage;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::PARTITIONS;
use crate::payment::Payment;
use crate::run::{Run, Usage};
use crate::subject::{Order, Subject};

/// What one loop does with its messages.
pub(crate) trait Lane: Send + 'static {
    /// Books the new ones among `messages`, and returns when they are durable.
    fn process(&self, messages: &[OwnedMessage]) -> impl Future<Output = Result<()>> + Send;
}

pub(crate) fn parse(message: &impl Message) -> Result<Payment> {
    Ok(serde_json::from_slice(message.payload().unwrap_or_default())?)
}

pub(crate) async fn run<L: Lane>(
    run: &Run,
    subject: Subject,
    new_lane: impl AsyncFn() -> Result<L>,
) -> Result<Usage> {
    let mut config = run.consumer_config();
    config.set("auto.commit.interval.ms", "100");
    let consumer: Arc<StreamConsumer> = Arc::new(config.set("enable.auto.offset.store", "false").create()?);
    let (has_begun, settled) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let (mut tasks, mut lanes) = (JoinSet::<Result<()>>::new(), Vec::new());
    for _ in 0..if subject.order == Order::Topic { 1 } else { PARTITIONS } {
        // The channel is unbounded, so that a slow partition does not block the others.
        let (sender, mut receiver) = mpsc::unbounded_channel();
        lanes.push(sender);
        let lane = new_lane().await?;
        let (consumer, settled) = (Arc::clone(&consumer), Arc::clone(&settled));
        tasks.spawn(async move {
            let mut messages = Vec::new();
            while receiver.recv_many(&mut messages, subject.work.size()).await > 0 {
                lane.process(&messages).await?;
                let runs = messages.chunk_by(|one, next| one.partition() == next.partition());
                for last in runs.filter_map(<[_]>::last) {
                    consumer.store_offset(last.topic(), last.partition(), last.offset())?;
                }
                settled.fetch_add(messages.len() as u64, Ordering::Relaxed);
                messages.clear();
            }
            Ok(())
        });
    }
    consumer.subscribe(&[&run.topic])?;
    let has_received = Arc::clone(&has_begun);
    tasks.spawn(async move {
        loop {
            let message = consumer.recv().await?;
            has_received.store(true, Ordering::Relaxed);
            lanes
                .get(usize::try_from(message.partition())? % lanes.len())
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

/// Only receives and parses the messages.
pub(crate) async fn run_bare(run: &Run) -> Result<Usage> {
    let (consumer, count) = (run.consumer_config().create::<StreamConsumer>()?, Arc::new(AtomicU64::new(0)));
    consumer.subscribe(&[&run.topic])?;
    let (mut tasks, counted) = (JoinSet::<Result<()>>::new(), Arc::clone(&count));
    tasks.spawn(async move {
        loop {
            std::hint::black_box(parse(&consumer.recv().await?)?);
            counted.fetch_add(1, Ordering::Relaxed);
        }
    });
    tokio::select! {
        usage = run.measure(|| (count.load(Ordering::Relaxed) > 0, count.load(Ordering::Relaxed))) => usage,
        ended = tasks.join_next() => bail!("the loop stopped unexpectedly: {ended:?}"),
    }
}
