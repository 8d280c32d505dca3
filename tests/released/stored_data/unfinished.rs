//! Checks that the current workers and relay finish the work that a release left in a store's queues.

use std::time::Duration;

use async_trait::async_trait;
use einmal::handling::Settled;
use einmal::jobs::{Job, Jobs, Status};
use einmal::operator::{Actor, Filter, Operator, RedriveOptions, RedriveState};
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Relay, Undelivered};
use einmal::worker::{Worker, WorkerConfig};
use einmal::{Context, DedupStore, Disposition, Failure, Handler, Idempotent, Scope, Settings};
use einmal_http::webhook::{Provider, WebhookReceiver};
use futures_util::FutureExt;
use futures_util::future::join_all;
use http::Request;
use http_body_util::{BodyExt, Full};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::{Release, ReleasedStore, auctions, meters, waiting};
use crate::service::{self, Effects, until};
use crate::waiting::{PADDING, until_queue_length};

pub async fn finish<S: DedupStore + Clone>(store: &S, released: &ReleasedStore) {
    let released_listing = released.read("queues.txt");
    let current_listing = service::inspect(store).await.unwrap();
    assert_eq!(Vec::from_iter(current_listing.lines()), Vec::from_iter(released_listing.lines()));

    let parts = [
        outbox(store, &released_listing).boxed_local(),
        jobs(store).boxed_local(),
        interrupted_job(store).boxed_local(),
        request(store, released).boxed_local(),
        webhook(store).boxed_local(),
        dead_letters(store).boxed_local(),
    ];
    join_all(parts).await;
    let mut actors = vec!["ada", "grace", "ada"];
    let mut new_actors = vec!["Jobs::redrive", "today", "today", "today"];
    if released.release >= Release::V0_1_2 {
        join_all([paused_jobs(store).boxed_local(), indexed_dead_letters(store).boxed_local()]).await;
        actors.insert(0, "on-call");
        new_actors.extend(["today", "today"]);
    }
    if released.release >= Release::V0_1_3 {
        let Some(mosquitto) = einmal_services::mosquitto::program_or_skip() else { return };
        join_all([
            waiting::from_broker(store, "shipments", 0).boxed_local(),
            waiting::from_mqtt(store, &mosquitto).boxed_local(),
        ])
        .await;
        new_actors.extend(["today", "today"]);
    }
    if released.release >= Release::V0_1_4 {
        waiting::from_broker(store, "parcels", PADDING).boxed_local().await;
        new_actors.push("today");
    }
    if released.release >= Release::V0_2_0 {
        auctions::finish(store).boxed_local().await;
        new_actors.extend(["today", "today"]);
    }
    if released.release >= Release::V0_3_0 {
        meters::finish(store).boxed_local().await;
        new_actors.extend(["today", "today"]);
    }

    // Only the message and the job that are delayed for years remain, and new audit entries follow the old ones.
    let operator = Operator::new(store.clone());
    let overview = operator.overview().await.unwrap();
    let queues: Vec<_> =
        overview.queues.iter().map(|entry| (&*entry.name, entry.waiting, entry.dead_letters.len())).collect();
    assert_eq!((queues, overview.archived), (vec![("invoices", 1, 0), ("jobs:reminders", 1, 0)], 0));
    let mut audit: Vec<_> =
        operator.audit(100).await.unwrap().into_iter().rev().map(|entry| entry.actor.who).collect();
    // The parts above run concurrently, so the order of their entries varies.
    audit[actors.len()..].sort();
    assert_eq!(audit, [actors, new_actors].concat());
}

/// Runs a worker or a relay until `steps` are done, and then shuts it down.
pub async fn while_running<T, E: std::fmt::Debug>(
    run: impl AsyncFnOnce(CancellationToken) -> Result<T, E>,
    steps: impl Future<Output = anyhow::Result<()>>,
) {
    let stop = CancellationToken::new();
    let steps = async {
        steps.await.unwrap();
        stop.cancel();
    };
    tokio::join!(async { drop(run(stop.clone()).await.unwrap()) }, steps);
}

fn recording_handler(effects: &Effects) -> impl Handler + use<> {
    let effects = effects.clone();
    move |context: Context| {
        let (id, payload) = (context.key().id().as_str(), String::from_utf8_lossy(context.payload()));
        effects.add(format!("{id}: {payload}{}", if context.interrupted() { ", again" } else { "" }));
        async { Ok::<_, Failure>(()) }
    }
}

fn sorted(mut lines: Vec<String>) -> Vec<String> {
    lines.sort();
    lines
}

/// Returns the operator who acts after the upgrade, for the audit log.
pub fn today() -> Actor {
    Actor::new("today", "after the upgrade")
}

#[async_trait]
impl Destination for Effects {
    /// Raises the age limit, because the stored messages get older with every day that passes after the release.
    fn policy(&self) -> DeliveryPolicy {
        DeliveryPolicy { max_age: Some(service::TEN_YEARS), stalled_after: None, ..DeliveryPolicy::default() }
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        self.add(service::describe_message(message));
        Ok(())
    }
}

/// Each message must arrive once, with the ID and the content that the release stored. Messages with the same
/// ordering key must arrive in order.
async fn outbox<S: DedupStore + Clone>(store: &S, released_listing: &str) {
    let (delivered, operator) = (Effects::default(), Operator::new(store.clone()));
    let relay = Relay::builder(store.clone()).destination("invoices", delivered.clone()).build().unwrap();
    while_running(async |stop| relay.run(stop).await, async {
        let selection =
            operator.select(&Filter { scope: Some("invoices".into()), ..Filter::default() }).await?;
        assert_eq!(operator.redrive(&selection, &RedriveOptions::default(), &today()).await?.resent, 1);
        until_queue_length(store, "invoices", 1).await
    })
    .await;

    let stored = released_listing
        .lines()
        .filter_map(|line| Some(line.strip_prefix("message ")?.rsplit_once(" after ")?.0));
    let due: Vec<_> = stored.filter(|message| !message.starts_with("delayed for years")).collect();
    assert_eq!(sorted(delivered.all()), due);
    for key in ["blocked", "waiting"] {
        let all = delivered.all();
        let order: Vec<_> = all.iter().filter_map(|message| message.strip_prefix(key)?.get(1..2)).collect();
        assert_eq!(order, ["1", "2", "3"], "{key}");
    }
}

async fn jobs<S: DedupStore + Clone>(store: &S) {
    let (effects, jobs) = (Effects::default(), Jobs::builder(store.clone(), "reminders").build().unwrap());
    for id in ["done", "waiting"] {
        let again = jobs.enqueue(Job::new(id, format!("Mahnung {id}"))).await.unwrap();
        assert!(matches!(again, einmal::jobs::Enqueued::Known(_)), "{id}: {again:?}");
    }
    let [dead_letter] = &jobs.dead_letters(10).await.unwrap()[..] else { panic!("not one dead letter") };
    assert!(jobs.redrive(dead_letter).await.unwrap());
    let worker = jobs.worker().build(store.clone(), recording_handler(&effects)).unwrap();
    while_running(async |stop| worker.run(stop).await, until_queue_length(store, jobs.name(), 1)).await;

    assert_eq!(
        sorted(effects.all()),
        ["delayed", "rejected", "waiting"].map(|id| format!("{id}: Mahnung {id}"))
    );
    assert_eq!(jobs.status("cancelled").await.unwrap(), Some(Status::Cancelled));
    assert!(jobs.status("delayed for years").await.unwrap().unwrap().is_open());
    let Some(Status::Done(outcome)) = jobs.status("done").await.unwrap() else { panic!("not done") };
    assert_eq!(outcome.result.bytes().unwrap(), "\"sent\"");
}

/// Cancels and reschedules the release's ready and delayed jobs, instead of finishing its work.
pub async fn amend_jobs<S: DedupStore + Clone>(store: &S) {
    let (effects, jobs) = (Effects::default(), Jobs::builder(store.clone(), "reminders").build().unwrap());
    for id in ["cancelled", "delayed"] {
        assert_eq!(jobs.cancel(id).await.unwrap(), Some(Status::Cancelled), "{id}");
    }
    until_queue_length(store, jobs.name(), 2).await.unwrap();
    assert!(jobs.reschedule("waiting", service::TEN_YEARS).await.unwrap());
    assert!(jobs.reschedule("delayed for years", Duration::ZERO).await.unwrap());
    assert!(!jobs.reschedule("done", Duration::ZERO).await.unwrap());
    let worker = jobs.worker().build(store.clone(), recording_handler(&effects)).unwrap();
    while_running(async |stop| worker.run(stop).await, until_queue_length(store, jobs.name(), 1)).await;
    assert_eq!(effects.all(), ["delayed for years: Mahnung delayed for years"]);
}

async fn interrupted_job<S: DedupStore + Clone>(store: &S) {
    let (effects, jobs) = (Effects::default(), Jobs::builder(store.clone(), "reports").build().unwrap());
    let Some(Status::Open { progress, .. }) = jobs.status("running").await.unwrap() else {
        panic!("not open")
    };
    assert_eq!(progress, "page 3 of 9");
    let worker = jobs.worker().build(store.clone(), recording_handler(&effects)).unwrap();
    while_running(async |stop| worker.run(stop).await, until_queue_length(store, jobs.name(), 0)).await;
    assert_eq!(effects.all(), ["running: Bericht, again"]);
}

/// Both the `Location` of the release's 202 and a duplicate of the request must return the final response.
async fn request<S: DedupStore + Clone>(store: &S, released: &ReleasedStore) {
    let effects = Effects::default();
    let exports = service::exports(store.clone(), &effects).unwrap();
    let worker = &exports.worker;
    while_running(async |stop| worker.run(stop).await, until_queue_length(store, worker.jobs().name(), 0))
        .await;

    let poll = Request::get(released.read("location.txt")).body(Full::<bytes::Bytes>::default()).unwrap();
    let polled = exports.operations.clone().oneshot(poll).await.unwrap();
    assert_eq!(polled.into_body().collect().await.unwrap().to_bytes(), "exported");
    let duplicate = service::request_export(&exports.routes).await.unwrap();
    assert_eq!(duplicate.into_body().collect().await.unwrap().to_bytes(), "exported");
    assert_eq!(effects.all(), [r#"POST /exports?year=2026 Some("text/csv") Some("ada") b"a;b""#]);
}

async fn webhook<S: DedupStore + Clone>(store: &S) {
    let effects = Effects::default();
    let builder = WebhookReceiver::builder(Provider::cloud_events_from_anyone(), "pushes");
    let (_, worker) = builder.build_accepting(store.clone(), recording_handler(&effects)).unwrap();
    while_running(async |stop| worker.run(stop).await, until_queue_length(store, worker.jobs().name(), 0))
        .await;
    assert!(matches!(&effects.all()[..], [effect] if effect.ends_with(": [43]")), "{effects:?}");
}

/// The release's redrive resumes where it stopped, and the current code redrives the other dead letters.
async fn dead_letters<S: DedupStore + Clone>(store: &S) {
    let (effects, operator) = (Effects::default(), Operator::new(store.clone()));
    let archived = operator.select(&Filter { archived: true, ..Filter::default() }).await.unwrap();
    assert_eq!(operator.unarchive(&archived, &today()).await.unwrap(), 1);
    let filter = Filter { ids: vec!["archived".into(), "untouched".into()], ..Filter::default() };
    operator
        .redrive(&operator.select(&filter).await.unwrap(), &RedriveOptions::default(), &today())
        .await
        .unwrap();

    let worker = service::payments_worker(store.clone(), recording_handler(&effects)).unwrap();
    let ended = until("both redrives have ended", async || {
        Ok(operator.redrives().await?.iter().all(|redrive| redrive.state.has_ended()))
    });
    while_running(async |stop| service::run_idle(worker, stop).await, ended).await;

    let redrives = operator.redrives().await.unwrap();
    let ends: Vec<_> =
        redrives.iter().map(|entry| (&*entry.actor.who, entry.state, entry.counts.done)).collect();
    assert_eq!(ends, [("today", RedriveState::Done, 2), ("ada", RedriveState::Done, 5)]);
    // When the broker redelivers these messages, no handler runs.
    let consumer = service::payments(store.clone(), recording_handler(&effects)).unwrap();
    for id in ["p-1", "p-3", "archived"] {
        let disposition =
            consumer.process(&service::delivery("payments", 99, id), &CancellationToken::new()).await;
        assert!(matches!(disposition, Disposition::Settle(Settled::Duplicate(_))), "{id}: {disposition:?}");
    }
    let expected_runs = [("archived", ""), ("p-3", ", again"), ("p-4", ""), ("p-5", ""), ("untouched", "")];
    assert_eq!(
        sorted(effects.all()),
        expected_runs.map(|(id, again)| format!("{id}: Betrag für {id}{again}"))
    );
}

/// The release's pause holds today's worker until an operator resumes the scope.
async fn paused_jobs<S: DedupStore + Clone>(store: &S) {
    let (effects, jobs) = (Effects::default(), Jobs::builder(store.clone(), "payouts").build().unwrap());
    let operator = Operator::new(store.clone());
    let [pause] = &operator.pauses().await.unwrap()[..] else { panic!("not one pause") };
    assert_eq!((pause.scope.as_str(), &*pause.actor.why), (jobs.name(), "the bank is down"));
    let worker = jobs.worker().build(store.clone(), recording_handler(&effects)).unwrap();
    while_running(async |stop| worker.run(stop).await, async {
        until("the worker is paused", async || {
            Ok(worker.health().read().reasons.concat().contains("paused"))
        })
        .await?;
        assert_eq!(effects.all(), [""; 0]);
        assert!(operator.resume(&pause.scope, &today()).await?);
        until_queue_length(store, jobs.name(), 0).await
    })
    .await;
    assert_eq!(effects.all(), ["paused: Auszahlung"]);
}

/// The release has indexed these dead letters, in which it found no ID. They are duplicates of ten messages.
async fn indexed_dead_letters<S: DedupStore + Clone>(store: &S) {
    let (effects, operator) = (Effects::default(), Operator::new(store.clone()));
    let filter = Filter { scope: Some("imports".into()), ..Filter::default() };
    let [group] = &operator.groups(&filter).await.unwrap()[..] else { panic!("not one group") };
    assert_eq!((&*group.reason, group.count), ("bad_id", 1030));
    operator
        .redrive(&operator.select(&filter).await.unwrap(), &RedriveOptions::default(), &today())
        .await
        .unwrap();
    let settings = Settings::new(Scope::new("imports").unwrap()).store_dead_letters();
    let consumer = Idempotent::new(store.clone(), recording_handler(&effects), settings).unwrap();
    let worker = Worker::new(&consumer, WorkerConfig::default()).unwrap();
    let ended = until("the redrive has ended", async || {
        Ok(operator.redrives().await?.iter().all(|redrive| redrive.state.has_ended()))
    });
    while_running(async |stop| service::run_idle(worker, stop).await, ended).await;
    assert_eq!(sorted(effects.all()), Vec::from_iter((0..10).map(|id| format!("i-{id}: Betrag für i-{id}"))));
}
