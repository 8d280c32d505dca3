//! A process with a real consumer, job worker and relay, and the user's code that they call.

use std::sync::Arc;

use async_trait::async_trait;
use einmal::__private::Deployment;
use einmal::__private::adapt::{AttemptTimer, Running};
use einmal::claim::Claim;
use einmal::outbox::Outbox;
use einmal::relay::{Destination, Outgoing, Relay, Undelivered};
use einmal::worker::{Adapter, Chosen, HealthCell, Worker, WorkerBuilder, WorkerConfig, WorkerError};
use einmal::{Context, Failure, InTx, InvalidSetting, Reply, Settings, TxHandler};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::consumer::{Consumer, POLL_INTERVAL};
use super::store::{Store, Tx};
use super::traffic::{DESTINATION, Flaw, Item, jobs};
use super::{Handler, Run, checks};
use crate::checks::parse_id;

pub(super) const SCOPE: &str = "payments";

pub(super) struct Process {
    name: String,
    store: Store,
    health: HealthCell,
    shutdown: CancellationToken,
    task: JoinHandle<()>,
}

impl Process {
    pub(super) fn is_shutting_down(&self) -> bool {
        self.shutdown.is_cancelled()
    }
}

/// Starts a process in `slot`, unless that has one.
pub(super) fn start(run: &Arc<Run>, slot: usize) {
    if run.process(slot).is_some() {
        return;
    }
    let name = format!("p{}", run.world.history.lock().unwrap().next_process());
    run.log(format_args!("{name} starts"));
    let store = Store::connect(run);
    let app = App { run: Arc::clone(run) };
    let worker = app.worker(&store);
    let relay =
        Relay::builder(store.clone()).clock(store.clock.clone()).destination(DESTINATION, app.clone());
    let relay = relay.build().unwrap();
    let jobs =
        jobs(&store).worker().concurrency(2).handle(move |context| app.clone().run_job(context)).unwrap();
    let (health, shutdown) = (worker.health().clone(), CancellationToken::new());
    let task = tokio::spawn({
        let (run, name, shutdown) = (Arc::clone(run), name.clone(), shutdown.clone());
        async move {
            let consume = consume(&run, &name, &worker, &shutdown);
            let ((), relayed, worked) =
                tokio::join!(consume, relay.run(shutdown.clone()), jobs.run(shutdown.clone()));
            if relayed.is_err() || worked.is_err() {
                run.violation(format!("{name} has failed: {relayed:?} {worked:?}"));
            }
        }
    });
    run.processes.lock().unwrap().insert(slot, Arc::new(Process { name, store, health, shutdown, task }));
}

async fn consume(run: &Arc<Run>, name: &str, worker: &Worker, shutdown: &CancellationToken) {
    let (mut consumer, source) = Consumer::new(run, name, worker);
    let has_ended = CancellationToken::new();
    let work = async {
        let result = match worker.check_start(shutdown).await {
            Some(result) => result,
            None => worker.run(source, has_ended.clone()).await,
        };
        has_ended.cancel();
        match result {
            Ok(_) => {}
            Err(WorkerError::Hazard(reason)) => checks::on_stop(run, name, &reason),
            Err(error) => run.violation(format!("{name} has failed: {error}")),
        }
    };
    let poll = async {
        while !consumer.has_left() {
            sleep(POLL_INTERVAL).await;
            consumer.is_closing = shutdown.is_cancelled() || has_ended.is_cancelled();
            if Deployment::new(worker).may_read() {
                consumer.poll();
            }
            checks::read_reports(run, worker.health());
        }
        has_ended.cancel();
    };
    tokio::join!(work, poll);
}

pub(super) fn kill(run: &Run, slot: usize) {
    let Some(process) = run.processes.lock().unwrap().remove(&slot) else { return };
    run.log(format_args!("{} ends", process.name));
    checks::read_reports(run, &process.health);
    process.store.clock.stop();
    process.task.abort();
}

pub(super) async fn shut_down(run: &Run, slot: usize) {
    let Some(process) = run.process(slot) else { return };
    run.log(format_args!("{} shuts down", process.name));
    process.shutdown.cancel();
    // As under an orchestrator, a process that takes too long is killed.
    run.wait_until(30 * crate::world::SECOND, || process.task.is_finished()).await;
    if run.process(slot).is_some_and(|current| Arc::ptr_eq(&current, &process)) {
        kill(run, slot);
    }
}

/// The user's code.
#[derive(Clone)]
struct App {
    run: Arc<Run>,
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
        worker(chosen.settings)
    }
}

impl App {
    fn worker(&self, store: &Store) -> Worker {
        let builder = WorkerBuilder::new(self.clone(), WorkerConfig::default())
            .order_by_key()
            .store_dead_letters()
            .outbox(Outbox::new([DESTINATION]))
            .mode(self.run.mode.clone())
            .clock(store.clock.clone());
        let (app, store) = (self.clone(), store.clone());
        let worker = match self.run.setup.handler {
            Handler::Inbox => builder.build_in_tx(store, app),
            Handler::InboxWithStep => {
                let in_tx = InTx::new(Arc::new(store.clone()), app.clone());
                builder.build_run(store, StepThenTx { app, in_tx })
            }
            Handler::WithoutTransaction => builder.build(store, move |context: Context| {
                let app = app.clone();
                async move { app.process(&context).await.map(drop) }
            }),
        };
        worker.unwrap()
    }

    fn item(&self, context: &Context) -> Item {
        self.run.item(parse_id(context.payload()))
    }

    async fn work_on(&self, item: Item) -> Option<Flaw> {
        let flaw = item.flaw_at(self.run.now());
        self.run.take_time(if flaw == Some(Flaw::IsSlow) { 6000 } else { 200 }).await;
        flaw
    }

    async fn process(&self, context: &Context) -> Result<Item, Failure> {
        let item = self.item(context);
        checks::on_handler_start(&self.run, item.id);
        match self.work_on(item).await {
            Some(Flaw::Fails) => return Err(Failure::retry("it fails for a while")),
            Some(Flaw::IsRejected | Flaw::IsInvalid) => return Err(Failure::reject("it is invalid")),
            _ => context.send(item.outbox_message())?,
        };
        Ok(item)
    }

    async fn run_job(self, context: Context) -> Result<(), Failure> {
        let item = self.item(&context);
        if self.work_on(item).await == Some(Flaw::Fails) {
            return Err(Failure::retry("it fails for a while"));
        }
        checks::on_arrival(&self.run, item.id);
        Ok(())
    }
}

#[async_trait]
impl TxHandler<Store> for App {
    async fn handle(&self, context: Context, tx: &mut Tx) -> Result<Reply, Failure> {
        tx.rows.push(self.process(&context).await?.id);
        Ok(Reply::bytes("done"))
    }
}

/// A handler with a `prepare` function, as `einmal-app` builds it. Every third message sends a mail.
struct StepThenTx {
    app: App,
    in_tx: InTx<Store, App>,
}

#[async_trait]
impl einmal::Run for StepThenTx {
    fn run_within<'a>(
        &'a self,
        context: Context,
        claim: &'a Claim,
        timer: &'a AttemptTimer<'a>,
    ) -> Running<'a> {
        Box::pin(async move {
            timer.mark_started();
            let (run, id) = (&self.app.run, self.app.item(&context).id);
            if id.is_multiple_of(3) {
                let send_mail = |_| async {
                    checks::on_mail(run, id);
                    run.take_time(50).await;
                    Ok::<_, Failure>(())
                };
                context.steps().run_at_most_once("mail", send_mail).await?;
            }
            self.in_tx.run_within(context, claim, timer).await
        })
    }

    fn uses_transactions(&self) -> bool {
        true
    }

    fn commits_on_server(&self) -> bool {
        true
    }
}

#[async_trait]
impl Destination for App {
    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        let run = &self.run;
        let item = run.item(parse_id(message.payload().unwrap()));
        let flaw = self.work_on(item).await;
        if run.now() < *run.destination_down_until.lock().unwrap() {
            return Err(Undelivered::down("connection refused"));
        }
        if flaw == Some(Flaw::IsUndeliverable) {
            return Err(Undelivered::rejected("it is invalid"));
        }
        checks::on_arrival(run, item.id);
        Ok(())
    }
}
