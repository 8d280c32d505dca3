//! A consumer of a log, with a dead-letter hook and with timers that follow it. The release leaves a held key, a hook's
//! job, a step in doubt, a held timer and its position in the store, and the tests finish that work.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use einmal::__private::{
    Deployment, EndSampler, Followed, Following, Log, LogBounds, LogProgress, SourceEnd,
    with_dead_letter_hook,
};
use einmal::jobs::{JobWorker, Jobs};
use einmal::worker::{
    Adapter, Assignment, Chosen, DurableRetries, Incoming, Worker, WorkerBuilder, WorkerConfig,
};
use einmal::{Context, DedupStore, Delivery, Failure, InvalidSetting, Policy, Settings, Step};
use tokio::sync::mpsc::Receiver;
use tokio_util::sync::CancellationToken;

use crate::service::{self, Effects, NoAck, TEN_YEARS};

pub const SCOPE: &str = "auctions";
pub const TOPIC: &str = "bids";
pub const TOPIC_ID: &str = "8f14e45f";
/// The partition of [`service::delivery`].
pub const PARTITION: i32 = 3;
/// The first offset that the release has not committed.
pub const NEXT_OFFSET: i64 = 4;

/// The workers of the service, without that of the hook.
pub struct Auctions {
    #[allow(dead_code, reason = "only the generator reads it")]
    pub deployment: Deployment,
    pub timers: Jobs,
    pub refunds: Jobs,
    consumer: Worker,
    closer: JobWorker,
}

impl Auctions {
    /// In the `version` "the release", `bid-1` is rejected, and the step of `bid-3` ends in a timeout.
    pub fn new<S: DedupStore + Clone>(store: &S, version: &'static str, effects: &Effects) -> Result<Self> {
        let timers = Jobs::builder(store.clone(), "closings").build()?;
        let refunds = Jobs::builder(store.clone(), "refunds").build()?;
        // Every doubt is old by the time a test runs.
        let policy = Policy::builder().retention(TEN_YEARS).key_lifetime(Duration::from_secs(1));
        let policy = policy.max_age(TEN_YEARS / 2).build()?;

        let builder = WorkerBuilder::new(Topic, WorkerConfig::default())
            .order_by_key()
            .store_dead_letters()
            .policy(policy)
            .durable_retries(DurableRetries::default().dead_letter_holds_key(true));
        let bid_effects = effects.clone();
        let handler = move |context| accept_bid(context, version, bid_effects.clone());
        let consumer = with_dead_letter_hook(builder, Some(&refunds)).build(store.clone(), handler)?;
        let deployment = Deployment::new(&consumer);
        deployment.observe_log(TOPIC, TOPIC_ID);

        let timer_effects = effects.clone();
        let close = move |context: Context| {
            timer_effects.add(context.key().id().as_str().to_owned());
            async { Ok::<_, Failure>(()) }
        };
        let builder = timers.worker().policy(policy).durable_retries(DurableRetries::default());
        let closer = builder.build(store.clone(), close)?;
        let followed = Followed::new(&consumer, Topic).map_err(anyhow::Error::msg)?;
        Following::new(&closer).follow(vec![(SCOPE.to_owned(), followed)])?;
        Ok(Self { deployment, timers, refunds, consumer, closer })
    }

    pub async fn run(&self, bids: Receiver<Incoming<NoAck>>, stop: CancellationToken) -> Result<()> {
        tokio::try_join!(self.consumer.run(bids, stop.clone()), self.closer.run(stop))?;
        Ok(())
    }
}

pub fn bid(offset: i64, id: &str, lot: &'static str) -> Delivery {
    service::delivery(TOPIC, offset, id).with_key(Some(lot.into()))
}

/// Returns a source that has these messages, and the sender that keeps it open.
pub fn source(
    deliveries: impl IntoIterator<Item = Delivery>,
) -> Result<(tokio::sync::mpsc::Sender<Incoming<NoAck>>, Receiver<Incoming<NoAck>>)> {
    let (broker, source) = tokio::sync::mpsc::channel(9);
    let assignment = Assignment::default();
    for delivery in deliveries {
        let incoming = Incoming { delivery, assignment: assignment.clone(), ack: NoAck };
        anyhow::ensure!(broker.try_send(incoming).is_ok(), "the source is full");
    }
    Ok((broker, source))
}

async fn accept_bid(context: Context, version: &'static str, effects: Effects) -> Result<(), Failure> {
    let id = context.key().id().as_str().to_owned();
    if (version, id.as_str()) == ("the release", "bid-1") {
        return Err(Failure::reject("no such bidder"));
    }
    let times_out = (version, id.as_str()) == ("the release", "bid-3");
    let charge = |step: Step| async move {
        // Only a call that has read its key leaves a doubt.
        let _key = step.key();
        if times_out {
            return Err(Failure::retry_after(Duration::from_secs(30)).because("a timeout"));
        }
        Ok(version.to_owned())
    };
    let charged_by: String = context.steps().run("charge", charge).await?;
    effects.add(format!("{id}, charged by {charged_by}"));
    Ok(())
}

/// The adapter of a topic that has no backlog.
#[derive(Debug)]
struct Topic;

impl Adapter for Topic {
    type Letters = ();
    type Worker = Worker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        SCOPE
    }

    fn join(
        self,
        chosen: Chosen<()>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Worker, InvalidSetting> {
        worker(chosen.settings.reading_log(self))
    }
}

#[async_trait]
impl Log for Topic {
    fn consumer(&self) -> &str {
        SCOPE
    }

    fn scope_of(&self, consumer: &str) -> String {
        consumer.to_owned()
    }

    fn reads(&self, source: &str) -> bool {
        source == TOPIC
    }

    fn is_surveyed(&self) -> bool {
        true
    }

    async fn progress(&self, _: &str) -> Result<LogProgress, String> {
        Ok(LogProgress::default())
    }

    async fn bounds(&self) -> Result<LogBounds, String> {
        Ok(LogBounds::default())
    }
}

#[async_trait]
impl EndSampler for Topic {
    async fn sample(&self) -> Result<Box<dyn SourceEnd>, String> {
        Ok(Box::new(Self))
    }
}

#[async_trait]
impl SourceEnd for Topic {
    async fn is_passed(&mut self) -> Result<bool, String> {
        Ok(true)
    }

    fn sources(&self) -> Vec<Arc<str>> {
        vec![TOPIC.into()]
    }
}
