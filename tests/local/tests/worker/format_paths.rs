//! Tests that a format applies on every path to the handler, also to messages with several events.

mod corrections;
mod order_by_field;

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;
use einmal::format::{Decoded, Event, Format, JsonArray};
use einmal::jobs::{Job, JobIntake, JobLetters, Jobs};
use einmal::operator::{Actor, Filter, Operator, Reading, RedriveCounts, RedriveOptions};
use einmal::outbox::Bound;
use einmal::worker::{Adapter, Chosen, DurableRetries, Lanes, Worker, WorkerBuilder};
use einmal::{
    Answers, Context, DeadLetter, DedupStore, Delivery, Disposition, Failure, FingerprintPolicy, Handler,
    IdSource, Idempotent, Identify, InvalidSetting, MemoryStore, Mode, NotNow, Position, Reply, Settings,
    Settled, Undecoded,
};
use einmal_http::webhook::{Provider, Verified, WebhookReceiver};
use einmal_testkit::Settlement;
use http_body_util::Full;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use crate::common::controlled::{ALL_LANES, Rig};
use crate::common::outbox::run_until;
use crate::common::*;
use crate::jobs::RunningJobWorker;

const A_AND_B: &str = r#"[{"id":"a"},{"id":"b"}]"#;

#[derive(Clone)]
struct Scene {
    rig: Rig,
    store: MemoryStore,
    done: Journal,
    faults: Arc<Mutex<Faults>>,
}

/// The IDs of the events that each fault affects.
#[derive(Clone, Copy, Default)]
struct Faults {
    retried: &'static str,
    rejected: &'static str,
    undecoded: &'static str,
}

/// Each word is the ID of an event, and its first letter is the ordering key.
#[async_trait]
impl Format for Scene {
    async fn decode(&self, delivery: &Delivery) -> Result<Decoded, Undecoded> {
        let event = |id: &str| match self.faults.lock().unwrap().undecoded.contains(id) {
            true => Err(Undecoded::NotNow(NotNow::new("the registry is down"))),
            false => Ok(Event::json(&json!({ "id": id }))?.with_id(id).with_ordering_key(id[..1].to_owned())),
        };
        let words = std::str::from_utf8(delivery.payload().unwrap()).unwrap().split_whitespace();
        words.map(event).collect::<Result<_, _>>().map(Decoded::Many)
    }
}

/// Stores messages as jobs, as MQTT does.
impl Adapter for Scene {
    type Letters = JobLetters;
    type Worker = JobIntake;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        SCOPE
    }

    fn join(
        self,
        mut chosen: Chosen<JobLetters>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<JobIntake, InvalidSetting> {
        chosen.settings = chosen.settings.clock(self.rig.clock.shared());
        JobIntake::join("mqtt:", Bound { bytes: 1 << 20, ..Bound::default() }, chosen, worker)
    }
}

impl Scene {
    fn new(faults: Faults) -> Self {
        let rig = Rig::default();
        Self { store: rig.store(), rig, done: Journal::default(), faults: Arc::new(Mutex::new(faults)) }
    }

    fn set(&self, faults: Faults) {
        *self.faults.lock().unwrap() = faults;
    }

    fn call(&self, context: &Context) -> Result<Reply, Failure> {
        self.rig.calls.append(context.key().id().as_str());
        let (event, faults) = (context.json::<Value>()?, *self.faults.lock().unwrap());
        match event["id"].as_str().unwrap() {
            id if faults.retried.contains(id) => return Err(Failure::retry_after(2 * SECOND)),
            id if faults.rejected.contains(id) => return Err(Failure::reject("a reason")),
            id => self.done.append(id),
        }
        Ok(Reply::none())
    }

    fn handler(&self) -> impl Handler + use<> {
        let scene = self.clone();
        move |context: Context| std::future::ready(scene.call(&context))
    }

    fn arrays(&self, lanes: Lanes) -> WorkerBuilder<Rig> {
        self.rig.builder(lanes).identify(id_member()).format(JsonArray)
    }

    fn words(&self) -> WorkerBuilder<Rig> {
        self.rig.builder(Lanes::Key).format(self.clone())
    }

    fn start(&self, builder: WorkerBuilder<Rig>) -> RunningWorker {
        run(builder.build(self.store.clone(), self.handler()).unwrap())
    }

    async fn done_after(&self, seconds: u32) -> String {
        advance_time(&self.rig.clock, seconds * SECOND).await;
        self.done.lines().join(" ")
    }

    /// Imports the broker's dead letters in reverse, and redrives them.
    async fn redrive(&self) -> (RedriveCounts, usize) {
        let as_published = |dead: DeadLetter| {
            let headers = dead.headers().into_iter().map(|(name, value)| header(name, &value));
            let headers = dead
                .delivery
                .headers()
                .iter()
                .filter(|(name, _)| name.eq_ignore_ascii_case("id"))
                .cloned()
                .chain(headers);
            Delivery::new(Position::in_queue("dlq"), dead.delivery.payload().cloned())
                .with_headers(headers.collect())
        };
        let published: Vec<_> =
            self.rig.dead_letters.published().into_iter().rev().map(as_published).collect();
        self.redrive_with(&published).await
    }

    /// Imports `published` and redrives everything. Returns the counts, and the number of remaining dead letters.
    async fn redrive_with(&self, published: &[Delivery]) -> (RedriveCounts, usize) {
        let operator = Operator::new(self.store.clone()).with_clock(self.rig.clock.shared());
        operator.collect(published, Some(key("a").scope()), Reading::Moves).await.unwrap();
        let all = operator.select(&Filter::default()).await.unwrap();
        operator.redrive(&all, &RedriveOptions::default(), &Actor::new("ada", "")).await.unwrap();
        let has_ended =
            async || operator.redrives().await.unwrap().iter().all(|redrive| redrive.state.has_ended());
        run_until(&self.rig.clock, has_ended).await;
        (
            operator.redrives().await.unwrap()[0].counts,
            operator.select(&Filter::default()).await.unwrap().len(),
        )
    }
}

fn id_member() -> Identify {
    Identify::new([IdSource::json_pointer("/id")])
}

fn record(offset: i64, payload: &str) -> Delivery {
    Delivery::new(Position::in_log("topic", 0, offset), Some(payload.to_owned().into()))
}

fn array(count: usize, padding: usize) -> String {
    let events: Value = (0..count).map(|id| json!({ "id": id.to_string() })).collect();
    events.to_string() + &" ".repeat(padding)
}

#[tokio::test]
async fn each_element_of_an_array_is_deduplicated() {
    for lanes in ALL_LANES {
        let scene = Scene::new(Faults::default());
        let mut running = scene.start(scene.arrays(lanes));
        for (offset, payload) in
            (0..).zip([A_AND_B, A_AND_B, r#"[{"id": "b"}, {"id": "c"}]"#, r#"{"id":"a"}"#, "[]"])
        {
            let handle = running.source.push(record(offset, payload));
            assert_eq!(drive(&scene.rig.clock, handle.wait()).await, Settlement::Settled);
        }
        assert_eq!(["a", "b", "c"].map(|id| scene.done.count(id)), [1; 3], "{lanes:?}");
        assert_eq!(running.worker.summary().duplicate, 4);
        assert_counters_add_up(running.worker.summary());
    }
}

#[tokio::test]
async fn message_is_settled_only_when_all_its_events_are_durable() {
    let scene = Scene::new(Faults { retried: "a", ..Faults::default() });
    let mut running = scene.start(scene.arrays(Lanes::None));
    let handle = running.source.push(record(0, A_AND_B));
    assert_eq!(scene.done_after(1).await, "b");
    running.kill().await;
    run_until_idle().await;
    assert_ne!(handle.fate(), Settlement::Settled);

    scene.set(Faults::default());
    let mut running = scene.start(scene.arrays(Lanes::None));
    let handle = running.source.push(record(0, A_AND_B));
    assert_eq!(scene.done_after(3).await, "b a");
    assert_eq!(handle.fate(), Settlement::Settled);
}

#[tokio::test]
async fn stored_events_keep_their_order_through_a_decoder_outage() {
    let scene = Scene::new(Faults { retried: "a1", ..Faults::default() });
    let mut running = scene.start(scene.words().durable_retries(DurableRetries::default()));
    let handles = ["a1 b1 a2", "a3", "a4"].map(|payload| running.source.push(record(0, payload)));
    assert_eq!(scene.done_after(1).await, "b1");
    assert!(handles.iter().all(|handle| handle.fate() == Settlement::Settled));
    scene.set(Faults { undecoded: "a3", ..Faults::default() });
    assert_eq!(scene.done_after(45).await, "b1 a1 a2");
    running.source.push(record(1, "b2"));
    assert_eq!(scene.done_after(0).await, "b1 a1 a2 b2");
    scene.set(Faults::default());
    assert_eq!(scene.done_after(15).await, "b1 a1 a2 b2 a3 a4");
}

#[tokio::test]
async fn decoder_outage_counts_no_attempt_and_is_reported() {
    for mode in [Mode::Enforce, Mode::Observe] {
        let scene = Scene::new(Faults { undecoded: "a2", ..Faults::default() });
        let mut running = scene.start(scene.words().mode(mode));
        let _handles = ["a1", "a2", "a3"].map(|payload| running.source.push(record(0, payload)));
        assert_eq!(scene.done_after(45).await, "a1");
        assert!(
            running.worker.health().read_with_details().reasons.concat().contains("the registry is down")
        );
        assert!(scene.store.get(&key("a2")).await.unwrap().is_none());
        scene.set(Faults::default());
        assert_eq!(scene.done_after(6).await, "a1 a2 a3");
        assert!(!running.worker.health().read_with_details().reasons.concat().contains("registry"));
    }
}

#[tokio::test]
async fn dead_letters_keep_the_original_and_redrive_their_own_events_in_order() {
    let scene = Scene::new(Faults { rejected: "a1 a2 a3", ..Faults::default() });
    let mut running = scene.start(scene.words());
    running.source.push(record(0, "a1 b1 a2 a3"));
    assert_eq!(scene.done_after(1).await, "b1");
    assert_eq!(scene.rig.dead_letters.published()[2].delivery.payload().unwrap(), "a1 b1 a2 a3");
    scene.set(Faults::default());
    scene.redrive().await;
    assert_eq!(scene.done_after(0).await, "b1 a1 a2 a3");
}

#[tokio::test]
async fn events_without_an_id_are_redriven_once_their_id_source_is_set() {
    let scene = Scene::new(Faults::default());
    let mut running = scene.start(scene.rig.builder(Lanes::None).format(JsonArray));
    running.source.push(record(0, A_AND_B));
    assert_eq!(scene.done_after(1).await, "");
    running.kill().await;
    let _running = scene.start(scene.arrays(Lanes::None));
    scene.redrive().await;
    assert_eq!(["a", "b"].map(|id| scene.done.count(id)), [1; 2]);
}

#[tokio::test]
async fn dead_letters_from_before_the_format_are_split_by_a_redrive() {
    let scene = Scene::new(Faults::default());
    let mut running = scene.start(scene.rig.builder(Lanes::Key));
    running.source.push(record(0, "a1 a2 a1 a3 a4"));
    running.source.push(record(1, "a2 a2"));
    assert_eq!(scene.done_after(1).await, "");
    running.kill().await;
    let mut running = scene.start(scene.words());
    running.source.push(record(2, "a2"));
    assert_eq!(scene.done_after(1).await, "a2");
    let (counts, remaining) = scene.redrive().await;
    assert_eq!(scene.done_after(0).await, "a2 a1 a3 a4");
    assert_eq!((counts.done, counts.answered, remaining), (1, 1, 0), "{counts:?}");
}

#[tokio::test]
async fn message_that_was_rejected_whole_is_split_by_a_redrive() {
    let scene = Scene::new(Faults::default());
    let by_header = || Identify::new([IdSource::header("id")]);
    let mut running = scene.start(scene.rig.builder(Lanes::Key).identify(by_header()));
    running.source.push(record(0, "a1 a2").with_headers(vec![header("id", "m")]));
    assert_eq!(scene.done_after(1).await, "");
    running.kill().await;
    let _running = scene.start(scene.words().identify(by_header()));
    let (counts, remaining) = scene.redrive().await;
    assert_eq!(scene.rig.calls.lines(), ["m", "m#0", "m#1"]);
    assert_eq!((counts.done, remaining), (1, 0), "{counts:?}");
}

#[tokio::test]
async fn split_keeps_each_event_that_cannot_run_as_a_dead_letter() {
    let scene = Scene::new(Faults::default());
    let by_number = || Identify::new([IdSource::json_pointer("/n")]);
    let running = scene.start(scene.rig.builder(Lanes::None).identify(by_number()).format(JsonArray));
    let foreign = record(0, r#"[{"id":"a"},{"id":"b","n":"1"},{"id":"c","n":"1"}]"#);
    let (counts, remaining) = scene.redrive_with(&[foreign]).await;
    assert_eq!(scene.done_after(1).await, "b");
    assert_eq!((counts.failed, remaining), (1, 2), "{counts:?}");
    running.kill().await;
    let _running = scene.start(scene.arrays(Lanes::None));
    let (counts, remaining) = scene.redrive_with(&[]).await;
    assert_eq!(scene.done_after(0).await, "b a c");
    assert_eq!((counts.done, remaining), (2, 0), "{counts:?}");
}

#[tokio::test]
async fn refused_array_is_one_dead_letter_in_every_mode() {
    for (mode, payload, reason) in [
        (Mode::Enforce, array(1001, 0), "1001 events, and the limit is 1000"),
        (Mode::Enforce, array(1000, 300_000), "fewer events"),
        (Mode::Observe, "[{".to_owned(), "truncated"),
        (Mode::Off, "7".to_owned(), "not a JSON array"),
    ] {
        let scene = Scene::new(Faults::default());
        let mut running = scene.start(scene.arrays(Lanes::Partition).mode(mode));
        running.source.push(record(0, &payload));
        run_until_idle().await;
        let published = scene.rig.dead_letters.published();
        assert_eq!((published.len(), scene.rig.calls.lines().len()), (1, 0), "{reason}");
        assert!(published[0].reason.detail().unwrap().contains(reason), "{published:?}");
    }
}

#[tokio::test]
async fn own_loop_stops_at_the_first_unsettled_event() {
    let scene = Scene::new(Faults { retried: "b", rejected: "c", ..Faults::default() });
    let settings = settings(&scene.rig.clock, &scene.rig.dead_letters).format(scene.clone());
    let idempotent = Idempotent::new(scene.store.clone(), scene.handler(), settings).unwrap();
    let process = async || idempotent.process(&record(0, "a b c d"), &CancellationToken::new()).await;
    assert!(matches!(process().await, Disposition::Later { .. }));
    assert_eq!(scene.done_after(3).await, "a");
    scene.set(Faults { rejected: "c", ..Faults::default() });
    assert!(matches!(process().await, Disposition::Settle(Settled::DeadLettered { .. })));
    assert_eq!(scene.done_after(0).await, "a b d");
}

#[tokio::test]
async fn job_without_exactly_one_event_reaches_no_batch() {
    let scene = Scene::new(Faults::default());
    let jobs = Jobs::builder(scene.store.clone(), "q").clock(scene.rig.clock.shared()).build().unwrap();
    jobs.enqueue_all([Job::new("1", "a"), Job::new("2", "b c"), Job::new("3", " ")]).await.unwrap();
    let state = scene.clone();
    let handler = move |batch: Vec<Context>| {
        std::future::ready(Ok::<Answers, Failure>(batch.iter().map(|context| state.call(context)).collect()))
    };
    let worker = jobs.worker().format(scene.clone()).build_batch(scene.store.clone(), handler);
    let _running = RunningJobWorker::spawn(worker.unwrap());
    assert_eq!(scene.done_after(3).await, "a");
    assert_eq!((scene.rig.calls.lines().len(), jobs.dead_letters(9).await.unwrap().len()), (1, 1));
}

#[tokio::test]
async fn intake_stores_a_job_for_each_event_as_its_queue_has_room() {
    let scene = Scene::new(Faults::default());
    let builder =
        WorkerBuilder::new(scene.clone(), config(Lanes::None)).identify(id_member()).format(JsonArray);
    let intake = builder.build(scene.store.clone(), scene.handler()).unwrap();
    let large = [record(0, &array(9, 0))
        .with_key(Some("topic".into()))
        .with_headers(vec![header("x", &"x".repeat(1 << 20))])];
    assert!(intake.accept(&large).await.is_err(), "the queue is full");
    tokio::select! {
        ended = intake.worker().run(CancellationToken::new()) => panic!("{ended:?}"),
        () = async {
            run_until(&scene.rig.clock, async || intake.accept(&large).await.is_ok()).await;
            assert_eq!(scene.done_after(3).await, "0 1 2 3 4 5 6 7 8");
        } => {}
    }
}

#[tokio::test]
async fn webhook_is_split_under_the_same_ids_in_both_modes() {
    let scene = Scene::new(Faults::default());
    let builder = || {
        let provider = Provider::custom("acme", |webhook| Ok(Verified::Event(webhook.member("id"))));
        WebhookReceiver::builder(provider, "orders")
            .clock(scene.rig.clock.shared())
            .format(JsonArray::at("/events"))
    };
    let waiting = builder().build(scene.store.clone(), scene.handler()).unwrap();
    let (accepting, worker) = builder().build_accepting(scene.store.clone(), scene.handler()).unwrap();
    let _running = RunningJobWorker::spawn(worker);
    for (receiver, id, runs) in [(&waiting, 1, 1), (&accepting, 1, 1), (&accepting, 2, 2), (&waiting, 2, 2)] {
        let body = Full::new(Bytes::from(format!(r#"{{"id":"{id}","events":{A_AND_B}}}"#)));
        let response = receiver.clone().oneshot(http::Request::post("/").body(body).unwrap()).await;
        assert!(response.unwrap().status().is_success());
        scene.done_after(2).await;
        assert_eq!(["a", "b"].map(|id| scene.done.count(id)), [runs; 2]);
    }
}

#[tokio::test]
async fn accepted_webhook_needs_its_decoder_and_is_compared_as_decoded() {
    let scene = Scene::new(Faults { undecoded: "c", ..Faults::default() });
    let provider = Provider::custom("acme", |_| Ok(Verified::Event(Some("1".into()))));
    let builder = WebhookReceiver::builder(provider, "orders").fingerprint(FingerprintPolicy::Message);
    let (receiver, worker) =
        builder.format(scene.clone()).build_accepting(scene.store.clone(), scene.handler()).unwrap();
    for (body, conflicts) in [("a c", 0), ("a b", 0), ("a   b", 0), ("a d", 1)] {
        let request = http::Request::post("/").body(Full::new(Bytes::from(body))).unwrap();
        assert_eq!(receiver.clone().oneshot(request).await.unwrap().status() == 503, body == "a c");
        assert_eq!(worker.jobs().dead_letters(9).await.unwrap().len(), conflicts, "{body}");
    }
}

#[tokio::test]
async fn event_does_not_run_as_the_whole_message_after_its_format_is_removed() {
    let scene = Scene::new(Faults::default());
    let mut running =
        scene.start(scene.rig.builder(Lanes::Key).identify(Identify::new([IdSource::header("id")])));
    let headers = vec![header("id", "a"), header("einmal-event", "0:e0c44d4eca74e0d2")];
    let handle = running.source.push(record(0, A_AND_B).with_headers(headers));
    assert_eq!(drive(&scene.rig.clock, handle.wait()).await, Settlement::Settled);
    assert_eq!(scene.rig.call_count(), 0);
    assert_eq!(scene.rig.dead_ids(), ["a"]);
}
