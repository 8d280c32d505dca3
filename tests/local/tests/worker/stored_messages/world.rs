//! A consumer with durable retries on Tokio's paused clock, whose handler acts on the prefix of each message ID.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::worker::{Adapter, Chosen, DurableRetries, Lanes, Worker, WorkerBuilder, WorkerConfig};
use einmal::{
    Clock, Context, DedupStore, Failure, Handler, InvalidSetting, MemoryConfig, MemoryStore, Settings,
    Timestamp,
};
use einmal_testkit::FaultyStore;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};

use crate::common::controlled::MINUTE;
use crate::common::*;

#[derive(Debug)]
struct PausedClock(Instant, AtomicU32);

impl Clock for PausedClock {
    fn wall(&self) -> Timestamp {
        einmal_testkit::START.after(self.monotonic())
    }

    fn monotonic(&self) -> Duration {
        self.0.elapsed()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(sleep(duration))
    }

    fn jitter(&self) -> f64 {
        (f64::from(self.1.fetch_add(1, Relaxed)) * 0.618_034).fract()
    }
}

#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) id: String,
    pub(super) at: Duration,
    pub(super) succeeds: bool,
}

#[derive(Clone)]
pub(super) struct World {
    pub(super) clock: Arc<dyn Clock>,
    pub(super) store: FaultyStore<MemoryStore>,
    pub(super) dead_letters: MemoryDeadLetters,
    pub(super) topic: &'static str,
    handler_time: Duration,
    is_fixed: Arc<AtomicBool>,
    calls: Arc<Mutex<Vec<Call>>>,
}

impl Adapter for World {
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
        worker(
            chosen
                .settings
                .consuming(move |source| source == self.topic)
                .clock(self.clock)
                .dead_letters(self.dead_letters),
        )
    }
}

impl World {
    pub(super) fn new(handler_time: Duration) -> Self {
        let clock: Arc<dyn Clock> = Arc::new(PausedClock(Instant::now(), 1.into()));
        let store = FaultyStore::new(MemoryStore::new(MemoryConfig::default(), Arc::clone(&clock)));
        let (dead_letters, is_fixed, calls) = Default::default();
        Self { clock, store, dead_letters, topic: "topic", handler_time, is_fixed, calls }
    }

    pub(super) fn builder(&self) -> WorkerBuilder<Self> {
        WorkerBuilder::new(self.clone(), WorkerConfig::default())
            .lanes(Lanes::Key)
            .durable_retries(DurableRetries::default())
    }

    pub(super) fn call(&self, context: &Context) -> Result<(), Failure> {
        let (id, is_broken) = (context.key().id().as_str().to_owned(), !self.is_fixed.load(Relaxed));
        let result = match id.trim_end_matches(char::is_numeric) {
            "bug" if is_broken => Err(Failure::retry("a bug")),
            "down" if is_broken => Err(Failure::unavailable("an outage")),
            "snooze" if is_broken => Err(Failure::snooze(20 * MINUTE)),
            "throttled" if is_broken => Err(Failure::retry_after(20 * MINUTE)),
            "flaky" if context.attempt() == 1 => Err(Failure::retry("a glitch")),
            "poison" => Err(Failure::retry(format!("{id} is poison"))),
            "invalid" => Err(Failure::retry(format!("the request for {id} failed: status=422"))),
            "overloaded" if is_broken => {
                Err(Failure::retry(format!("the request for {id} failed: status=503")))
            }
            "rejected" => Err(Failure::reject("invalid")),
            _ => Ok(()),
        };
        self.calls.lock().unwrap().push(Call { id, at: self.clock.monotonic(), succeeds: result.is_ok() });
        result
    }

    pub(super) fn handler(&self) -> impl Handler + use<> {
        let world = self.clone();
        move |context: Context| {
            let (result, time) = (world.call(&context), world.handler_time);
            async move {
                sleep(time).await;
                result
            }
        }
    }

    pub(super) fn start(&self, builder: WorkerBuilder<Self>) -> RunningWorker {
        run(builder.build(self.store.clone(), self.handler()).unwrap())
    }

    pub(super) fn fix(&self) {
        self.is_fixed.store(true, Relaxed);
    }

    pub(super) fn calls(&self, prefix: &str) -> Vec<Call> {
        self.calls.lock().unwrap().iter().filter(|call| call.id.starts_with(prefix)).cloned().collect()
    }

    pub(super) fn completed(&self) -> Vec<String> {
        self.calls("").into_iter().filter(|call| call.succeeds).map(|call| call.id).collect()
    }

    pub(super) async fn waiting(&self) -> u64 {
        self.store.inner().queue().unwrap().look().await.unwrap().iter().map(|counts| counts.waiting).sum()
    }
}

pub(super) fn send(running: &mut RunningWorker, id: &str, key: &str) {
    let _ = running.source.push(delivery(0, id).with_key(Some(key.to_owned().into())));
}

/// Sends `count` messages, each with a key of its own.
pub(super) fn send_many(running: &mut RunningWorker, prefix: &str, count: usize) {
    (0..count).map(|number| format!("{prefix}{number}")).for_each(|id| send(running, &id, &id));
}

pub(super) async fn stop(running: RunningWorker) {
    running.shutdown.cancel();
    running.ended().await.unwrap();
}
