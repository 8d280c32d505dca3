//! The fixture for the tests of `PullWorker`: a model broker and a store on one manual clock.

mod capacity;
mod deadlines;
mod lifecycle;
mod model;
mod restarts;

use std::sync::Arc;
use std::time::Duration;

use einmal::operator::Operator;
use einmal::worker::pull::{PullError, PullWorker, PullWorkerError};
use einmal::worker::{CircuitBreaker, Lanes, PauseSwitch, Summary, WorkerBuilder};
use einmal::{Clock, Context, DedupStore, Failure, MemoryConfig, MemoryStore, Policy, Scope};
use einmal_testkit::{FaultyStore, ManualClock};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use self::model::{Call, Model};
use crate::common::controlled::{ALL_LANES, MINUTE};
use crate::common::{Gates, Journal, SCOPE, SECOND, header};

const DEADLINE: Duration = Duration::from_secs(30);

struct Fixture {
    clock: ManualClock,
    broker: Model,
    store: FaultyStore<MemoryStore>,
    runs: Journal,
    gates: Gates,
}

struct Running {
    worker: Arc<PullWorker<Model>>,
    shutdown: CancellationToken,
    task: JoinHandle<Result<Summary, PullWorkerError>>,
}

impl Running {
    fn spawn(worker: PullWorker<Model>) -> Self {
        let (worker, shutdown) = (Arc::new(worker), CancellationToken::new());
        let (running, token) = (Arc::clone(&worker), shutdown.clone());
        Self { worker, shutdown, task: tokio::spawn(async move { running.run(token).await }) }
    }

    fn has_issue(&self, name: &str) -> bool {
        self.worker.health().has_issue(name)
    }
}

impl Fixture {
    fn new() -> Self {
        let (clock, gates) = (ManualClock::new(), Gates::default());
        gates.close("stuck");
        let store = FaultyStore::new(MemoryStore::new(MemoryConfig::default(), clock.shared()));
        Self { broker: Model::new(clock.shared(), DEADLINE), clock, store, runs: Journal::default(), gates }
    }

    /// Publishes the IDs `{kind}-0` and so on, all with the key `kind`.
    fn publish(&self, kind: &str, count: usize) {
        (0..count).for_each(|number| self.broker.push(Some(&format!("{kind}-{number}")), kind, &[0; 1000]));
    }

    fn builder(&self) -> WorkerBuilder<Model> {
        PullWorker::builder(self.broker.clone())
    }

    fn operator(&self) -> Operator {
        Operator::new(self.store.clone()).with_clock(self.clock.shared())
    }

    /// Starts a worker whose handler waits at the gate named after the message's kind. Then `takes:5` takes five
    /// seconds, `retries:5` is retried once after five seconds, and `fails:5` is retried every five seconds.
    fn start(&self, builder: WorkerBuilder<Model>) -> Running {
        self.start_on(self.store.clone(), builder)
    }

    fn start_on(&self, store: impl DedupStore, builder: WorkerBuilder<Model>) -> Running {
        let parts = (self.clock.clone(), self.runs.clone(), self.gates.clone());
        let handler = move |context: Context| {
            let (clock, runs, gates) = parts.clone();
            async move {
                let id = context.key().id().as_str();
                let (kind, _) = id.split_once('-').unwrap();
                runs.append(id);
                gates.wait(kind).await;
                let (action, seconds) = kind.split_once(':').unwrap_or((kind, "0"));
                let time = SECOND * seconds.parse().unwrap();
                match (action, context.attempt()) {
                    ("takes", _) => clock.sleep(time).await,
                    ("retries", 1) | ("fails", _) => return Err(Failure::retry_after(time)),
                    ("poison", _) => return Err(Failure::retry("poison")),
                    _ => {}
                }
                Ok(())
            }
        };
        Running::spawn(builder.build(store, handler).unwrap())
    }

    /// Advances the clock until `condition` holds, and asserts that the broker's rules were kept.
    async fn until(&self, condition: impl Fn() -> bool) {
        let limit = self.clock.monotonic() + 20 * MINUTE;
        loop {
            for _ in 0..30 {
                tokio::task::yield_now().await;
            }
            assert_eq!(self.broker.state().violations, [""; 0]);
            if condition() {
                return;
            }
            assert!(self.clock.monotonic() < limit, "the condition is still false");
            self.clock.advance(SECOND / 20);
        }
    }

    async fn wait(&self, time: Duration) {
        let end = self.clock.monotonic() + time;
        self.until(|| self.clock.monotonic() >= end).await;
    }

    async fn until_empty(&self) {
        self.until(|| self.broker.state().messages.is_empty()).await;
    }

    async fn stop(&self, running: Running) -> Summary {
        running.shutdown.cancel();
        self.until(|| running.task.is_finished()).await;
        running.task.await.unwrap().unwrap()
    }

    /// Returns the numbers of the messages in all calls of this kind, in order.
    fn entries(&self, call: Call) -> Vec<usize> {
        self.broker.state().log.iter().filter(|entry| entry.0 == call).map(|entry| entry.1).collect()
    }

    fn deliveries(&self) -> usize {
        self.entries(Call::Fetch).len()
    }
}
