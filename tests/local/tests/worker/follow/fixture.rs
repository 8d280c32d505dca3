//! A consumer of payments, its broker, and a queue of timers that follows it.
//!
//! The first letter of a message's or a job's ID is its ordering key.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use einmal::__private::{EndSampler, Followed, Following, SourceEnd};
use einmal::jobs::{Job, JobWorkerBuilder, Jobs};
use einmal::operator::Operator;
use einmal::outbox::Bound;
use einmal::worker::{DurableRetries, Lanes, WorkerBuilder};
use einmal::{Context, Failure, Handler, MemoryStore};
use einmal_testkit::{FaultyStore, Handle, Settlement};

use crate::common::controlled::Rig;
use crate::common::outbox::{run_for, run_until};
use crate::common::*;
use crate::jobs::RunningJobWorker;

type MakeFailure = fn() -> Failure;

/// A log whose messages stay unread until a test delivers them.
#[derive(Clone, Default)]
pub(super) struct Broker {
    log: Arc<Mutex<Vec<Record>>>,
    pub(super) is_down: Arc<AtomicBool>,
    pub(super) samples: Arc<AtomicUsize>,
}

struct Record {
    id: String,
    delivery: Option<Handle>,
}

struct End {
    broker: Broker,
    len: usize,
}

impl Broker {
    pub(super) fn publish(&self, ids: &str) {
        let records = ids.split(' ').map(|id| Record { id: id.to_owned(), delivery: None });
        self.log.lock().unwrap().extend(records);
    }

    /// Delivers all messages except the last `lag`.
    pub(super) fn deliver(&self, consumer: &mut RunningWorker, lag: usize) {
        let mut log = self.log.lock().unwrap();
        let end = log.len().saturating_sub(lag);
        for (offset, record) in
            log[..end].iter_mut().enumerate().filter(|(_, record)| record.delivery.is_none())
        {
            let key = record.id.as_bytes()[..1].to_vec();
            let message = delivery(offset.try_into().unwrap(), &record.id).with_key(Some(key.into()));
            record.delivery = Some(consumer.source.push(message));
        }
    }

    fn check(&self) -> Result<(), String> {
        if self.is_down.load(Ordering::Relaxed) { Err("connection refused".to_owned()) } else { Ok(()) }
    }
}

#[async_trait]
impl EndSampler for Broker {
    async fn sample(&self) -> Result<Box<dyn SourceEnd>, String> {
        self.samples.fetch_add(1, Ordering::Relaxed);
        self.check()?;
        Ok(Box::new(End { broker: self.clone(), len: self.log.lock().unwrap().len() }))
    }
}

#[async_trait]
impl SourceEnd for End {
    async fn is_passed(&mut self) -> Result<bool, String> {
        self.broker.check()?;
        let is_settled =
            |record: &Record| record.delivery.as_ref().map(Handle::fate) == Some(Settlement::Settled);
        Ok(self.broker.log.lock().unwrap()[..self.len].iter().all(is_settled))
    }

    fn sources(&self) -> Vec<Arc<str>> {
        vec!["topic".into()]
    }
}

#[derive(Clone)]
pub(super) struct Shop {
    pub(super) rig: Rig,
    pub(super) store: FaultyStore<MemoryStore>,
    pub(super) broker: Broker,
    pub(super) timers: Jobs,
    /// The payments and the timers that have succeeded.
    pub(super) done: Journal,
    failing: Arc<Mutex<Vec<(String, MakeFailure)>>>,
}

impl Shop {
    pub(super) fn new() -> Self {
        Self::with_bound(Bound::default())
    }

    pub(super) fn with_bound(bound: Bound) -> Self {
        let rig = Rig::default();
        let store = FaultyStore::new(rig.store());
        let timers =
            Jobs::builder(store.clone(), "timers").clock(rig.clock.shared()).bound(bound).build().unwrap();
        Self {
            rig,
            store,
            broker: Broker::default(),
            timers,
            done: Journal::default(),
            failing: Arc::default(),
        }
    }

    pub(super) fn fail(&self, id: &str, failure: MakeFailure) {
        self.failing.lock().unwrap().push((id.to_owned(), failure));
    }

    pub(super) fn heal(&self, id: &str) {
        self.failing.lock().unwrap().retain(|(failing, _)| failing != id);
    }

    pub(super) fn call(&self, context: &Context) -> Result<(), Failure> {
        let id = context.key().id().as_str();
        self.rig.calls.append(id);
        if let Some((_, failure)) = self.failing.lock().unwrap().iter().find(|(failing, _)| failing == id) {
            return Err(failure());
        }
        self.done.append(id);
        Ok(())
    }

    pub(super) fn handler(&self) -> impl Handler + use<> {
        let shop = self.clone();
        move |context: Context| std::future::ready(shop.call(&context))
    }

    pub(super) fn payments(&self) -> WorkerBuilder<Rig> {
        let builder = WorkerBuilder::new(self.rig.clone(), config(Lanes::Partition)).order_by_key();
        builder.durable_retries(DurableRetries::default()).store_dead_letters()
    }

    pub(super) fn start_payments(&self) -> RunningWorker {
        run(self.payments().build(self.store.clone(), self.handler()).unwrap())
    }

    pub(super) fn start_timers(&self, payments: &RunningWorker) -> RunningJobWorker {
        self.start_timers_with(
            self.timers.worker(),
            Followed::new(&payments.worker, self.broker.clone()).unwrap(),
        )
    }

    pub(super) fn start_timers_with(
        &self,
        builder: JobWorkerBuilder,
        followed: Followed,
    ) -> RunningJobWorker {
        let worker = builder.handle(self.handler()).unwrap();
        Following::new(&worker).follow(vec![("payments".to_owned(), followed)]).unwrap();
        RunningJobWorker::spawn(worker)
    }

    /// Enqueues timers that are due in one second. An ID that begins with `_` has no key.
    pub(super) async fn set_timers(&self, ids: &str) {
        for id in ids.split(' ') {
            self.timers.enqueue(keyed_job(id).after(SECOND)).await.unwrap();
        }
    }

    pub(super) async fn wait(&self, time: Duration) {
        run_for(&self.rig.clock, time).await;
    }

    pub(super) async fn wait_until_done(&self, id: &str) {
        run_until(&self.rig.clock, async || self.done.count(id) > 0).await;
    }

    pub(super) fn done_sorted(&self) -> String {
        let mut done = self.done.lines();
        done.sort();
        done.join(" ")
    }

    pub(super) fn operator(&self) -> Operator {
        Operator::new(self.store.clone())
    }
}

pub(super) fn keyed_job(id: &str) -> Job {
    Job::new(id, "").ordering_key(id[..1].trim_start_matches('_'))
}

pub(super) fn health(timers: &RunningJobWorker) -> String {
    let health = timers.worker.health().read_with_details();
    assert!(health.ready);
    health.reasons.join("; ")
}
