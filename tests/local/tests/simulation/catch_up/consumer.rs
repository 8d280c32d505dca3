//! The workers of a busy consumer on an inbox, and the checks that apply to them at every moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use async_trait::async_trait;
use einmal::store::LocalState;
use einmal::worker::{
    Ack, Adapter, Assignment, Chosen, DurableRetries, Incoming, Lanes, Worker, WorkerBuilder, WorkerConfig,
};
use einmal::{Context, Delivery, Failure, InvalidSetting, Position, Reply, Settings, TxHandler};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::checks::id_of;
use crate::database::{Client, Direct, Tx};
use crate::inbox::Inbox;
use crate::process::SCOPE;
use crate::store::Connection;
use crate::world::{SECOND, World};

pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_IDLE: Duration = Duration::from_secs(2);
const MAX_UNREPORTED: Duration = Duration::from_secs(35);

#[derive(Clone, Copy, Debug)]
pub(super) struct Setup {
    pub(super) workers: usize,
    /// The concurrency of each worker, or the size of its connection pool.
    pub(super) handlers: usize,
    pub(super) is_limited_by_pool: bool,
    pub(super) lanes: Lanes,
    pub(super) partitions: usize,
    pub(super) run_time: Duration,
}

impl Setup {
    /// Returns how many slow handlers can run, which leaves out the reserve.
    pub(super) const fn capacity(self) -> usize {
        let reserve = if self.handlers >= 32 && !self.is_limited_by_pool { self.handlers / 8 } else { 0 };
        self.workers * (self.handlers - reserve)
    }
}

/// What a message's handler does during the incident.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    None,
    Fails,
    FailsOnce,
    Hangs,
}

struct Pending {
    key: usize,
    fault: Fault,
    failures: u32,
    is_running: bool,
    /// The worker of its last attempt.
    worker: usize,
    stored_at: Option<Duration>,
}

#[derive(Default)]
struct State {
    sent: usize,
    pending: BTreeMap<usize, Pending>,
    is_fixed: bool,
    workers: Vec<(Weak<Worker>, mpsc::Sender<Incoming<Receipt>>)>,
}

#[derive(Clone)]
pub(super) struct Consumer {
    pub(super) world: Arc<World>,
    setup: Setup,
    /// The worker whose handler this is.
    worker: usize,
    assignment: Assignment,
    state: Arc<Mutex<State>>,
}

struct Receipt(Consumer, usize);

impl Ack for Receipt {
    fn settle(self) {
        if let Some(message) = self.0.state().pending.get_mut(&self.1) {
            message.stored_at = Some(self.0.world.now());
        }
    }
}

impl Adapter for Consumer {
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
        worker(chosen.settings.clock(self.world.process_clock()))
    }
}

#[async_trait]
impl TxHandler<Client> for Consumer {
    async fn handle(&self, context: Context, _: &mut Tx) -> Result<Reply, Failure> {
        let id = id_of(context.key());
        let fault = self.begin(id);
        sleep(match fault {
            Fault::None => self.setup.run_time * self.world.pick(80..121) as u32 / 100,
            Fault::Fails | Fault::FailsOnce => SECOND / 100,
            Fault::Hangs => TIMEOUT,
        })
        .await;
        let pending = &mut self.state().pending;
        let message = pending.remove(&id).unwrap();
        if fault == Fault::None {
            return Ok(Reply::none());
        }
        pending.insert(id, Pending { failures: message.failures + 1, is_running: false, ..message });
        Err(Failure::retry("the call failed"))
    }
}

impl Consumer {
    pub(super) fn start(seed: u64, setup: Setup) -> Self {
        let inbox = Inbox::from_seed(seed % 2 * 4);
        let world = World::with_variant(seed, Some(inbox), None);
        let consumer =
            Self { world, setup, worker: 0, assignment: Assignment::default(), state: Arc::default() };
        for worker in 0..setup.workers {
            let world = Arc::clone(&consumer.world);
            let mut store = world.database.connect(Arc::new(Direct));
            store.queue =
                Some(Arc::new(Connection { world, process: Weak::new(), local: LocalState::default() }));
            let mut config = WorkerConfig { lanes: setup.lanes, ..WorkerConfig::default() };
            match setup.is_limited_by_pool {
                // One connection is reserved for other consumers.
                true => store = store.with_own_pool(setup.handlers + 1),
                false => config.limits.handlers = setup.handlers,
            }
            let builder = WorkerBuilder::new(consumer.clone(), config)
                .inbox_mode(inbox.mode)
                .durable_retries(DurableRetries::default());
            let worker = Arc::new(builder.build_in_tx(store, Self { worker, ..consumer.clone() }).unwrap());
            let (sender, source) = mpsc::channel(100_000);
            consumer.state().workers.push((Arc::downgrade(&worker), sender));
            tokio::spawn(async move { worker.run(source, CancellationToken::new()).await });
        }
        consumer
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub(super) fn send(&self, key: usize, fault: Fault) -> usize {
        let mut state = self.state();
        let (id, partition) = (state.sent, key % self.setup.partitions);
        state.sent += 1;
        state
            .pending
            .insert(id, Pending { key, fault, failures: 0, is_running: false, worker: 0, stored_at: None });
        let position = Position::in_log("log", partition.try_into().unwrap(), id.try_into().unwrap());
        let delivery = Delivery::new(position, Some("{}".into()))
            .with_key(Some(key.to_string().into()))
            .with_headers(vec![("message-id".into(), Some(format!("m{id}").into()))]);
        let incoming =
            Incoming { delivery, assignment: self.assignment.clone(), ack: Receipt(self.clone(), id) };
        assert!(state.workers[partition % self.setup.workers].1.try_send(incoming).is_ok());
        id
    }

    /// Checks that the message may start, and returns what happens to this attempt.
    fn begin(&self, id: usize) -> Fault {
        let State { pending, is_fixed, .. } = &mut *self.state();
        let Some(message) = pending.get_mut(&id).filter(|message| !message.is_running) else {
            self.world.violation(format!("m{id} runs twice"));
            return Fault::None;
        };
        (message.is_running, message.worker) = (true, self.worker);
        let Pending { key, fault, failures, .. } = *message;
        self.world.log(format_args!("m{id} of key {key} starts after {failures} failures"));
        if self.setup.lanes != Lanes::None && pending.range(..id).any(|(_, earlier)| earlier.key == key) {
            self.world.violation(format!("m{id} overtakes an earlier message of its key"));
        }
        if *is_fixed || (fault == Fault::FailsOnce && failures > 0) { Fault::None } else { fault }
    }

    pub(super) fn fix(&self) {
        self.world.log("the incident ends");
        self.state().is_fixed = true;
    }

    pub(super) fn is_done(&self, id: usize) -> bool {
        !self.state().pending.contains_key(&id)
    }

    pub(super) fn failures(&self, id: usize) -> u32 {
        self.state().pending[&id].failures
    }

    /// Divides the keys into `parts`, and returns the most unfinished messages that any part has.
    pub(super) fn largest_backlog(&self, parts: usize) -> usize {
        let mut counts = BTreeMap::new();
        self.state()
            .pending
            .values()
            .for_each(|message| *counts.entry(message.key % parts).or_insert(0) += 1);
        counts.into_values().max().unwrap_or(0)
    }

    /// Returns whether only the newest messages are unfinished.
    pub(super) fn has_caught_up(&self) -> bool {
        let state = self.state();
        let is_recent = |(id, message): (&usize, &Pending)| {
            state.sent - id <= 2 * self.setup.capacity() && message.failures == 0
        };
        state.pending.iter().all(is_recent)
    }

    /// Runs until it is dropped.
    pub(super) async fn monitor(&self) {
        let (Self { world, setup, .. }, mut passed_over) = (self, BTreeMap::new());
        loop {
            sleep(SECOND / 4).await;
            let (state, now, mut keys) = (self.state(), world.now(), BTreeSet::new());
            let running = || state.pending.values().filter(|message| message.is_running);
            if running().filter(|message| message.failures > 0).count()
                > setup.workers * setup.handlers.div_ceil(2)
            {
                world.violation("retries use more than half of the handlers".to_owned());
            }

            // Like a new message, it stays with the worker that has taken it.
            let has_idle_handler = (0..setup.workers).all(|worker| {
                running().filter(|message| message.worker == worker).count()
                    < setup.capacity() / setup.workers
            });
            passed_over = (state.pending.iter())
                .filter(|(_, message)| has_idle_handler && keys.insert(message.key))
                .filter(|(_, head)| head.stored_at.is_some() && head.failures == 0 && !head.is_running)
                .map(|(id, _)| (*id, passed_over.get(id).copied().unwrap_or(now)))
                .collect();
            if passed_over.values().any(|since| now - *since > MAX_IDLE) {
                world.violation("a healthy stored message waits while a handler is idle".to_owned());
            }

            let reports = |(worker, _): &(Weak<Worker>, _)| {
                let reasons = worker.upgrade().unwrap().health().read().reasons;
                reasons.iter().any(|reason| reason.contains("wait in the store"))
            };
            let oldest = state.pending.values().filter_map(|message| message.stored_at).min();
            if oldest.is_some_and(|at| now - at > MAX_UNREPORTED) && !state.workers.iter().all(reports) {
                world.violation("health does not report the stored messages".to_owned());
            }
        }
    }
}
