//! Leaves every kind of unfinished work in a store's queues.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use einmal::jobs::{Job, Jobs, Status};
use einmal::operator::{Actor, Decision, Filter, Operator, RedriveOptions};
use einmal::outbox::{Message, Outbox, Sender};
use einmal::relay::{Destination, Outgoing, Relay, Undelivered};
use einmal::store::queue::{ListKind, QueueName};
use einmal::worker::{Assignment, Incoming};
use einmal::{
    Context, DedupKey, DedupStore, Delivery, Failure, Idempotent, MessageId, Position, Reply, Scope, Settings,
};
use einmal_http::webhook::{Provider, WebhookReceiver};
use http::Request;
use http_body_util::Full;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use crate::service::{self, Effects, TEN_YEARS, policy, until};
use crate::{auctions, held_auctions, meters, waiting};

/// A delay that is still pending when the data is written, and has passed when a test runs.
const SHORT_DELAY: Duration = Duration::from_secs(30);

/// Leaves jobs, accepted requests and dead letters. Workers that are inside a handler keep running, so that the data
/// looks as if the process had been killed.
pub async fn leave<S: DedupStore + Clone>(store: &S, directory: &Path) -> Result<()> {
    Box::pin(waiting_messages(store)).await?;
    Box::pin(shared_payloads(store)).await?;
    Box::pin(held_auctions::leave(store)).await?;
    Box::pin(messages_without_ids(store)).await?;
    indexed_dead_letters(store).await?;
    paused_jobs(store).await?;
    jobs(store).await?;
    interrupted_job(store).await?;
    accepted_requests(store, directory).await?;
    dead_letters(store).await?;
    Ok(std::fs::write(directory.join("queues.txt"), service::inspect(store).await?)?)
}

/// Leaves four messages of one key, of which the first and the third have no ID. The dead letter of the first holds the
/// others.
async fn messages_without_ids<S: DedupStore + Clone>(store: &S) -> Result<()> {
    let effects = Effects::default();
    let worker = meters::worker(store.clone(), &effects)?;
    let (_broker, source) = auctions::source((0..4).map(|offset| {
        let delivery = service::delivery(meters::SCOPE, offset, &format!("r-{offset}"));
        if offset % 2 == 0 { delivery.with_headers(Vec::new()) } else { delivery }
    }))?;
    let operator = Operator::new(store.clone());
    let filter = Filter { scope: Some(meters::SCOPE.into()), ..Filter::default() };
    let stop = CancellationToken::new();
    let held = async {
        let _stop = stop.clone().drop_guard();
        waiting::until_queue_length(store, &format!("consumer:{}", meters::SCOPE), 4).await?;
        until("the first message is a dead letter", async || {
            Ok(operator.dead_letters(&filter, 9).await?.len() == 1)
        })
        .await
    };
    tokio::try_join!(held, async { Ok(worker.run(source, stop.clone()).await?) })?;
    ensure!(effects.all().is_empty(), "{:?} did not wait", effects.all());
    Ok(())
}

/// Confirms the payload "delivered", rejects the payload "rejected", and asks for a later retry of all others.
struct FailingDestination;

#[async_trait]
impl Destination for FailingDestination {
    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        match message.payload().map(AsRef::as_ref) {
            Some(b"delivered") => Ok(()),
            Some(b"rejected") => Err(Undelivered::rejected("no such customer")),
            _ => Err(Undelivered::failed("the customer is locked").retry_after(SHORT_DELAY)),
        }
    }
}

/// Leaves waiting, delayed, blocked and dead-lettered outbox messages.
pub async fn outbox<S: DedupStore + Clone>(store: &S) -> Result<()> {
    let message = |payload: &'static str| Message::to("invoices").payload(payload);
    let blocked = |payload| message(payload).in_order_of("locked");
    send(
        store,
        "o-1",
        vec![message("delivered"), message("rejected"), blocked("blocked 1"), blocked("blocked 2")],
    )
    .await?;

    let relay = Relay::builder(store.clone()).destination("invoices", FailingDestination).build()?;
    let (stop, name) = (CancellationToken::new(), QueueName::new("invoices")?);
    let queue = store.queue().context("the store has no queue")?;
    let attempted = async {
        let _stop = stop.clone().drop_guard();
        until("the relay has attempted every key", async || {
            let waiting = queue.list(&name, ListKind::Waiting, None, 10).await?.entries;
            Ok(waiting.len() == 2 && waiting.iter().any(|entry| entry.history.failures == 1))
        })
        .await
    };
    tokio::try_join!(attempted, async { Ok(relay.run(stop.clone()).await?) })?;

    let ordered = |payload| message(payload).in_order_of("Müller");
    let messages = vec![
        blocked("blocked 3"),
        ordered("waiting 1").named("invoice").content_type("text/plain").header("tenant", "Bäckerei"),
        ordered("waiting 2").cloud_event("/orders", "paid").attribute("subject", "o-2"),
        ordered("waiting 3").key("record key").partition(2).address("eu.invoices"),
        Message::to("invoices").key("gone").tombstone(),
        message("delayed").after(SHORT_DELAY),
        message("delayed for years").after(TEN_YEARS),
    ];
    send(store, "o-2", messages).await
}

async fn send<S: DedupStore + Clone>(store: &S, id: &str, messages: Vec<Message>) -> Result<()> {
    let scope = Scope::new("shop")?;
    let settings = Settings::new(scope.clone()).policy(policy()?).outbox(Outbox::new(["invoices"]));
    let once = Idempotent::without_handler(store.clone(), settings)?;
    let work =
        async |sender: Sender| messages.into_iter().try_for_each(|message| sender.send(message).map(drop));
    once.run_sending(&DedupKey::new(scope, MessageId::new(id)?), None, work).await.map(drop)?;
    Ok(())
}

/// Leaves finished, dead-lettered, waiting, delayed and cancelled jobs.
async fn jobs<S: DedupStore + Clone>(store: &S) -> Result<()> {
    let jobs = Jobs::builder(store.clone(), "reminders").build()?;
    let job = |id: &'static str| Job::new(id, format!("Mahnung {id}"));
    let remind = |context: Context| async move {
        match context.key().id().as_str() {
            "rejected" => Err(Failure::reject("no address")),
            _ => Reply::json("sent"),
        }
    };
    jobs.enqueue_all([job("done"), job("rejected")]).await?;
    let worker = jobs.worker().policy(policy()?).build(store.clone(), remind)?;
    let stop = CancellationToken::new();
    let ended = async {
        let _stop = stop.clone().drop_guard();
        until("both jobs have ended", async || {
            let statuses = (jobs.status("done").await?, jobs.status("rejected").await?);
            Ok(matches!(statuses, (Some(Status::Done(_)), Some(Status::Failed(_)))))
        })
        .await
    };
    tokio::try_join!(ended, async { Ok(worker.run(stop.clone()).await?) })?;

    let delayed = [job("delayed").after(SHORT_DELAY), job("delayed for years").after(TEN_YEARS)];
    jobs.enqueue_all([job("waiting"), job("cancelled")].into_iter().chain(delayed)).await?;
    jobs.cancel("cancelled").await?;
    Ok(())
}

/// Leaves a job whose handler is running and has reported progress. Its worker has reserved it in a pool.
async fn interrupted_job<S: DedupStore + Clone>(store: &S) -> Result<()> {
    let jobs = Jobs::builder(store.clone(), "reports").build()?;
    jobs.enqueue(Job::new("running", "Bericht")).await?;
    let report = |context: Context| async move {
        context.progress("page 3 of 9").await?;
        std::future::pending::<Result<(), Failure>>().await
    };
    let worker = jobs.worker().policy(policy()?).build(store.clone(), report)?;
    tokio::spawn(async move { worker.run(CancellationToken::new()).await });
    until("the job has reported progress", async || {
        Ok(matches!(jobs.status("running").await?, Some(Status::Open { progress, .. }) if !progress.is_empty()))
    })
    .await
}

/// Leaves a request and a webhook that were accepted, but that no worker has started.
async fn accepted_requests<S: DedupStore + Clone>(store: &S, directory: &Path) -> Result<()> {
    let response =
        service::request_export(&service::exports(store.clone(), &Effects::default())?.routes).await?;
    ensure!(response.status() == 202, "the request was not accepted: {response:?}");
    let location = response.headers().get("location").context("the 202 has no location")?;
    std::fs::write(directory.join("location.txt"), location)?;

    let builder = WebhookReceiver::builder(Provider::cloud_events_from_anyone(), "pushes");
    let (receiver, _worker) =
        builder.build_accepting(store.clone(), |_: Context| async { Ok::<_, Failure>(()) })?;
    let request = Request::post("/pushes").header("ce-id", "43").header("ce-source", "/orders");
    let request = request.header("ce-specversion", "1.0").header("ce-type", "pushed");
    let response = receiver.oneshot(request.body(Full::new(Bytes::from_static(b"[43]")))?).await?;
    ensure!(response.status().is_success(), "the webhook was not accepted: {}", response.status());
    Ok(())
}

/// Leaves a consumer's dead letters: five in a half-finished redrive, one untouched and one archived. Each action is
/// audited.
async fn dead_letters<S: DedupStore + Clone>(store: &S) -> Result<()> {
    let reject = |_: Context| async { Err::<(), _>(Failure::reject("kein Kurs für ₤")) };
    let consumer = service::payments(store.clone(), reject)?;
    let ids = ["p-1", "p-2", "p-3", "p-4", "p-5", "untouched", "archived"];
    for (offset, id) in (0..).zip(ids) {
        let _ = consumer.process(&service::delivery("payments", offset, id), &CancellationToken::new()).await;
    }

    let (operator, ada) = (Operator::new(store.clone()), Actor::new("ada", "the exchange rate is fixed"));
    let filter =
        |ids: &[&str]| Filter { ids: ids.iter().map(|id| (*id).to_owned()).collect(), ..Filter::default() };
    operator.archive(&operator.select(&filter(&["archived"])).await?, &ada).await?;
    let order = DedupKey::new(Scope::new("shop")?, MessageId::new("o-1")?);
    operator.decide(&order, Decision::Forget, &Actor::new("grace", "a test order")).await?;
    let selection = operator.select(&filter(&ids[..5])).await?;
    operator.redrive(&selection, &RedriveOptions::default(), &ada).await?;

    // A redrive waits for the outcomes of its first three messages, so it stops at the handler that never returns.
    let hang_on_third = |context: Context| async move {
        if context.key().id().as_str() == "p-3" {
            std::future::pending::<()>().await;
        }
        Ok::<_, Failure>(())
    };
    tokio::spawn(service::run_idle(
        service::payments_worker(store.clone(), hang_on_third)?,
        CancellationToken::new(),
    ));
    let third = DedupKey::new(Scope::new("payments")?, MessageId::new("p-3")?);
    until("the redrive is half finished", async || {
        let phase = store.get(&third).await?.map(|record| record.phase);
        let counts =
            operator.redrives().await?.first().map(|redrive| (redrive.counts.done, redrive.counts.under_way));
        let remaining = operator.dead_letters(&filter(&ids[..5]), 5).await?.len();
        let started = matches!(phase, Some(einmal::claim::Phase::InProgress { started: true, .. }));
        Ok(started && counts == Some((2, 1)) && remaining == 3)
    })
    .await
}

/// Leaves a job in a scope that an operator has paused.
async fn paused_jobs<S: DedupStore + Clone>(store: &S) -> Result<()> {
    let jobs = Jobs::builder(store.clone(), "payouts").build()?;
    Operator::new(store.clone())
        .pause(&Scope::new(jobs.name())?, &Actor::new("on-call", "the bank is down"))
        .await?;
    jobs.enqueue(Job::new("paused", "Auszahlung")).await?;
    Ok(())
}

/// Leaves enough dead letters for one stored segment of the index. Their IDs are in a header that is not read.
async fn indexed_dead_letters<S: DedupStore + Clone>(store: &S) -> Result<()> {
    let identify = einmal::Identify::new([einmal::IdSource::header("wrong")]);
    let settings = Settings::new(Scope::new("imports")?).identify(identify).store_dead_letters();
    let consumer = Idempotent::new(store.clone(), |_: Context| async { Ok::<_, Failure>(()) }, settings)?;
    for offset in 0..1030 {
        let delivery = service::delivery("imports", offset, &format!("i-{}", offset % 10));
        let _ = consumer.process(&delivery, &CancellationToken::new()).await;
    }
    Operator::new(store.clone()).groups(&Filter::default()).await?;
    let (queue, index) = (store.queue().context("the store has no queue")?, "einmal:index:consumer:imports");
    ensure!(
        queue.list(&QueueName::new(index)?, ListKind::Dead, None, 9).await?.entries.len() == 1,
        "no index was stored"
    );
    Ok(())
}

/// Leaves split events that wait behind a retry and behind a dead letter, from a partition and from MQTT.
async fn waiting_messages<S: DedupStore + Clone>(store: &S) -> Result<()> {
    let (effects, stop) = (Effects::default(), CancellationToken::new());
    let shipments = waiting::partitioned(store.clone(), "shipments", "the release", &effects)?;
    let (server, readings) =
        waiting::readings(store.clone(), "the release", &effects, &crate::servers::mosquitto()?)?;
    let (broker, source) = tokio::sync::mpsc::channel(9);
    let stored = async {
        let (_stop, assignment) = (stop.clone().drop_guard(), Assignment::default());
        until("the worker has subscribed", async || Ok(server.log().contains("SUBACK"))).await?;
        for (offset, (key, payload)) in (0..).zip(waiting::MESSAGES) {
            let delivery = Delivery::new(Position::in_log("shipments", 0, offset), Some(payload.into()))
                .with_key(Some(key.into()));
            ensure!(
                broker
                    .send(Incoming { delivery, assignment: assignment.clone(), ack: service::NoAck })
                    .await
                    .is_ok()
            );
            server.publish(key, [payload], &[])?;
        }
        let operator = Operator::new(store.clone());
        let held = Filter { ids: vec!["b1".to_owned()], ..Filter::default() };
        until("both workers have tried both keys", async || {
            Ok(effects.all().len() == 6 && operator.dead_letters(&held, 9).await?.len() == 2)
        })
        .await?;
        // Four events wait, and one entry holds the key of the dead letter.
        waiting::until_queue_length(store, "consumer:shipments", 5).await?;
        waiting::until_queue_length(store, readings.jobs().name(), 5).await
    };
    let workers = async {
        anyhow::Ok(tokio::try_join!(shipments.run(source, stop.clone()), readings.run(stop.clone()))?)
    };
    tokio::try_join!(workers, stored).map(drop)
}

/// Leaves the same events as [`waiting_messages`], from messages so large that the events share their payloads.
async fn shared_payloads<S: DedupStore + Clone>(store: &S) -> Result<()> {
    let (effects, stop) = (Effects::default(), CancellationToken::new());
    let worker = waiting::partitioned(store.clone(), "parcels", "the release", &effects)?;
    let (broker, source) = tokio::sync::mpsc::channel(9);
    let stored = async {
        let (_stop, assignment) = (stop.clone().drop_guard(), Assignment::default());
        // On a shared store, events get copies until the workers have had three seconds to report their version.
        let operator = Operator::new(store.clone());
        until("the worker has reported", async || {
            Ok(operator.workers().await?.iter().any(|report| report.scope.as_str() == "parcels"))
        })
        .await?;
        tokio::time::sleep(Duration::from_secs(3)).await;
        for (offset, (key, payload)) in (0..).zip(waiting::MESSAGES) {
            let payload = payload.to_owned() + &" ".repeat(waiting::PADDING);
            let delivery = Delivery::new(Position::in_log("parcels", 0, offset), Some(payload.into()))
                .with_key(Some(key.into()));
            let incoming = Incoming { delivery, assignment: assignment.clone(), ack: service::NoAck };
            ensure!(broker.send(incoming).await.is_ok());
        }
        let filter = Filter { scope: Some("parcels".into()), ..Filter::default() };
        until("the worker has tried both keys", async || {
            Ok(effects.all().len() == 3 && operator.dead_letters(&filter, 9).await?.len() == 1)
        })
        .await?;
        waiting::until_queue_length(store, "consumer:parcels", 5).await
    };
    tokio::try_join!(async { anyhow::Ok(worker.run(source, stop.clone()).await?) }, stored)?;

    let (queue, name) =
        (store.queue().context("the store has no queue")?, QueueName::new("consumer:parcels")?);
    let mut copies = 0;
    for kind in [ListKind::Waiting, ListKind::Dead] {
        let entries = queue.list(&name, kind, None, 9).await?.entries;
        copies += entries.iter().filter(|entry| entry.body.len() > waiting::PADDING).count();
    }
    ensure!(copies == 1, "{copies} entries have a copy, instead of only the event that came alone");
    Ok(())
}
