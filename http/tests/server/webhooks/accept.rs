//! Tests of the receiver's `accept` mode, which acknowledges events once they are stored and runs the handler later.

mod ordering;

use einmal::jobs::{JobWorker, Jobs};
use einmal::outbox::Bound;
use einmal::{DedupStore, Mode, Recovered};
use einmal_http::webhook::{Answer as Received, Refused};
use einmal_testkit::Fault;
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::compatibility::{hex, sha256};
use super::*;

/// Returns a provider whose body is a list of events or a ping, and whose acknowledgement is 204.
fn batch_provider() -> Provider {
    let batch_provider = Provider::custom("lists", |webhook| match &**webhook.body {
        b"ping" => Ok(Verified::Challenge("pong".to_owned())),
        b"forged" => Err(Refused::Signature),
        _ => webhook.events("", |event| event.id_at("/id")),
    });
    batch_provider.received(Received::empty(StatusCode::NO_CONTENT))
}

fn batch_request(ids: impl IntoIterator<Item = u32>) -> Request<Full<Bytes>> {
    post("/hook", "none", ids.into_iter().map(|id| json!({ "id": id })).collect::<Value>().to_string())
}

fn github_request(id: &str, body: String) -> Request<Full<Bytes>> {
    let request = Request::post("/hook")
        .header("host", "test")
        .header("x-github-delivery", id)
        .header("cookie", "secret");
    request
        .header("x-hub-signature-256", format!("sha256={}", hex(sha256("hush", &body))))
        .body(Full::from(body))
        .unwrap()
}

struct AcceptFixture {
    clock: ManualClock,
    store: TestStore,
    work: GatedHandler,
    handled: Arc<Mutex<Vec<Value>>>,
    receiver: WebhookReceiver,
    server: SocketAddr,
    jobs: Jobs,
    worker: Option<JobWorker>,
}

impl AcceptFixture {
    async fn new(
        provider: Provider,
        change: impl FnOnce(WebhookReceiverBuilder) -> WebhookReceiverBuilder,
    ) -> Self {
        let (clock, work, handled) =
            (ManualClock::new(), GatedHandler::default(), Arc::<Mutex<Vec<Value>>>::default());
        let (store, gate, seen) = (store(&clock), work.clone(), Arc::clone(&handled));
        let handler = move |context: Context| {
            let (work, seen) = (gate.clone(), Arc::clone(&seen));
            async move {
                assert_eq!(context.delivery().header("cookie").count(), 0);
                work.run().await;
                let event: Value = context.json()?;
                assert!(event["panics"].is_null(), "deliberate handler panic");
                if event["fails"].as_u64() >= Some(context.attempt().into()) {
                    return Err(Failure::retry("not yet"));
                }
                seen.lock().unwrap().push(event);
                Ok(())
            }
        };
        let builder = change(WebhookReceiver::builder(provider, "events").clock(clock.shared()));
        let (receiver, worker) = builder.build_accepting(store.clone(), handler).unwrap();
        let server = serve(Router::new().route_service("/hook", receiver.clone())).await;
        Self {
            clock,
            store,
            work,
            handled,
            receiver,
            server,
            jobs: worker.jobs().clone(),
            worker: Some(worker),
        }
    }

    fn start_worker(&mut self) {
        let worker = self.worker.take().unwrap();
        tokio::spawn(async move { worker.run(CancellationToken::new()).await });
    }

    async fn status(&self, request: Request<Full<Bytes>>) -> u16 {
        fetch(self.server, request).await.status.as_u16()
    }

    async fn waiting(&self) -> u64 {
        self.store.inner().queue().unwrap().look().await.unwrap().iter().map(|counts| counts.waiting).sum()
    }

    /// Runs until the queue is empty, and returns the number of handled events.
    async fn run_until_empty(&self) -> usize {
        self.work.release(10_000);
        while self.waiting().await > 0 {
            for _ in 0..8 {
                tokio::task::yield_now().await;
            }
            self.clock.advance_to_next();
        }
        self.handled.lock().unwrap().len()
    }
}

#[tokio::test]
async fn resent_events_count_as_duplicates_of_the_worker() {
    let fixture = AcceptFixture::new(batch_provider(), |builder| builder).await;
    for ids in [[1, 2], [1, 2], [2, 3]] {
        assert_eq!(fixture.status(batch_request(ids)).await, 204);
    }
    let summary = fixture.worker.as_ref().unwrap().summary();
    assert_eq!((summary.received, summary.duplicate, summary.in_flight), (3, 3, 0));
}

#[tokio::test]
async fn webhook_and_duplicates_are_acknowledged_while_the_handler_runs() {
    let mut fixture = AcceptFixture::new(batch_provider(), |builder| builder).await;
    fixture.start_worker();
    assert_eq!(fixture.status(batch_request([1])).await, 204);
    fixture.work.wait_started(1).await;
    assert_eq!(
        (fixture.status(batch_request([1])).await, fixture.status(post("/hook", "none", "forged")).await),
        (204, 401)
    );
    assert_eq!(
        (
            fixture.run_until_empty().await,
            fixture.status(batch_request([1])).await,
            fixture.run_until_empty().await
        ),
        (1, 204, 1)
    );
}

#[tokio::test]
async fn batch_is_stored_in_one_write_and_each_event_runs_once() {
    let mut fixture = AcceptFixture::new(batch_provider(), |builder| builder).await;
    assert_eq!(fixture.status(batch_request(0..300)).await, 204);
    fixture.store.faults().at(Method::SettleMany, 1, Fault::ErrorBefore);
    assert_eq!((fixture.status(batch_request(0..1000)).await, fixture.waiting().await), (503, 300));
    let writes = fixture.store.faults().calls(Method::SettleMany);
    assert_eq!(
        (fixture.status(batch_request((0..1000).chain([999]))).await, fixture.waiting().await),
        (204, 1000)
    );
    assert_eq!(fixture.store.faults().calls(Method::SettleMany), writes + 1);
    fixture.start_worker();
    assert_eq!(fixture.run_until_empty().await, 1000);
}

#[tokio::test]
async fn failing_event_is_retried_and_dead_letters_stay_in_the_store() {
    // Without the global subscriber, `tracing` would disable an event that another test reaches first.
    let (_, logs) = (Logs::warnings(), Logs::default());
    let _logs = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::ERROR));
    let policy = einmal::Policy::builder().max_attempts(30).build().unwrap();
    let mut fixture = AcceptFixture::new(batch_provider(), |builder| {
        builder.fingerprint(FingerprintPolicy::RawPayload).policy(policy)
    })
    .await;
    let events = json!([{ "id": 1, "fails": 12 }, { "id": 2, "panics": true }, { "no": "id" }, { "id": 1, "other": "content" }]);
    for body in [events.to_string(), "no list".to_owned()] {
        assert_eq!(fixture.status(post("/hook", "none", body)).await, 204);
    }
    fixture.start_worker();
    assert_eq!(fixture.run_until_empty().await, 1);
    let dead_letters = fixture.jobs.dead_letters(10).await.unwrap();
    let dead_letters: Vec<_> =
        dead_letters.iter().map(|dead_letter| (&*dead_letter.reason, dead_letter.history.failures)).collect();
    assert_eq!(dead_letters, [("bad_id", 0), ("conflict", 0), ("bad_id", 0), ("attempts", 30)]);
    // Each panic is an error of its own.
    let errors = ["ERROR", "the handler panicked", "dead letter published"].map(|text| logs.count(&[text]));
    assert_eq!(errors, [34, 30, 4], "{}", logs.text());
}

#[tokio::test]
async fn without_durable_retries_an_event_gets_30_attempts() {
    let mut fixture = AcceptFixture::new(batch_provider(), |builder| builder.durable_retries(None)).await;
    assert_eq!(fixture.status(post("/hook", "none", r#"[{"id":1,"fails":100}]"#)).await, 204);
    fixture.start_worker();
    assert_eq!(fixture.run_until_empty().await, 0);
    assert_eq!(fixture.jobs.dead_letters(1).await.unwrap()[0].history.failures, 30);
}

#[tokio::test]
async fn recover_is_called_for_an_interrupted_event() {
    let mut fixture = AcceptFixture::new(batch_provider(), |builder| {
        builder.recover(async |_| Ok(Recovered::Done(HandlerReply::none())))
    })
    .await;
    assert_eq!(fixture.status(post("/hook", "none", r#"[{"id":1,"panics":true}]"#)).await, 204);
    fixture.start_worker();
    assert_eq!(
        (
            fixture.run_until_empty().await,
            fixture.work.effects(),
            fixture.jobs.dead_letters(1).await.unwrap().len()
        ),
        (0, 1, 0)
    );
}

#[tokio::test]
async fn full_queue_gives_503_but_duplicates_and_handshakes_succeed() {
    let fixture = AcceptFixture::new(batch_provider(), |builder| {
        builder.bound(Bound { messages: 3, ..Bound::default() })
    })
    .await;
    assert_eq!(fixture.status(batch_request(0..3)).await, 204);
    let refused = fetch(fixture.server, batch_request(2..4)).await;
    assert_eq!(
        (refused.code(), refused.header("retry-after"), fixture.waiting().await),
        ("full".to_owned(), Some("1"), 3)
    );
    assert_eq!(fixture.status(batch_request(0..2)).await, 204);
    fixture.store.faults().down(true);
    assert_eq!(fetch(fixture.server, post("/hook", "none", "ping")).await.body, "pong");
}

#[tokio::test]
async fn github_gets_reserve_capacity_and_lost_webhooks_are_counted() {
    let recorder = DebuggingRecorder::new();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let mut fixture = AcceptFixture::new(Provider::github(["hush"]).unwrap(), |builder| {
        builder.bound(Bound { messages: 2, ..Bound::default() })
    })
    .await;
    assert_eq!(
        fixture.receiver.drain(Duration::ZERO).await,
        0,
        "nothing is running; GitHub webhooks are accepted even after a drain"
    );
    for (id, status) in [200, 200, 200, 200, 503, 503].into_iter().enumerate() {
        assert_eq!(
            fixture.status(github_request(&id.to_string(), format!("payload=%7B%22n%22%3A{id}%7D"))).await,
            status
        );
    }
    let seen = recorder.snapshotter().snapshot().into_vec();
    let value = |name: &str| &seen.iter().find(|(key, ..)| key.key().name() == name).unwrap().3;
    assert_eq!(value("einmal_http_webhooks_lost_total"), &DebugValue::Counter(2));
    assert_eq!(value("einmal_queue_filled_ratio"), &DebugValue::Gauge(2.0.into()));
    fixture.start_worker();
    assert_eq!(
        (fixture.run_until_empty().await, fixture.handled.lock().unwrap().contains(&json!({ "n": 3 }))),
        (4, true),
        "the form-encoded payload must be decoded"
    );
}

#[tokio::test]
async fn body_of_the_maximum_size_is_stored() {
    let fixture = AcceptFixture::new(Provider::github(["hush"]).unwrap(), |builder| builder).await;
    assert_eq!(fixture.status(github_request("1", "x".repeat(25 << 20))).await, 200);
    assert_eq!(fixture.waiting().await, 1);
}

#[tokio::test]
async fn wait_and_accept_modes_deduplicate_against_each_other() {
    let mut fixture = AcceptFixture::new(batch_provider(), |builder| builder).await;
    let gate = GatedHandler::default();
    let held = gate.clone();
    let handler = move |_: Context| {
        let gate = held.clone();
        async move { if gate.run().await == 1 { Ok(()) } else { Err(Failure::retry("no")) } }
    };
    let wait_mode = WebhookReceiver::builder(batch_provider(), "events")
        .clock(fixture.clock.shared())
        .build(fixture.store.clone(), handler)
        .unwrap();
    let wait_mode = serve(Router::new().route_service("/hook", wait_mode)).await;
    for (id, status) in [(1, 204), (2, 500)] {
        let first = send(wait_mode, batch_request([id]));
        gate.wait_started(id as usize).await;
        assert_eq!(
            fetch(fixture.server, batch_request([id])).await.code(),
            "in-progress",
            "the first delivery can still fail"
        );
        gate.release(1);
        assert_eq!(
            (first.await.unwrap().status.as_u16(), fixture.status(batch_request([id])).await),
            (status, 204)
        );
    }
    fixture.start_worker();
    assert_eq!(
        (fixture.run_until_empty().await, fixture.handled.lock().unwrap().clone()),
        (1, vec![json!({ "id": 2 })])
    );
}

#[test]
fn settings_incompatible_with_accept_mode_are_rejected_at_build() {
    let build = |builder: WebhookReceiverBuilder| {
        builder
            .build_accepting(store(&ManualClock::new()), async |_: Context| Ok::<_, Failure>(()))
            .map(drop)
            .map_err(|error| error.field())
    };
    let slack = || Provider::slack(["hush"]).unwrap();
    assert_eq!(build(WebhookReceiver::builder(slack(), "e")), Err("provider"));
    assert_eq!(build(WebhookReceiver::builder(slack().not_reading(), "e")), Ok(()));
    assert_eq!(build(WebhookReceiver::builder(batch_provider(), "e").mode(Mode::Observe)), Err("mode"));
    assert_eq!(build(WebhookReceiver::builder(batch_provider(), "e").max_body(32 << 20)), Err("max_body"));
}

#[tokio::test]
async fn event_has_no_limit_on_attempts_unless_the_policy_sets_one() {
    let policy = einmal::Policy::builder().time_limit(Duration::from_secs(60));
    for (policy, handled) in [(policy, 1), (policy.max_attempts(5), 0)] {
        let mut fixture =
            AcceptFixture::new(batch_provider(), |builder| builder.policy(policy.build().unwrap())).await;
        fixture.start_worker();
        assert_eq!(fixture.status(post("/hook", "none", r#"[{"id":1,"fails":35}]"#)).await, 204);
        assert_eq!(fixture.run_until_empty().await, handled);
    }
}

#[tokio::test]
async fn max_age_ends_the_retries_of_an_accepted_event() {
    let policy = einmal::Policy::builder().max_age(Duration::from_secs(1)).build().unwrap();
    let mut fixture = AcceptFixture::new(batch_provider(), |builder| builder.policy(policy)).await;
    fixture.start_worker();
    assert_eq!(fixture.status(post("/hook", "none", r#"[{"id":1,"fails":10}]"#)).await, 204);
    assert_eq!(fixture.run_until_empty().await, 0);
    assert_eq!((fixture.work.effects(), fixture.jobs.dead_letters(9).await.unwrap().len()), (5, 1));
}
