//! Shared fixtures for the worker tests: deliveries, settings, a running worker, and helpers that advance the clock.
//!
//! The fixtures use a `ManualClock`, so time passes only when a test advances it.

pub mod controlled;
pub mod fixture;
pub mod inbox;
pub mod late_tx;
pub mod outbox;
pub mod recording_store;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::worker::{Lanes, Limits, Summary, Worker, WorkerConfig, WorkerError};
use einmal::{
    Answers, Backoff, BatchHandler, Clock, Context, DedupKey, DedupStore, Delivery, Failure, Handler, Header,
    Idempotent, MemoryConfig, MemoryStore, MessageId, Policy, PolicyBuilder, Position, Reply, Scope,
    Settings,
};
use einmal_services::wait::until_yielding;
pub use einmal_testkit::MemoryDeadLetters;
use einmal_testkit::{FaultyStore, ManualClock, SourceController, manual_source};
use futures_util::future::{BoxFuture, LocalBoxFuture};
use recording_store::RecordingStore;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub const SECOND: Duration = Duration::from_secs(1);
pub const LEASE: Duration = Duration::from_secs(30);
pub const SCOPE: &str = "orders";
/// The real time after which a wait fails, so that a broken test does not hang.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Treats a batch handler like one that returns `Ok(())`, so that its batches can have several messages of one key.
#[derive(Clone, Debug)]
pub struct AllOrNothing<H>(pub H);

#[async_trait]
impl<H: BatchHandler> BatchHandler for AllOrNothing<H> {
    async fn handle(&self, batch: Vec<Context>) -> Result<Answers, Failure> {
        self.0.handle(batch).await
    }

    fn may_succeed_after_failure(&self) -> bool {
        false
    }
}

pub fn key(id: &str) -> DedupKey {
    DedupKey::new(Scope::new(SCOPE).unwrap(), MessageId::new(id).unwrap())
}

pub fn header(name: &str, value: &str) -> Header {
    (name.into(), Some(Bytes::copy_from_slice(value.as_bytes())))
}

/// Returns a delivery from partition 0 that uses `id` as its message ID and payload.
pub fn delivery(offset: i64, id: &str) -> Delivery {
    delivery_from(0, offset, id)
}

pub fn delivery_from(partition: i32, offset: i64, id: &str) -> Delivery {
    Delivery::new(Position::in_log("topic", partition, offset), Some(Bytes::copy_from_slice(id.as_bytes())))
        .with_headers(vec![header("message-id", id)])
}

pub type TestStore = FaultyStore<RecordingStore>;

/// Returns an in-memory store that uses `clock`, records the order of its outcomes, and accepts injected faults.
pub fn store(clock: &ManualClock) -> TestStore {
    FaultyStore::new(RecordingStore::new(MemoryStore::new(MemoryConfig::default(), clock.shared())))
}

/// Returns a policy without backoff, so that a retry is due immediately.
pub fn policy() -> PolicyBuilder {
    let backoff = Backoff { initial: Duration::ZERO, factor: 1.0, max: Duration::ZERO };
    Policy::builder().lease(LEASE).backoff(backoff)
}

pub fn settings(clock: &ManualClock, dead_letters: &MemoryDeadLetters) -> Settings {
    Settings::new(Scope::new(SCOPE).unwrap())
        .policy(policy().build().unwrap())
        .clock(clock.shared())
        .dead_letters(dead_letters.clone())
}

pub fn config(lanes: Lanes) -> WorkerConfig {
    WorkerConfig { lanes, drain: 20 * SECOND, ..WorkerConfig::default() }
}

pub fn with_limits(lanes: Lanes, limits: Limits) -> WorkerConfig {
    WorkerConfig { limits, ..config(lanes) }
}

/// A worker that runs in a background task and reads from a `manual_source`.
pub struct RunningWorker {
    pub source: SourceController,
    pub shutdown: CancellationToken,
    pub worker: Arc<Worker>,
    task: JoinHandle<Result<Summary, WorkerError>>,
}

impl RunningWorker {
    /// Waits for the worker to stop, and returns its result.
    pub async fn ended(self) -> Result<Summary, WorkerError> {
        self.task.await.unwrap()
    }

    /// Aborts the worker's task, so that it settles nothing more. Unlike after a real crash, finished outcomes are
    /// still stored in the background, and claims whose handlers have not started are released.
    pub async fn kill(self) {
        self.task.abort();
        let _ = self.task.await;
    }
}

/// Builds a worker for `handler`, and starts it in a background task.
pub fn start<S: DedupStore, H: Handler>(
    store: S,
    handler: H,
    settings: Settings,
    config: WorkerConfig,
) -> RunningWorker {
    let idempotent = Idempotent::new(store, handler, settings).unwrap();
    run(Worker::new(&idempotent, config).unwrap())
}

/// Starts an existing worker in a background task.
pub fn run(worker: Worker) -> RunningWorker {
    let (controller, source) = manual_source();
    let (shutdown, worker) = (CancellationToken::new(), Arc::new(worker));
    let task = tokio::spawn({
        let (worker, shutdown) = (Arc::clone(&worker), shutdown.clone());
        async move { worker.run(source, shutdown).await }
    });
    RunningWorker { source: controller, shutdown, worker, task }
}

/// Awaits `future`, and panics if that takes longer than `TIMEOUT`.
pub async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("the test timed out")
}

/// Yields to other tasks until `condition` is true, without advancing the clock.
pub fn yield_until<'a>(condition: impl FnMut() -> bool + 'a) -> LocalBoxFuture<'a, ()> {
    yield_until_boxed(Box::new(condition))
}

fn yield_until_boxed<'a>(mut condition: Box<dyn FnMut() -> bool + 'a>) -> LocalBoxFuture<'a, ()> {
    Box::pin(until_yielding("a test condition", TIMEOUT, async move || condition()))
}

/// Yields often enough for all runnable tasks to finish their work, without advancing the clock.
pub async fn run_until_idle() {
    for _ in 0..200 {
        tokio::task::yield_now().await;
    }
}

/// Advances the clock from one timer to the next until `future` completes.
pub fn drive<'a, T: 'a>(
    clock: &'a ManualClock,
    future: impl Future<Output = T> + 'a,
) -> LocalBoxFuture<'a, T> {
    Box::pin(drive_boxed(clock, Box::pin(future)))
}

/// The future is boxed so that this is compiled once for each output type, and not for each call.
async fn drive_boxed<T>(clock: &ManualClock, mut future: LocalBoxFuture<'_, T>) -> T {
    let driven = async {
        loop {
            for _ in 0..64 {
                tokio::select! {
                    biased;
                    output = &mut future => return output,
                    () = tokio::task::yield_now() => {}
                }
            }
            clock.advance_to_next();
        }
    };
    with_timeout(driven).await
}

/// Advances the clock by `duration` in steps of half a second, and runs all due tasks after each step.
pub async fn advance_time(clock: &ManualClock, duration: Duration) {
    let deadline = clock.monotonic() + duration;
    run_until_idle().await;
    while clock.monotonic() < deadline {
        clock.advance((SECOND / 2).min(deadline - clock.monotonic()));
        run_until_idle().await;
    }
}

/// An ordered log of handler events that a test can inspect and wait for.
#[derive(Clone, Debug)]
pub struct Journal(watch::Sender<Vec<String>>);

impl Default for Journal {
    fn default() -> Self {
        Self(watch::Sender::new(Vec::new()))
    }
}

impl Journal {
    pub fn append(&self, entry: impl Into<String>) {
        self.0.send_modify(|lines| lines.push(entry.into()));
    }

    pub fn lines(&self) -> Vec<String> {
        self.0.borrow().clone()
    }

    pub fn count(&self, entry: &str) -> usize {
        self.0.borrow().iter().filter(|line| *line == entry).count()
    }

    pub async fn wait_len(&self, len: usize) {
        let _ = with_timeout(self.0.subscribe().wait_for(|lines| lines.len() >= len)).await.unwrap();
    }

    pub async fn wait_count(&self, entry: &str, count: usize) {
        let has_count = |lines: &Vec<String>| lines.iter().filter(|line| *line == entry).count() >= count;
        let _ = with_timeout(self.0.subscribe().wait_for(has_count)).await.unwrap();
    }
}

/// Named gates that pause a handler until the test opens them. A gate is open unless the test has closed it.
#[derive(Clone, Debug)]
pub struct Gates(watch::Sender<HashMap<String, bool>>);

impl Default for Gates {
    fn default() -> Self {
        Self(watch::Sender::new(HashMap::new()))
    }
}

impl Gates {
    pub fn close(&self, name: &str) {
        self.0.send_modify(|gates| gates.extend([(name.to_owned(), false)]));
    }

    pub fn open(&self, name: &str) {
        self.0.send_modify(|gates| gates.extend([(name.to_owned(), true)]));
    }

    pub async fn wait(&self, name: &str) {
        let open = |gates: &HashMap<String, bool>| gates.get(name).copied().unwrap_or(true);
        let _ = self.0.subscribe().wait_for(open).await.unwrap();
    }
}

/// Returns a handler that logs "run {payload}", waits at the gate named after the payload, and logs "end {payload}".
pub fn gated_handler(
    journal: &Journal,
    gates: &Gates,
) -> impl Fn(Context) -> BoxFuture<'static, Result<(), Failure>> + Send + Sync + 'static {
    let (journal, gates) = (journal.clone(), gates.clone());
    move |context: Context| {
        let (journal, gates) = (journal.clone(), gates.clone());
        Box::pin(async move {
            let name = String::from_utf8_lossy(context.payload()).into_owned();
            journal.append(format!("run {name}"));
            gates.wait(&name).await;
            journal.append(format!("end {name}"));
            Ok(())
        })
    }
}

/// Returns a handler that waits at the gate named after the message ID. The ID, without trailing digits and non-ASCII
/// characters, then determines whether the handler succeeds, and how it fails.
pub fn scripted_handler(
    gates: &Gates,
) -> impl Fn(Context) -> BoxFuture<'static, Result<Reply, Failure>> + Send + Sync + 'static {
    let gates = gates.clone();
    move |context: Context| {
        let gates = gates.clone();
        Box::pin(async move {
            let id = context.key().id().as_str().to_owned();
            gates.wait(&id).await;
            match id.trim_end_matches(|c: char| c.is_numeric() || !c.is_ascii()) {
                "retry" if context.attempt() == 1 => Err(Failure::retry("a cause")),
                "fails" => Err(Failure::retry("a cause")),
                "reject" => Err(Failure::reject("a reason")),
                "park" => Err(Failure::park("a reason")),
                "ignore" => Err(Failure::ignore()),
                "panic" => panic!("the handler panics"),
                "long" => Ok(Reply::bytes(vec![b'x'; 9000])),
                "slow" if context.attempt() == 1 => std::future::pending().await,
                _ => Ok(Reply::bytes(context.payload().to_vec())),
            }
        })
    }
}

/// Asserts that every received delivery is in flight or has exactly one final result.
pub fn assert_counters_add_up(summary: Summary) {
    let Summary { received, in_flight, ran_ok, ran_failed, ignored, duplicate, conflict, .. } = summary;
    let Summary { parked, dead_lettered_without_run, rejected_before_claim, passed, unsettled, .. } = summary;
    let results = ran_ok + ran_failed + ignored + duplicate + conflict + parked;
    let results = results + dead_lettered_without_run + rejected_before_claim + passed + unsettled;
    assert_eq!(received, in_flight + results, "{summary:?}");
}
