//! A simulated process: a real worker and relay, with a handler, dead-letter queue and destination that fail when a
//! fault is active.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use einmal::__private::SafeWrites;
use einmal::outbox::{self, Outbox};
use einmal::relay::{Destination, Outgoing, Relay, Undelivered};
use einmal::store::LocalState;
use einmal::worker::{Adapter, Chosen, PauseSwitch, Worker, WorkerBuilder, WorkerConfig};
use einmal::{
    Backoff, Context, DeadLetter, DeadLetterError, DeadLetters, Failure, InvalidSetting, Policy, Reply,
    Settings,
};
use einmal_test_support::hooks::Hooked;
use einmal_testkit::{Faults, FaultyStore};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::broker::{self, Behaviour, DeliverySender};
use crate::checks::{self, parse_id};
use crate::database::Client;
use crate::inbox::{self, Style};
use crate::retries::Ending;
use crate::router::Router;
use crate::store::Connection;
use crate::world::{SECOND, SimClock, World};
use crate::{FAULT_PHASE, control, expiry, steps};

pub(crate) const SCOPE: &str = "simulation";

pub(crate) struct Process {
    /// Unique within a run. A restarted process gets a new number.
    pub(crate) number: usize,
    pub(crate) faults: Faults,
    pub(crate) pause: PauseSwitch,
    clock: Arc<SimClock>,
    state: Mutex<ProcessState>,
}

#[derive(Default)]
pub(crate) struct ProcessState {
    store: Option<FaultyStore<Hooked<Connection>>>,
    inbox: Option<Client>,
    pub(crate) worker: Option<Running<Worker>>,
    pub(crate) relay: Option<Running<Relay>>,
    sender: Option<DeliverySender>,
    pub(crate) running_handlers: usize,
    pub(crate) last_progress: Duration,
    pub(crate) last_lossy_at: Option<Duration>,
    /// When calls that hung in the network were last let through.
    pub(crate) hung_until: Option<Duration>,
    pub(crate) paused_at: Option<Duration>,
    /// When the current worker started its latest handlers, and for which key and attempt.
    pub(crate) recent_starts: Vec<(Duration, String)>,
    /// This and the next two fields count the active faults of each kind on the process's connection to the store.
    pub(crate) store_down: u32,
    pub(crate) writes_down: u32,
    pub(crate) lossy_network: u32,
}

pub(crate) struct Running<T> {
    pub(crate) component: Arc<T>,
    shutdown: CancellationToken,
    task: JoinHandle<()>,
}

/// How a worker or relay ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    Graceful,
    /// Its future is dropped.
    Abrupt,
}

impl<T> Running<T> {
    async fn stop(self, world: &World, stop: Stop) -> Arc<T> {
        match stop {
            Stop::Graceful => self.shutdown.cancel(),
            Stop::Abrupt => self.task.abort(),
        }
        match tokio::time::timeout(30 * SECOND, self.task).await {
            Ok(Err(error)) if error.is_panic() => world.violation(format!("a component failed: {error}")),
            Ok(_) => {}
            Err(_) => world.violation("a graceful shutdown took longer than 30 s".to_owned()),
        }
        self.component
    }
}

impl Process {
    /// Makes the worker repeat the handovers that may not be synced.
    pub(crate) fn reconnect(&self) {
        if let Some(local) = self.state().store.as_ref().and_then(einmal::DedupStore::local_state) {
            local.record_connection();
        }
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "p{}", self.number)
    }
}

pub(crate) fn start(world: &Arc<World>, slot: usize) {
    let number = world.history.lock().unwrap().next_process();
    let local = LocalState::default();
    if world.scenario.syncs_late {
        local.record_late_syncs();
    }
    if world.scenario.has_replica {
        local.write_checks().record(Some(SafeWrites { before_check: 0, reason: "the replica lags" }));
    }
    let process = Arc::new_cyclic(|process| {
        let connection = Hooked(Connection { world: Arc::clone(world), process: process.clone(), local });
        let store = FaultyStore::new(connection);
        let (faults, state) =
            (store.faults(), ProcessState { store: Some(store), ..ProcessState::default() });
        Process {
            number,
            faults,
            pause: PauseSwitch::default(),
            clock: world.process_clock(),
            state: Mutex::new(state),
        }
    });
    let network = Arc::new(App { world: Arc::clone(world), process: Arc::clone(&process) });
    let mut inbox = world.scenario.controls.limit_pool(world.database.connect(network));
    if world.scenario.retries.is_some() {
        inbox.queue = Some(Arc::new(process.state().store.clone().unwrap()));
    }
    process.state().inbox = world.scenario.inbox.map(|_| inbox);
    world.log(format_args!("{process} starts"));
    world.processes().insert(slot, Arc::clone(&process));
    process.start_components(world);
}

impl Process {
    pub(crate) fn state(&self) -> MutexGuard<'_, ProcessState> {
        self.state.lock().unwrap()
    }

    pub(crate) fn sender(&self) -> Option<DeliverySender> {
        self.state().sender.clone()
    }

    pub(crate) fn has_lossy_network(&self) -> bool {
        self.state().lossy_network > 0
    }

    pub(crate) fn is_dead(&self) -> bool {
        self.clock.is_stopped()
    }

    pub(crate) fn made_progress(&self, world: &World) {
        self.state().last_progress = world.now();
    }

    pub(crate) fn start_components(self: &Arc<Self>, world: &Arc<World>) {
        let store = self.state().store.clone().unwrap();
        let app = App { world: Arc::clone(world), process: Arc::clone(self) };
        let (component, shutdown, (sender, source)) =
            (Arc::new(app.worker(store.clone())), CancellationToken::new(), mpsc::channel(1));
        let (worker, stop) = (Arc::clone(&component), shutdown.clone());
        let task = tokio::spawn(async move {
            worker.run(source, stop).await.unwrap();
        });
        self.state().worker = Some(Running { component, shutdown, task });
        self.state().sender = Some(sender);
        self.state().recent_starts.clear();
        self.made_progress(world);
        if world.scenario.has_outbox {
            let builder = Relay::builder(store).clock(self.clock.clone()).destination("out", app);
            let (component, shutdown) = (Arc::new(builder.build().unwrap()), CancellationToken::new());
            let (relay, stop) = (Arc::clone(&component), shutdown.clone());
            let task = tokio::spawn(async move { drop(relay.run(stop).await.unwrap()) });
            self.state().relay = Some(Running { component, shutdown, task });
        }
        broker::assign_free_partitions(world);
    }

    /// Stops the worker and the relay, and checks that the worker's counters add up.
    pub(crate) async fn stop_components(self: &Arc<Self>, world: &Arc<World>, stop: Stop) {
        let (worker, relay, _sender) = {
            let mut state = self.state();
            (state.worker.take().unwrap(), state.relay.take(), state.sender.take())
        };
        let stop_relay = async {
            if let Some(relay) = relay {
                relay.stop(world, stop).await;
            }
        };
        let (worker, ()) = tokio::join!(worker.stop(world, stop), stop_relay);
        // Aborted tasks drop their deliveries when the runtime next polls them.
        sleep(Duration::from_millis(1)).await;
        checks::on_worker_end(world, &worker.summary());
        broker::leave_group(world, self);
    }

    /// Kills the process. After this call, its remaining tasks can't reach the store.
    pub(crate) fn die(&self) {
        self.clock.stop();
        self.faults.down(true);
    }

    pub(crate) fn forget_components(&self) {
        let state = &mut *self.state();
        (state.store, state.inbox, state.worker, state.relay, state.sender) = (None, None, None, None, None);
    }
}

/// The user's code in a process.
#[derive(Clone)]
pub(crate) struct App {
    pub(crate) world: Arc<World>,
    pub(crate) process: Arc<Process>,
}

impl fmt::Debug for App {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "App({})", self.process)
    }
}

/// A guard that counts a handler as running until it is dropped.
struct HandlerRun<'a>(&'a App);

impl Drop for HandlerRun<'_> {
    fn drop(&mut self) {
        self.0.process.state().running_handlers -= 1;
        self.0.process.made_progress(&self.0.world);
    }
}

impl Adapter for App {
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
        let settings = chosen.settings.waiting_in_place(self.world.scenario.is_fifo);
        worker(settings.clock(self.process.clock.clone()).dead_letters(self))
    }
}

impl App {
    /// Returns the ID in the payload. A panic alone would only fail the attempt.
    pub(crate) fn message_id(&self, context: &Context) -> usize {
        if context.payload().is_empty() {
            self.world.violation(format!("{} reached its handler while it was offloaded", context.key()));
        }
        if self.world.scenario.has_format && context.delivery().event().is_none() {
            self.world.violation(format!("{} reached its handler without being decoded", context.key()));
        }
        parse_id(context.delivery().data().unwrap())
    }

    fn worker(&self, store: FaultyStore<Hooked<Connection>>) -> Worker {
        let scenario = self.world.scenario;
        let policy = Policy::builder()
            .lease(scenario.lease)
            .on_expired(einmal::OnExpired::DeadLetter)
            .pipeline(scenario.pipeline)
            .shared_tx(if scenario.inbox.is_some_and(|inbox| inbox.style == Style::Shared) { 8 } else { 1 });
        let policy = match scenario.retries {
            Some(Ending::Expiry) => policy.max_age(60 * SECOND),
            Some(_) => policy,
            None => policy.max_attempts(3).backoff(Backoff { max: 4 * SECOND, ..Backoff::default() }),
        };
        let lanes = if scenario.orders_by_key { einmal::worker::Lanes::Partition } else { scenario.lanes };
        let retries = einmal::worker::DurableRetries::default();
        let config = WorkerConfig { lanes, limits: scenario.limits, ..WorkerConfig::default() };
        let mut builder = scenario
            .controls
            .apply(WorkerBuilder::new(self.clone(), config))
            .policy(policy.build().unwrap())
            .durable_retries(scenario.retries.map(|_| retries))
            .pause_switch(self.process.pause.clone());
        if scenario.has_outbox {
            builder = builder.outbox(Outbox::new(["out"]));
        }
        if scenario.orders_by_key {
            builder = builder.order_by_key();
        }
        if scenario.has_format {
            builder = builder.format(self.clone());
        }
        if scenario.has_skips {
            builder = builder.tombstones(einmal::Tombstones::PassOver);
        }
        if scenario.rebuilds {
            builder = builder.rebuilds(crate::rebuild::settings());
        }
        let (app, inbox) = (self.clone(), scenario.inbox.zip(self.process.state().inbox.clone()));
        if let Some((inbox, store)) = inbox {
            match scenario.has_batch_handler {
                true => builder.inbox_mode(inbox.mode).build_batch_in_tx(store, app).unwrap(),
                false if inbox.is_routed => {
                    builder.inbox_mode(inbox.mode).build_run(store.clone(), Router::new(store, app)).unwrap()
                }
                false => builder.inbox_mode(inbox.mode).build_in_tx(store, app).unwrap(),
            }
        } else if scenario.has_batch_handler {
            let handler = move |batch| app.clone().handle_batch(batch);
            builder.build_batch(store, handler).unwrap()
        } else {
            let handler = move |context| {
                let handled = app.clone().handle_batch(vec![context]);
                async move { handled.await?.remove(0) }
            };
            builder.build(store, handler).unwrap()
        }
    }

    /// Stops at the first failure, as a batch handler must if it relies on another order than that of keys.
    pub(crate) async fn handle_batch(self, batch: Vec<Context>) -> Result<einmal::Answers, Failure> {
        let Self { world, process } = &self;
        process.state().running_handlers += 1;
        control::on_handler_start(world, process, &batch[0]);
        expiry::on_handler_start(world, &batch);
        let (_run, mut results, mut finished) = (HandlerRun(&self), Vec::new(), Vec::new());
        for context in &batch {
            let id = self.message_id(context);
            let message = world.broker.lock().unwrap().messages[id];
            checks::on_handler_start(world, process, id, &finished);
            if let Err(failure) = steps::run(world, context, id).await {
                results.push(Err(failure));
                break;
            }
            let is_slow = message.behaviour == Behaviour::IsSlow;
            sleep(match world.scenario.inbox {
                Some(_) => inbox::run_time(world, is_slow),
                None => world.millis(if is_slow { 1000..25_000 } else { 0..300 }),
            })
            .await;
            let (outages, is_durable) = (*world.outages(), world.scenario.retries.is_some());
            let result = match message.behaviour {
                _ if outages.handlers_fail > 0 => Err(Failure::retry("a dependency is unavailable")),
                Behaviour::AlwaysFails if !outages.is_bug_fixed => Err(Failure::retry("it always fails")),
                Behaviour::FailsSometimes if is_durable && world.now() < FAULT_PHASE && world.chance(60) => {
                    Err(match world.pick(0..4) {
                        0 => {
                            world.history.lock().unwrap().snoozing.insert(id);
                            Failure::snooze(world.millis(0..20_000))
                        }
                        1 => Failure::retry_after(world.millis(0..20_000)),
                        2 if id.is_multiple_of(2) => return Err(Failure::unavailable("its tenant is down")),
                        2 => Failure::unavailable("its tenant is down"),
                        _ => Failure::retry("it fails sometimes"),
                    })
                }
                Behaviour::FailsSometimes if !is_durable && world.chance(50) => {
                    Err(Failure::retry("it fails sometimes"))
                }
                Behaviour::IsRejected => {
                    finished.push(id);
                    Err(Failure::reject("it is invalid"))
                }
                _ => {
                    finished.push(id);
                    if world.scenario.sends(id) {
                        let order = world
                            .scenario
                            .lane(message)
                            .map_or_else(|| format!("m{id}"), |lane| lane.to_string());
                        context
                            .send(outbox::Message::to("out").in_order_of(order).payload(id.to_string()))?;
                    }
                    Ok(Reply::bytes("done"))
                }
            };
            results.push(result);
            let may_continue = world.scenario.shares_missing_key
                && world.scenario.inbox.is_none()
                && world.scenario.has_key(message);
            if results.last().is_some_and(Result::is_err) && !may_continue {
                break;
            }
        }
        finished.into_iter().for_each(|id| checks::on_handler_finish(world, process, id));
        Ok(results)
    }
}

#[async_trait]
impl DeadLetters for App {
    async fn publish(&self, dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
        let world = &self.world;
        sleep(world.millis(0..50)).await;
        while world.outages().dead_letters_hang > 0 {
            sleep(SECOND / 4).await;
        }
        if world.outages().dead_letters_fail > 0 {
            return Err(DeadLetterError::new("the dead-letter queue is unavailable"));
        }
        let is_expired = dead_letter.reason.detail().is_some_and(|detail| detail.starts_with("expired"));
        checks::on_dead_letter(world, parse_id(dead_letter.delivery.data().unwrap()), is_expired);
        Ok(())
    }
}

#[async_trait]
impl Destination for App {
    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        let world = &self.world;
        sleep(world.millis(0..50)).await;
        let outages = *world.outages();
        if outages.destination_fails > 0 {
            return Err(Undelivered::down("connection refused"));
        }
        checks::on_outbox_delivery(world, parse_id(message.payload().unwrap()), message.id().to_string());
        if outages.confirmations_lost > 0 && world.chance(50) {
            std::future::pending::<()>().await;
        }
        Ok(())
    }
}
