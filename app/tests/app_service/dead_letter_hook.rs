//! `on_dead_letter`: which dead letters make a job, what the job says, and how redrives and erasures treat both.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::format::JsonArray;
use einmal::jobs::{Job, JobLetters, Jobs};
use einmal::operator::{Actor, Erasure, Filter, Operator, Redrivability, RedriveOptions};
use einmal::outbox::Bound;
use einmal::store::queue::{ListKind, QueueName};
use einmal::{
    Context, DedupStore, Delivery, Failure, MemoryStore, OnLate, Policy, Position, SledConfig, SledStore,
    Timestamp,
};
use einmal_app::axum::Router;
use einmal_app::extract::FailedMessage;
use einmal_app::webhook::{Provider, Verified, WebhookReceiver};
use einmal_app::{CancellationToken, Consumer, IntoHandler, Plain, Service, State, handler};
use einmal_services::wait::until_async;
use einmal_test_support::hooks::{Hooked, Hooks};
use einmal_testkit::{MemoryDeadLetters, Settlement, manual_source};
use serde_json::Value;

use crate::common::{Running, TIMEOUT, jobs_with, listener, refusal, response, send, until};
use crate::http::receiver;

/// What the hook's handler has received.
#[derive(Clone, Default)]
struct Reports(Arc<Mutex<Vec<FailedMessage>>>);

impl Reports {
    fn all(&self) -> Vec<FailedMessage> {
        self.0.lock().unwrap().clone()
    }

    /// Returns all reports, once there are `count` and the hook has no job left.
    async fn wait(&self, store: &MemoryStore, count: usize) -> Vec<FailedMessage> {
        until("the reports", || self.all().len() >= count).await;
        until_async("an empty hook", TIMEOUT, async || waiting_sizes(store).await.is_empty()).await;
        let reports = self.all();
        assert_eq!(reports.len(), count, "{reports:?}");
        reports
    }
}

async fn record(State(reports): State<Reports>, failed: FailedMessage) {
    reports.0.lock().unwrap().push(failed);
}

fn recorder(reports: &Reports) -> impl IntoHandler<MemoryStore> + use<> {
    handler(record).with_state(reports.clone())
}

async fn reject(_: Context) -> Result<(), Failure> {
    Err(Failure::reject("sold out"))
}

fn queue(store: &(impl DedupStore + Clone), name: &str) -> Jobs {
    Jobs::builder(store.clone(), name).build().unwrap()
}

fn delivery(payload: impl Into<String>) -> Delivery {
    Delivery::new(Position::in_queue("orders"), Some(payload.into().into()))
}

fn ada() -> Actor {
    Actor::new("ada", "a test")
}

/// Returns the sizes of the jobs in the queue `failed`, in ascending order.
async fn waiting_sizes(store: &impl DedupStore) -> Vec<usize> {
    let name = QueueName::new("jobs:failed").unwrap();
    let page = store.queue().unwrap().list(&name, ListKind::Waiting, None, 1000).await.unwrap();
    let mut sizes: Vec<_> = page.entries.iter().map(|entry| entry.body.len()).collect();
    sizes.sort_unstable();
    sizes
}

async fn wait_for_dead_letters(jobs: &Jobs, count: usize) {
    until_async("the dead letters", TIMEOUT, async || jobs.dead_letters(10).await.unwrap().len() == count)
        .await;
}

#[tokio::test]
async fn job_has_the_message_its_failure_and_its_steps() {
    async fn vend(context: Context) -> Result<(), Failure> {
        let steps = context.steps();
        steps.run("charge", async |_| Ok::<_, io::Error>(())).await?;
        let refused = steps.run_at_most_once("light", async |step| {
            step.allow_retry();
            Err::<(), _>(io::Error::other("no power"))
        });
        refused.await.unwrap_err();
        steps.run_at_most_once("motor", async |_| Err::<(), _>(io::Error::other("jam"))).await.unwrap_err();
        Err(Failure::park("the motor is stuck"))
    }
    let (store, reports, (mut broker, source)) =
        (MemoryStore::default(), Reports::default(), manual_source());
    let hook = queue(&store, "failed");
    let orders = Consumer::from_source(source, "vending").id_at("/id").on_dead_letter(&hook);
    let service = Service::builder(store.clone()).consume(orders, Plain(vend));
    let running = Running::start(service.consume(&hook, recorder(&reports)));
    let payload = r#"{"id": "a", "pin": "secret"}"#;
    let forged = ("einmal-hook-finished-step".into(), Some("forged".into()));
    let order = delivery(payload).with_key(Some("slot-7".into()));
    broker.push(order.with_headers(vec![("tenant".into(), Some("t".into())), forged]));

    let failed = reports.wait(&store, 1).await.remove(0);
    assert_eq!((failed.scope.as_str(), failed.id.as_ref().unwrap().as_str()), ("vending", "a"));
    assert_eq!(failed.reason, "parked");
    assert!(failed.error.as_ref().unwrap().contains("the motor is stuck"));
    assert_eq!(failed.finished_steps, ["charge"]);
    assert_eq!(failed.failed_steps, ["light"]);
    assert_eq!(failed.started_steps, ["motor"]);
    assert_eq!(failed.message.payload().unwrap(), payload);
    assert_eq!(failed.message.key().unwrap(), "slot-7");
    assert_eq!(failed.message.position(), &Position::in_queue("orders"));
    assert_eq!(failed.message.headers().len(), 1);
    assert!(!failed.is_payload_omitted);
    assert!(!format!("{failed:?}").contains("secret"));
    running.stop().await.unwrap();
}

#[tokio::test]
async fn malformed_and_expired_messages_make_a_job_and_conflicts_and_late_ones_make_none() {
    let (store, reports, (mut broker, source)) =
        (MemoryStore::default(), Reports::default(), manual_source());
    let hook = queue(&store, "failed");
    let orders = Consumer::from_source(source, "vending").id_at("/id").on_dead_letter(&hook);
    let orders = orders.policy(Policy::builder().on_late(OnLate::DeadLetter).build().unwrap());
    let service = Service::builder(store.clone()).consume(orders, handler(async || ()));
    let running = Running::start(service.consume(&hook, recorder(&reports)));
    for message in [
        delivery(r#"{"id": "a", "slot": 1}"#),
        delivery(r#"{"id": "a", "slot": 2}"#),
        delivery("malformed"),
        delivery(r#"{"id": "b"}"#).with_expires_at(Some(Timestamp::from_micros(1))),
        delivery(r#"{"id": "late"}"#).with_sent_at(Some(Timestamp::from_micros(1_500_000_000_000_000))),
        delivery(r#"{"id": "late and expired"}"#)
            .with_sent_at(Some(Timestamp::from_micros(1_500_000_000_000_000)))
            .with_expires_at(Some(Timestamp::from_micros(1_500_000_001_000_000))),
    ] {
        assert_eq!(broker.push(message).wait().await, Settlement::Settled);
    }
    let dead_letters = Operator::new(store.clone()).dead_letters(&Filter::default(), 10).await.unwrap();
    assert_eq!(dead_letters.len(), 5);

    let mut failed = reports.wait(&store, 2).await;
    failed.sort_by_key(|failed| failed.reason.clone());
    assert_eq!((&*failed[0].reason, failed[0].id.is_none()), ("bad_id", true));
    assert!(failed[1].error.as_ref().unwrap().starts_with("expired"));
    running.stop().await.unwrap();
}

#[tokio::test]
async fn job_of_a_split_message_has_only_its_own_event() {
    async fn reject_b(context: Context) -> Result<(), Failure> {
        if context.key().id().as_str() == "b" { reject(context).await } else { Ok(()) }
    }
    let (store, reports, (mut broker, source)) =
        (MemoryStore::default(), Reports::default(), manual_source());
    let hook = queue(&store, "failed");
    let orders = Consumer::from_source(source, "vending").format(JsonArray::at("/orders")).id_at("/id");
    let service = Service::builder(store.clone()).consume(orders.on_dead_letter(&hook), Plain(reject_b));
    let running = Running::start(service.consume(&hook, recorder(&reports)));
    broker.push(delivery(r#"{"orders": [{"id": "a"}, {"id": "b"}]}"#));
    let failed = reports.wait(&store, 1).await.remove(0);
    let event: Value = serde_json::from_slice(failed.message.payload().unwrap()).unwrap();
    assert_eq!(event["id"], "b");
    running.stop().await.unwrap();
}

#[tokio::test]
async fn job_precedes_its_dead_letter_and_a_second_publication_is_a_duplicate() {
    let (store, reports, dlq) = (MemoryStore::default(), Reports::default(), MemoryDeadLetters::default());
    let (work, hook) = (jobs_with(&store, &["a"]).await, queue(&store, "failed"));
    dlq.fail_next(1000);
    let destination = JobLetters::To(Arc::new(dlq.clone()));
    let consumer = Consumer::jobs(&work).configure(|builder| builder.dead_letters(Some(destination)));
    let running = Running::start(
        Service::builder(store.clone()).consume(consumer.on_dead_letter(&hook), Plain(reject)),
    );
    until_async("the job", TIMEOUT, async || !waiting_sizes(&store).await.is_empty()).await;
    assert!(dlq.published().is_empty());
    dlq.fail_next(0);
    until("the dead letter", || dlq.published().len() == 1).await;
    running.stop().await.unwrap();
    assert_eq!(waiting_sizes(&store).await.len(), 1);

    let running = Running::start(Service::builder(store.clone()).consume(&hook, recorder(&reports)));
    reports.wait(&store, 1).await;
    assert!(hook.status(&dlq.published()[0].id).await.unwrap().is_some());
    assert!(hook.dead_letters(1).await.unwrap().is_empty());
    running.stop().await.unwrap();
}

#[tokio::test]
async fn full_queue_and_full_store_accept_the_job() {
    let directory = tempfile::tempdir().unwrap();
    let config = SledConfig::builder(directory.path()).max_bytes(32 << 20).build().unwrap();
    let store = SledStore::open(config).await.unwrap();
    let bound = Bound { messages: 1, ..Bound::default() };
    let hook = Jobs::builder(store.clone(), "failed").bound(bound).build().unwrap();
    hook.enqueue(Job::new("occupant", "")).await.unwrap();
    let work = queue(&store, "work");
    work.enqueue(Job::new("small", vec![1; 8 << 10])).await.unwrap();
    work.enqueue(Job::new("large", vec![2; 1 << 20])).await.unwrap();

    let (started, is_full) = (Arc::new(Mutex::new(0)), CancellationToken::new());
    let (count, gate) = (Arc::clone(&started), is_full.clone());
    let reject_when_full = Plain(move |context: Context| {
        *count.lock().unwrap() += 1;
        let gate = gate.clone();
        async move {
            gate.cancelled().await;
            reject(context).await
        }
    });
    let consumer = Consumer::jobs(&work).on_dead_letter(&hook);
    let running = Running::start(Service::builder(store.clone()).consume(consumer, reject_when_full));
    until("both handlers", || *started.lock().unwrap() == 2).await;
    let ballast = queue(&store, "ballast");
    for size in [512 << 10, 64 << 10, 4 << 10] {
        let entry = ballast.entry(Job::new("ballast", vec![3; size])).unwrap();
        while store.queue().unwrap().push(vec![entry.clone()]).await.is_ok() {}
    }
    is_full.cancel();
    wait_for_dead_letters(&work, 2).await;

    let sizes = waiting_sizes(&store).await;
    assert!(matches!(sizes[..], [_, 0..1024, 8192..16384]), "only the large payload is left out: {sizes:?}");
    running.stop().await.unwrap();
}

#[tokio::test]
async fn dead_letter_of_an_operator_makes_no_job() {
    let store = MemoryStore::default();
    let (work, hook) = (jobs_with(&store, &["a"]).await, queue(&store, "failed"));
    let wait = Plain(|_: Context| async { Err::<(), _>(Failure::retry_after(Duration::from_secs(3600))) });
    let consumer = Consumer::jobs(&work).on_dead_letter(&hook);
    let running = Running::start(Service::builder(store.clone()).consume(consumer, wait));
    let operator = Operator::new(store.clone());
    until_async("the operator's dead letter", TIMEOUT, async || {
        // This is refused until the job waits for its retry.
        _ = operator.dead_letter_entry(work.name(), "a", &ada()).await;
        !work.dead_letters(1).await.unwrap().is_empty()
    })
    .await;
    assert!(waiting_sizes(&store).await.is_empty());
    running.stop().await.unwrap();
}

#[tokio::test]
async fn redrive_skips_a_dead_letter_with_a_job_unless_it_includes_it() {
    let (store, reports) = (MemoryStore::default(), Reports::default());
    let (work, hook) = (jobs_with(&store, &["a"]).await, queue(&store, "failed"));
    let service = Service::builder(store.clone()).consume(&hook, recorder(&reports));
    let running = Running::start(service.consume(Consumer::jobs(&work).on_dead_letter(&hook), Plain(reject)));
    let operator = Operator::new(store.clone());
    let state = async || {
        let dead_letters = operator.dead_letters(&Filter::default(), 1).await.unwrap();
        operator.redrivability(dead_letters.first()?).await.ok()
    };
    until_async("the dead letter", TIMEOUT, async || state().await == Some(Redrivability::Hooked)).await;
    assert!(!work.redrive(&work.dead_letters(1).await.unwrap()[0]).await.unwrap());

    let selection = operator.select(&Filter::default()).await.unwrap();
    let including = RedriveOptions { include_hooked: true, ..RedriveOptions::default() };
    for (options, runs) in [(RedriveOptions::default(), 0_u32), (including, 1)] {
        let preview = operator.preview(&selection, &options).await.unwrap();
        assert_eq!([preview.run, preview.hooked], [runs, 1 - runs].map(u64::from));
        operator.redrive(&selection, &options, &ada()).await.unwrap();
        let has_ended = async || operator.redrives().await.unwrap().iter().all(|one| one.state.has_ended());
        until_async("the end of the redrive", TIMEOUT, has_ended).await;
        // A redriven message that fails again is a new dead letter, with a job of its own.
        reports.wait(&store, 1 + runs as usize).await;
    }
    running.stop().await.unwrap();
}

#[tokio::test]
async fn redrive_skips_the_duplicate_of_a_sent_job_that_has_made_a_job() {
    let (store, reports) = (MemoryStore::default(), Reports::default());
    let (imports, hook) = (queue(&store, "imports"), queue(&store, "failed"));
    let entry = || imports.entry(Job::new("a", "")).unwrap();
    store.queue().unwrap().push(vec![entry(), entry()]).await.unwrap();
    let service = Service::builder(store.clone())
        .consume(Consumer::jobs(&imports).on_dead_letter(&hook), Plain(reject));
    let running = Running::start(service.consume(&hook, recorder(&reports)));
    wait_for_dead_letters(&imports, 2).await;
    reports.wait(&store, 1).await;
    let operator = Operator::new(store.clone());
    for dead_letter in operator.dead_letters(&Filter::default(), 10).await.unwrap() {
        assert_eq!(operator.redrivability(&dead_letter).await.unwrap(), Redrivability::Hooked);
    }
    running.stop().await.unwrap();
}

#[tokio::test]
async fn erasure_finds_the_job_by_the_data_of_its_message() {
    async fn look_up(context: Context) -> Result<(), Failure> {
        context.steps().run("look-up", async |_| Ok::<_, io::Error>("Lovelace".to_owned())).await?;
        reject(context).await
    }
    let (store, (mut broker, source)) = (MemoryStore::default(), manual_source());
    let hook = queue(&store, "failed");
    let orders = Consumer::from_source(source, "vending").id_at("/id").on_dead_letter(&hook);
    let running = Running::start(Service::builder(store.clone()).consume(orders, Plain(look_up)));
    let order = delivery(r#"{"id": "order-1", "mail": "ada@example.com"}"#).with_key(Some("42".into()));
    assert_eq!(broker.push(order).wait().await, Settlement::Settled);
    running.stop().await.unwrap();

    let operator = Operator::new(store.clone());
    let erasure = || Erasure::default().cancel_pending(true);
    for (search, jobs) in [
        (erasure().text("ada@example.com"), 1),
        (erasure().text("order-1"), 1),
        (erasure().text("Lovelace"), 1),
        (erasure().record_key("42"), 1),
        (erasure().text("vending"), 0),
    ] {
        assert_eq!(operator.preview_erasure(&search).await.unwrap().cancelled, jobs);
    }
    operator.erase(&erasure().text("ada@example.com"), &ada()).await.unwrap();
    assert!(waiting_sizes(&store).await.is_empty());
}

#[tokio::test]
async fn accepted_webhooks_make_a_job_even_without_an_id() {
    let (store, reports, (server, address)) = (MemoryStore::default(), Reports::default(), listener());
    let hook = queue(&store, "failed");
    let provider =
        Provider::custom("test", |webhook| Ok(Verified::Event(webhook.header("id").ok().map(str::to_owned))));
    let receiver = WebhookReceiver::builder(provider, "orders").on_dead_letter(&hook);
    let service = Service::builder(store.clone()).accept_webhook("/orders", receiver, Plain(reject));
    let running = Running::start(service.consume(&hook, recorder(&reports)).serve(server, Router::new()));
    for headers in ["id: 1\r\n", ""] {
        response(send(address, "POST /orders", headers).await).await;
    }
    let mut reasons: Vec<_> = reports.wait(&store, 2).await.into_iter().map(|failed| failed.reason).collect();
    reasons.sort();
    assert_eq!(reasons, ["bad_id", "rejected"]);
    running.stop().await.unwrap();
}

#[tokio::test]
async fn hooks_that_form_a_cycle_are_refused_and_a_chain_is_not() {
    for (hooks, is_cycle) in
        [(vec![0_usize], true), (vec![1, 2, 0], true), (vec![1, 2], false), (vec![2, 2], false)]
    {
        let store = MemoryStore::default();
        let queues = ["a", "b", "c"].map(|name| queue(&store, name));
        let mut service = Service::builder(store);
        for (jobs, &hook) in queues.iter().zip(&hooks) {
            service = service.consume(Consumer::jobs(jobs).on_dead_letter(&queues[hook]), Plain(reject));
        }
        match service.run_until(async {}).await {
            Ok(()) => assert!(!is_cycle, "{hooks:?}"),
            Err(error) => assert!(is_cycle && format!("{error:#}").contains("forms a cycle"), "{error:#}"),
        }
    }
}

#[tokio::test]
async fn hook_needs_a_queue_in_the_same_store_and_accept_mode() {
    #[derive(Clone, Debug)]
    struct NoQueue(MemoryStore);

    impl Hooks for NoQueue {
        fn wrapped(&self) -> &dyn DedupStore {
            &self.0
        }
    }

    let store = MemoryStore::default();
    let hook = queue(&store, "failed");
    let consumer = || Consumer::from_source(manual_source().1, "vending").on_dead_letter(&hook);
    let without_queue = Service::builder(Hooked(NoQueue(store.clone()))).consume(consumer(), Plain(reject));
    let other_store = Service::builder(MemoryStore::default()).consume(consumer(), Plain(reject));
    let waiting = Service::builder(store).webhook("/w", receiver("w").on_dead_letter(&hook), Plain(reject));
    for (error, cause) in [
        (refusal(without_queue).await, "queue"),
        (refusal(other_store).await, "the consumer's store"),
        (refusal(waiting.serve(listener().0, Router::new())).await, "requires accept mode"),
    ] {
        assert!(error.contains("on_dead_letter") && error.contains(cause), "{error}");
    }
}
