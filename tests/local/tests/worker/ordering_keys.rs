//! Tests of the order per key among jobs, in a redrive, and behind a dead letter.
//!
//! The first letter of a message's ID is its ordering key.

mod held_keys;
mod holders;
mod jobs;
mod redrive;
mod wakes;
mod without_ids;

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::jobs::{Job, Jobs};
use einmal::operator::{Actor, Filter, Operator, RedriveOptions, Selection};
use einmal::worker::{Adapter, Chosen, DurableRetries, Lanes, Worker, WorkerBuilder, WorkerConfig};
use einmal::{Clock, Context, DedupStore, Delivery, Failure, Handler, InvalidSetting, Settings};
use einmal_testkit::ManualClock;

use crate::common::outbox::{Store, is_queue_empty, run_for, run_until, store};
use crate::common::{Journal, MemoryDeadLetters, RunningWorker, SCOPE, SECOND, delivery, run};
use crate::jobs::RunningJobWorker;

type Fail = fn() -> Failure;
const REJECT: Fail = || Failure::reject("no rate");
const RETRY: Fail = || Failure::retry("down");
const HOUR: Duration = Duration::from_secs(3600);

#[derive(Clone)]
struct World {
    clock: ManualClock,
    store: Store,
    jobs: Jobs,
    operator: Operator,
    broker_dlq: MemoryDeadLetters,
    failing: Arc<Mutex<HashMap<String, Fail>>>,
    started: Journal,
    done: Journal,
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
        worker(chosen.settings.clock(self.clock.shared()).dead_letters(self.broker_dlq))
    }
}

fn job(id: &str) -> Job {
    Job::new(id, id.to_owned()).ordering_key(&id[..1])
}

fn record(offset: i64, id: &str) -> Delivery {
    delivery(offset, id).with_key(Some(id[..1].to_owned().into()))
}

fn ada() -> Actor {
    Actor::new("ada", "")
}

impl World {
    fn new() -> Self {
        let clock = ManualClock::new();
        let store = store(&clock);
        let jobs = Jobs::builder(store.clone(), "q").clock(clock.shared()).build().unwrap();
        let operator = Operator::new(store.inner().clone()).with_clock(clock.shared());
        let (broker_dlq, failing, started, done) = Default::default();
        Self { clock, store, jobs, operator, broker_dlq, failing, started, done }
    }

    fn fail(&self, id: &str, failure: Fail) {
        self.failing.lock().unwrap().insert(id.to_owned(), failure);
    }

    fn fix(&self) {
        self.failing.lock().unwrap().clear();
    }

    /// Messages with odd numbers are slow, so their successors would finish first if they ran concurrently.
    fn handler(&self) -> impl Handler + use<> {
        let world = self.clone();
        move |context: Context| {
            let world = world.clone();
            async move {
                let id = context.key().id().as_str();
                assert_eq!(context.delivery().key().unwrap(), &id[..1]);
                world.started.append(id);
                let failure = world.failing.lock().unwrap().get(id).copied();
                if let Some(failure) = failure {
                    return Err(failure());
                }
                if id.ends_with(['1', '3', '5']) {
                    world.clock.sleep(SECOND * 3 / 2).await;
                }
                world.done.append(id);
                Ok(())
            }
        }
    }

    fn job_worker(&self, retries: impl Into<Option<DurableRetries>>) -> RunningJobWorker {
        RunningJobWorker::spawn(self.jobs.worker().durable_retries(retries).handle(self.handler()).unwrap())
    }

    fn consumer(&self, lanes: Lanes, retries: DurableRetries) -> RunningWorker {
        let builder = WorkerBuilder::new(self.clone(), WorkerConfig { lanes, ..WorkerConfig::default() });
        run(builder.durable_retries(retries).build(self.store.clone(), self.handler()).unwrap())
    }

    async fn enqueue(&self, ids: &str) {
        self.jobs.enqueue_all(ids.split(' ').map(job)).await.unwrap();
    }

    /// Runs for `seconds`, and returns the IDs of all finished messages, grouped by key.
    async fn done_after(&self, seconds: u32) -> String {
        run_for(&self.clock, seconds * SECOND).await;
        let mut done = self.done.lines();
        done.sort_by_key(|id| id.as_bytes()[0]);
        done.join(" ")
    }

    async fn dead_letters(&self) -> Selection {
        self.operator.select(&Filter::default()).await.unwrap()
    }

    async fn redrive(&self) {
        self.operator.redrive(&self.dead_letters().await, &RedriveOptions::default(), &ada()).await.unwrap();
        let has_ended =
            async || self.operator.redrives().await.unwrap().iter().all(|redrive| redrive.state.has_ended());
        run_until(&self.clock, has_ended).await;
    }
}
