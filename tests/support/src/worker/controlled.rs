//! A fixture for flow control: a worker from a `WorkerBuilder`, whose handler calls a dependency that can go down.

use std::sync::atomic::{AtomicBool, Ordering};

use einmal::worker::{Adapter, Chosen, Health, WorkerBuilder};
use einmal::{Answers, InvalidSetting};
use einmal_testkit::{Handle, Settlement};

use super::outbox::{run_for, run_until};
use super::*;

pub const MINUTE: Duration = Duration::from_secs(60);
pub const ALL_LANES: [Lanes; 3] = [Lanes::None, Lanes::Key, Lanes::Partition];

/// An adapter without a broker, which adds the test's clock and dead-letter queue.
#[derive(Clone, Default)]
pub struct Rig {
    pub clock: ManualClock,
    pub dead_letters: MemoryDeadLetters,
    /// The ID of each message that reached the handler.
    pub calls: Journal,
    is_down: Arc<AtomicBool>,
}

impl Adapter for Rig {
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
        worker(chosen.settings.clock(self.clock.shared()).dead_letters(self.dead_letters))
    }
}

pub fn plain_error() -> Failure {
    std::io::Error::other("connection refused").into()
}

pub fn unavailable() -> Failure {
    Failure::unavailable("connection refused")
}

impl Rig {
    /// Returns a builder without durable retries or a circuit breaker, so that a test turns on what it examines.
    pub fn builder(&self, lanes: Lanes) -> WorkerBuilder<Self> {
        let builder = WorkerBuilder::new(self.clone(), WorkerConfig::default());
        let builder =
            if lanes == Lanes::Partition { builder.strict_partition_order() } else { builder.lanes(lanes) };
        builder.durable_retries(None).circuit_breaker(None)
    }

    pub fn store(&self) -> MemoryStore {
        MemoryStore::new(MemoryConfig::default(), self.clock.shared())
    }

    pub fn set_down(&self, is_down: bool) {
        self.is_down.store(is_down, Ordering::Relaxed);
    }

    /// Fails with `failure` while the dependency is down. An ID that starts with "poison" always fails, and one that
    /// starts with "independent" never does.
    fn call(&self, context: &Context, failure: fn() -> Failure) -> Result<Reply, Failure> {
        let id = context.key().id().as_str();
        self.calls.append(id);
        match self.is_down.load(Ordering::Relaxed) {
            _ if id.starts_with("poison") => Err(Failure::retry("poison")),
            true if !id.starts_with("independent") => Err(failure()),
            _ => Ok(Reply::none()),
        }
    }

    pub fn handler(&self, failure: fn() -> Failure) -> impl Handler + use<> {
        let rig = self.clone();
        move |context: Context| std::future::ready(rig.call(&context, failure))
    }

    pub fn start(&self, builder: WorkerBuilder<Self>, failure: fn() -> Failure) -> RunningWorker {
        run(builder.build(self.store(), self.handler(failure)).unwrap())
    }

    /// Starts a batch handler, whose first failure fails the whole batch.
    pub fn start_batch(&self, builder: WorkerBuilder<Self>, failure: fn() -> Failure) -> RunningWorker {
        let rig = self.clone();
        let handler = move |batch: Vec<Context>| {
            let results = batch.iter().map(|context| rig.call(context, failure).map(Ok));
            std::future::ready(results.collect::<Result<Answers, Failure>>())
        };
        run(builder.build_batch(self.store(), handler).unwrap())
    }

    pub fn call_count(&self) -> usize {
        self.calls.lines().len()
    }

    pub async fn wait(&self, time: Duration) {
        run_for(&self.clock, time).await;
        run_until_idle().await;
    }

    /// Advances the clock until all deliveries are settled, and returns how long that took.
    pub async fn settle(&self, running: &RunningWorker, handles: &[Handle]) -> Duration {
        let began = self.clock.monotonic();
        run_until_idle().await;
        run_until(&self.clock, async || {
            run_until_idle().await;
            running.worker.summary().in_flight == 0
        })
        .await;
        for handle in handles {
            assert_eq!(with_timeout(handle.wait()).await, Settlement::Settled);
        }
        self.clock.monotonic() - began
    }

    /// Combines [`push_many`] and [`settle`](Self::settle).
    pub async fn process(
        &self,
        running: &mut RunningWorker,
        prefix: &str,
        count: i32,
        partitions: i32,
    ) -> Duration {
        let handles = push_many(running, prefix, count, partitions);
        self.settle(running, &handles).await
    }

    pub fn dead_ids(&self) -> Vec<String> {
        let published = self.dead_letters.published().into_iter();
        published.map(|dead_letter| dead_letter.key.unwrap().id().as_str().to_owned()).collect()
    }
}

/// Pushes `count` messages with the IDs `{prefix}0` and so on, spread over `partitions` and ten record keys.
pub fn push_many(running: &mut RunningWorker, prefix: &str, count: i32, partitions: i32) -> Vec<Handle> {
    let push = |number: i32| {
        let delivery = delivery_from(number % partitions, number.into(), &format!("{prefix}{number}"));
        running.source.push(delivery.with_key(Some(Bytes::from((number % 10).to_string()))))
    };
    (0..count).map(push).collect()
}

pub fn health(running: &RunningWorker) -> Health {
    running.worker.health().read_with_details()
}

/// Asserts that the worker is ready, and that one of its health issues contains all `parts`.
#[track_caller]
pub fn assert_degraded(running: &RunningWorker, parts: &[&str]) {
    let health = health(running);
    let is_match = |reason: &String| parts.iter().all(|part| reason.contains(part));
    assert!(health.ready && health.reasons.iter().any(is_match), "{health:?}");
}
