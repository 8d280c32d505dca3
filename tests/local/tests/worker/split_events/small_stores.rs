//! Tests that a write which is too large for the store is divided or dead-lettered.

use einmal::jobs::{JobIntake, JobLetters};
use einmal::outbox::Bound;
use einmal::worker::{Adapter, Chosen, Worker, WorkerBuilder};
use einmal::{InvalidSetting, Settings, SledConfig, SledStore};
use einmal_http::webhook::{Provider, Verified, WebhookReceiver};
use einmal_services::wait::until_async;
use http_body_util::Full;
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::*;

/// Stores messages as jobs, as MQTT does.
struct Intake;

impl Adapter for Intake {
    type Letters = JobLetters;
    type Worker = JobIntake;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        SCOPE
    }

    fn join(
        self,
        chosen: Chosen<JobLetters>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<JobIntake, InvalidSetting> {
        JobIntake::join("mqtt:", Bound::default(), chosen, worker)
    }
}

async fn open() -> (SledStore, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let config = SledConfig::builder(directory.path()).max_bytes(16 << 20).build().unwrap();
    (SledStore::open(config).await.unwrap(), directory)
}

async fn reject(_: Context) -> Result<(), Failure> {
    Err(Failure::reject("no stock"))
}

fn intake(store: &SledStore) -> JobIntake {
    let builder = WorkerBuilder::new(Intake, config(Lanes::None)).identify(by_id()).format(JsonArray);
    builder.build(store.clone(), reject).unwrap()
}

fn message(payload: Bytes) -> Delivery {
    Delivery::new(Position::in_queue("readings"), Some(payload))
}

fn large_events(count: usize, size: usize) -> Bytes {
    let event = |n| format!(r#"{{"id":"large{n}","text":"{}"}}"#, "x".repeat(size));
    format!("[{}]", (0..count).map(event).collect::<Vec<_>>().join(",")).into()
}

/// Returns the numbers of jobs and of dead letters, and their size.
async fn counts(store: &SledStore) -> ((u64, u64), u64) {
    let counts = store.queue().unwrap().look().await.unwrap().remove(0);
    ((counts.waiting, counts.dead_letters()), counts.bytes + counts.dead_bytes)
}

/// Runs the worker until `condition` holds.
async fn work_until(intake: &JobIntake, condition: impl AsyncFn() -> bool) {
    tokio::select! {
        ended = intake.worker().run(CancellationToken::new()) => panic!("{ended:?}"),
        () = until_async("the worker's progress", 120 * SECOND, condition) => {}
    }
}

#[tokio::test]
async fn array_of_250_readings_fits_as_jobs_and_as_dead_letters() {
    let (store, _directory) = open().await;
    let intake = intake(&store);
    intake.accept(&[message(orders(250))]).await.unwrap();
    assert!(matches!(counts(&store).await, ((250, 0), ..150_000)));
    work_until(&intake, async || counts(&store).await.0 == (0, 250)).await;
    assert!(counts(&store).await.1 < 150_000);
    let dead = intake.worker().jobs().dead_letters(1).await.unwrap().remove(0);
    assert_eq!(dead.delivery.as_ref().unwrap().payload(), Some(&orders(250)));
    assert!(intake.worker().jobs().redrive(&dead).await.unwrap());
}

#[tokio::test]
async fn write_that_is_too_large_is_divided() {
    let (store, _directory) = open().await;
    let delivery = message(orders(9)).with_headers(vec![header("x", &"x".repeat(480_000))]);
    intake(&store).accept(&[delivery]).await.unwrap();
    assert_eq!(counts(&store).await.0, (9, 0));
}

#[tokio::test]
async fn message_that_can_never_fit_becomes_a_dead_letter() {
    let (store, _directory) = open().await;
    let (intake, large) = (intake(&store), large_events(1, 5 << 20));
    intake.accept(&[message(large.clone()), message(orders(1))]).await.unwrap();
    assert_eq!(counts(&store).await.0, (1, 1));
    let dead = intake.worker().jobs().dead_letters(1).await.unwrap().remove(0);
    assert!(dead.history.last_error.as_ref().unwrap().contains("max_bytes"));
    assert!(dead.delivery.as_ref().unwrap().payload() == Some(&large));

    intake.worker().jobs().discard(&dead).await.unwrap();
    work_until(&intake, async || intake.accept(&[message(orders(2))]).await.is_ok()).await;
}

#[tokio::test]
async fn webhook_that_can_never_fit_is_refused_and_an_array_is_accepted() {
    let (store, _directory) = open().await;
    let provider = Provider::custom("acme", |_| Ok(Verified::Event(Some("1".into()))));
    let builder = WebhookReceiver::builder(provider, "orders").max_body(8 << 20).format(JsonArray);
    let (receiver, _worker) = builder.build_accepting(store.clone(), reject).unwrap();
    for (body, is_accepted) in [(large_events(1, 5 << 20), false), (orders(250), true)] {
        let request = http::Request::post("/").body(Full::new(body)).unwrap();
        assert_eq!(receiver.clone().oneshot(request).await.unwrap().status().is_success(), is_accepted);
    }
    assert_eq!(counts(&store).await.0, (250, 0));
}

#[tokio::test]
async fn array_whose_events_can_never_fit_becomes_one_dead_letter() {
    let (store, _directory) = open().await;
    intake(&store).accept(&[message(large_events(2, 5 << 19))]).await.unwrap();
    assert_eq!(counts(&store).await.0, (0, 1));
}

#[tokio::test]
async fn followers_move_into_the_store_in_smaller_calls() {
    let ((store, _directory), rig) = (open().await, Rig::default());
    let builder = rig.builder(Lanes::Key).identify(by_id()).format(JsonArray);
    let builder = builder.durable_retries(DurableRetries::default().limit(Bound::default()));
    let handler = async |_: Context| Err::<(), _>(Failure::retry_after(4 * MINUTE));
    let mut running = run(builder.build(store.clone(), handler).unwrap());
    let headers = vec![header("x", &"x".repeat(480_000))];
    let handle = running.source.push(message(orders(10)).with_key(Some("k".into())).with_headers(headers));
    with_timeout(async {
        while handle.fate() != einmal_testkit::Settlement::Settled {
            // This waits for the writes in flight, so that the clock does not run ahead of them.
            store.queue().unwrap().look().await.unwrap();
            advance_time(&rig.clock, SECOND / 10).await;
        }
    })
    .await;
    assert_eq!(counts(&store).await.0, (10, 0));
}

#[tokio::test]
async fn message_that_exceeds_the_store_becomes_a_dead_letter_without_its_payload() {
    let (store, _directory) = open().await;
    let intake = intake(&store);
    intake.accept(&[message(large_events(1, 12 << 20))]).await.unwrap();
    intake.accept(&[message(orders(1))]).await.unwrap();
    assert!(matches!(counts(&store).await, ((1, 1), ..1000)));
    let dead = intake.worker().jobs().dead_letters(1).await.unwrap().remove(0);
    assert!(dead.history.last_error.unwrap().contains("its payload was discarded"));
}

#[tokio::test]
async fn redrive_keeps_the_whole_dead_letter_if_an_event_is_too_large() {
    let directory = tempfile::tempdir().unwrap();
    let open =
        |bytes| SledStore::open(SledConfig::builder(directory.path()).max_bytes(bytes).build().unwrap());
    let builder = || WorkerBuilder::new(Intake, config(Lanes::None)).identify(by_id());
    let store = open(128 << 20).await.unwrap();
    let large = format!(r#"[{{"id":"1"}},{{"id":"2","text":"{}"}}]"#, "x".repeat(6 << 20));
    builder().build(store.clone(), reject).unwrap().accept(&[message(large.into())]).await.unwrap();
    store.close().await.unwrap();
    let store = open(128 << 20).await.unwrap();
    let used = store.stats().await.unwrap().bytes_used.unwrap();
    store.close().await.unwrap();
    // This leaves about 12 MiB, and the large event needs 18.
    let store = open((used + (16 << 20)) * 8 / 7).await.unwrap();
    let handler = async |_: Context| Ok::<(), Failure>(());
    let intake = builder().format(JsonArray).build(store.clone(), handler).unwrap();
    let operator = Operator::new(store.clone());
    let all = operator.select(&Filter::default()).await.unwrap();
    operator.redrive(&all, &RedriveOptions::default(), &actor()).await.unwrap();
    work_until(&intake, async || operator.redrives().await.unwrap().iter().any(|one| one.state.has_ended()))
        .await;
    let dead = intake.worker().jobs().dead_letters(1).await.unwrap().remove(0);
    assert!(dead.delivery.unwrap().header("einmal-event").next().is_none());
    assert_eq!(counts(&store).await.0.1, 1);
}
