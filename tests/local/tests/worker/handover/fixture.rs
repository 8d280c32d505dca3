//! A worker with durable retries, whose handler fails for chosen messages.

use std::sync::{Arc, Mutex};

use einmal::worker::{DurableRetries, Lanes, WorkerBuilder};
use einmal::{Context, DedupStore, Delivery, Failure, Handler, MemoryStore, Reply};
use einmal_testkit::FaultyStore;

use crate::common::controlled::Rig;
use crate::common::outbox::run_until;
use crate::common::*;

#[derive(Clone)]
pub(super) struct Scene {
    pub(super) rig: Rig,
    pub(super) store: FaultyStore<MemoryStore>,
    pub(super) failure: fn() -> Failure,
    pub(super) failing_ids: Arc<Mutex<&'static str>>,
    pub(super) succeeded: Journal,
}

impl Scene {
    pub(super) fn failing(ids: &'static str) -> Self {
        let rig = Rig::default();
        let (store, failing_ids) = (FaultyStore::new(rig.store()), Arc::new(Mutex::new(ids)));
        Self { rig, store, failure: || Failure::retry("bug"), failing_ids, succeeded: Journal::default() }
    }

    /// Uses `lanes` as the adapter's default.
    pub(super) fn builder(&self, lanes: Lanes) -> WorkerBuilder<Rig> {
        WorkerBuilder::new(self.rig.clone(), config(lanes)).durable_retries(DurableRetries::default())
    }

    pub(super) fn call(&self, context: &Context) -> Result<Reply, Failure> {
        let id = context.key().id().as_str();
        self.rig.calls.append(id);
        if self.failing_ids.lock().unwrap().contains(id) {
            return Err((self.failure)());
        }
        self.succeeded.append(id);
        Ok(Reply::none())
    }

    pub(super) fn handler(&self) -> impl Handler + use<> {
        let scene = self.clone();
        move |context: Context| std::future::ready(scene.call(&context))
    }

    pub(super) fn start(&self, builder: WorkerBuilder<Rig>) -> RunningWorker {
        run(builder.build(self.store.clone(), self.handler()).unwrap())
    }

    pub(super) fn done(&self) -> String {
        self.succeeded.lines().join(" ")
    }

    pub(super) async fn stored(&self) -> u64 {
        self.store.inner().queue().unwrap().look().await.unwrap().iter().map(|counts| counts.waiting).sum()
    }

    /// Ends the failures, and waits until the queue is empty.
    pub(super) async fn heal(&self) {
        *self.failing_ids.lock().unwrap() = "";
        run_until(&self.rig.clock, async || self.stored().await == 0).await;
    }
}

pub(super) fn record(id: &str) -> Delivery {
    delivery(7, id).with_key(Some(id.as_bytes()[..1].to_vec().into()))
}

/// Delivers the space-separated `ids`, and lets the worker run without advancing the clock.
pub(super) async fn push(running: &mut RunningWorker, ids: &str) {
    ids.split(' ').for_each(|id| _ = running.source.push(record(id)));
    run_until_idle().await;
}
