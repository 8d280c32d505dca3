//! Tests of receivers with a secret for each tenant, and of events without an ID.

use std::future::{pending, ready};
use std::sync::atomic::{AtomicBool, AtomicU32};

use einmal::jobs::Jobs;
use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal_http::webhook::{Refused, TENANT_HEADER};
use einmal_test_support::worker::{Journal, drive};
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::compatibility::{hex, sha256};
use super::*;

/// The tenant is the path, and its secret is its name followed by `-secret`.
fn tenants() -> WebhookReceiverBuilder {
    WebhookReceiver::per_tenant(
        "shops",
        |webhook| webhook.uri.path().strip_prefix('/').map(str::to_owned),
        |shop| async move {
            let secrets = [format!("{shop}-secret")];
            Ok(Some(match &*shop {
                "unknown" => return Ok(None),
                "down" => return Err("the database is down".into()),
                "hangs" => pending().await,
                "empty" => Provider::github([""])?,
                "meta" => Provider::meta(secrets, "token")?,
                "cloud" => Provider::cloud_events(secrets)?.or_body_as_id(),
                _ => Provider::github(secrets)?,
            }))
        },
    )
}

fn request(tenant: &str, signer: &str, id: &str, body: &str) -> Request<Full<Bytes>> {
    let secret = format!("{signer}-secret");
    Request::post(format!("/{tenant}"))
        .header("x-hub-signature-256", format!("sha256={}", hex(sha256(&secret, body))))
        .header("authorization", format!("Bearer {secret}"))
        .header("x-github-delivery", id)
        .header("ce-specversion", "1.0")
        .header("ce-source", "s")
        .header("ce-id", id)
        .header(TENANT_HEADER, "another")
        .body(Full::from(body.to_owned()))
        .unwrap()
}

/// A receiver whose handler records its tenants and its ID. The body `fails` always fails, and `rejected` is rejected.
struct Endpoint {
    clock: ManualClock,
    store: TestStore,
    runs: Journal,
    receiver: WebhookReceiver,
    jobs: Option<Jobs>,
}

impl Endpoint {
    fn new(builder: WebhookReceiverBuilder, accepts: bool) -> Self {
        let (clock, runs) = (ManualClock::new(), Journal::default());
        let (store, noted, builder) = (store(&clock), runs.clone(), builder.clock(clock.shared()));
        let handler = move |context: Context| {
            let tenants = context.delivery().header(TENANT_HEADER).flatten();
            let tenants: String = tenants.map(|name| String::from_utf8_lossy(name)).collect();
            noted.append(format!("{tenants} {}", context.key().id().as_str()));
            ready(match context.payload() {
                b"fails" => Err(Failure::retry_after(Duration::from_secs(60))),
                b"rejected" => Err(Failure::reject("a bug")),
                _ => Ok(()),
            })
        };
        if !accepts {
            return Self {
                receiver: builder.build(store.clone(), handler).unwrap(),
                clock,
                store,
                runs,
                jobs: None,
            };
        }
        let (receiver, worker) = builder.build_accepting(store.clone(), handler).unwrap();
        let jobs = Some(worker.jobs().clone());
        tokio::spawn(async move { worker.run(CancellationToken::new()).await });
        Self { clock, store, runs, receiver, jobs }
    }

    async fn fetch(&self, request: Request<Full<Bytes>>) -> Reply {
        Reply::collect(drive(&self.clock, self.receiver.clone().oneshot(request)).await.unwrap()).await
    }

    async fn post(&self, tenant: &str, id: &str, body: &str) -> StatusCode {
        self.fetch(request(tenant, tenant, id, body)).await.status
    }

    /// Lets some seconds pass on the manual clock, and returns the runs in sorted order.
    async fn runs(&self) -> Vec<String> {
        einmal_test_support::worker::advance_time(&self.clock, Duration::from_secs(20)).await;
        let mut runs = self.runs.lines();
        runs.sort();
        runs
    }

    async fn redrive_all(&self) {
        let operator = Operator::new(self.store.clone()).with_clock(self.clock.shared());
        let all = operator.select(&Filter::default()).await.unwrap();
        operator.redrive(&all, &RedriveOptions::default(), &Actor::new("ada", "fixed")).await.unwrap();
    }
}

#[tokio::test]
async fn tenants_have_their_own_secrets_and_ids_in_both_modes() {
    for accepts in [false, true] {
        let logs = Logs::default();
        let _logs = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::DEBUG));
        let endpoint = Endpoint::new(tenants(), accepts);
        assert_eq!(endpoint.fetch(request("a", "b", "2", "{}")).await.status, 401);
        for tenant in ["a", "b", "cloud", "a", "b", "cloud"] {
            assert_eq!(endpoint.post(tenant, "1", "{}").await, 200);
        }
        // An event whose ID is unusable must not run under an ID without its tenant.
        assert_eq!(endpoint.post("cloud", "", "{}").await, if accepts { 200 } else { 400 });
        assert_eq!(endpoint.runs().await, ["a a/%2F1", "b b/%2F1", "cloud cloud/ce:1:s:1"]);
        assert_eq!((logs.count(&["different origins"]), logs.count(&["-secret"])), (0, 0));
    }
}

#[tokio::test]
async fn unknown_tenant_gets_401_and_a_failed_lookup_503() {
    for accepts in [false, true] {
        let logs = Logs::default();
        let _logs = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
        let (endpoint, long) = (Endpoint::new(tenants(), accepts), "x".repeat(256));
        for (tenant, status) in
            [("unknown", 401), ("", 401), (&long, 401), ("down", 503), ("hangs", 503), ("empty", 503)]
        {
            let reply = endpoint.fetch(request(tenant, tenant, "1", "{}")).await;
            assert_eq!(
                (reply.status.as_u16(), reply.header("retry-after").is_some()),
                (status, status == 503)
            );
            assert!(!String::from_utf8_lossy(&reply.body).contains("database"));
        }
        assert_eq!(endpoint.runs().await.len(), 0);
        assert_eq!(logs.count(&[r#"the tenant "down" failed: the database is down"#]), 1);
    }
}

/// Returns the value of the loss metric, and resets it.
fn take_lost(recorder: &DebuggingRecorder) -> u64 {
    let all = recorder.snapshotter().snapshot().into_vec().into_iter();
    all.filter(|(key, ..)| key.key().name() == einmal_http::names::WEBHOOKS_LOST)
        .map(|(.., value)| if let DebugValue::Counter(count) = value { count } else { 0 })
        .sum()
}

#[tokio::test]
async fn failed_lookup_is_repeated_and_then_counted_as_lost_unless_the_sender_retries() {
    static FAILURES: AtomicU32 = AtomicU32::new(0);
    let recorder = DebuggingRecorder::new();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let name = |webhook: &einmal_http::webhook::Webhook<'_>| webhook.uri.path().get(1..).map(str::to_owned);
    let builder = WebhookReceiver::per_tenant("shops", name, |shop| async move {
        if FAILURES.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)).is_ok() {
            return Err("the database is down".into());
        }
        Ok(Some(Provider::github([format!("{shop}-secret")])?.comes_back(shop == "retries")))
    });
    let endpoint = Endpoint::new(builder, true);
    assert_eq!(endpoint.post("retries", "1", "{}").await, 200);
    FAILURES.store(2, Ordering::SeqCst);
    assert_eq!((endpoint.post("a", "1", "{}").await.as_u16(), take_lost(&recorder)), (200, 0));
    FAILURES.store(u32::MAX, Ordering::SeqCst);
    for (tenant, lost) in [("a", 1), ("new", 1), ("retries", 0)] {
        assert_eq!((endpoint.post(tenant, "2", "{}").await.as_u16(), take_lost(&recorder)), (503, lost));
    }
    assert_eq!(endpoint.runs().await, ["a a/%2F1", "retries retries/%2F1"]);
    assert!(endpoint.receiver.health().read().reasons.is_empty());
}

#[tokio::test]
async fn only_a_few_requests_repeat_their_lookup_and_the_drain_waits_for_them() {
    let recorder = DebuggingRecorder::new();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let endpoint = Endpoint::new(tenants(), true);
    // The second round shows that the permits are returned.
    for is_last in [false, true] {
        let send = |_| Box::pin(endpoint.receiver.clone().oneshot(request("down", "a stranger", "1", "{}")));
        let mut responses: Vec<_> = (0..20).map(send).collect();
        let refused = responses.iter_mut().filter_map(futures_util::FutureExt::now_or_never);
        assert_eq!(Vec::from_iter(refused.map(|response| response.unwrap().status().as_u16())), [503; 4]);
        assert_eq!(take_lost(&recorder), 4);
        if is_last {
            assert_eq!(drive(&endpoint.clock, endpoint.receiver.drain(Duration::from_secs(1))).await, 16);
        }
    }
}

#[tokio::test]
async fn lookup_that_returns_an_invalid_provider_is_not_repeated() {
    let recorder = DebuggingRecorder::new();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let invalid =
        |_| async { Ok(Some(Provider::custom("a/b", |_| Err(Refused::Signature)).comes_back(false))) };
    let endpoint =
        Endpoint::new(WebhookReceiver::per_tenant("shops", |_| Some("a".to_owned()), invalid), true);
    let response = endpoint.receiver.clone().oneshot(request("a", "a", "1", "{}"));
    let response = futures_util::FutureExt::now_or_never(response).unwrap().unwrap();
    assert_eq!((response.status().as_u16(), take_lost(&recorder)), (503, 1));
}

#[tokio::test]
async fn sender_that_disconnects_during_a_slow_lookup_is_counted_as_lost() {
    let recorder = DebuggingRecorder::new();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let endpoint = Endpoint::new(tenants(), true);
    for (seconds, lost) in [(0, 0), (9, 1)] {
        let mut response = Box::pin(endpoint.receiver.clone().oneshot(request("hangs", "hangs", "1", "{}")));
        assert!(futures_util::FutureExt::now_or_never(&mut response).is_none());
        endpoint.clock.advance(Duration::from_secs(seconds));
        drop(response);
        assert_eq!(take_lost(&recorder), lost);
    }
}

#[tokio::test]
async fn other_refusals_of_a_sender_that_does_not_retry_are_counted_as_lost() {
    let recorder = DebuggingRecorder::new();
    let _recording = metrics::set_default_local_recorder(&recorder);
    for (refused, lost) in [(Refused::Unavailable, 1), (Refused::Events, 1), (Refused::Signature, 0)] {
        let provider = Provider::custom("once", move |_| Err(refused)).comes_back(false);
        let endpoint = Endpoint::new(WebhookReceiver::builder(provider, "payments"), true);
        endpoint.store.faults().down(true);
        assert!(!endpoint.post("a", "1", "{}").await.is_success());
        assert_eq!(take_lost(&recorder), lost, "{refused:?}");
    }
}

#[tokio::test]
async fn tenants_provider_responds_to_its_handshake() {
    let handshake = Request::get("/meta?hub.mode=subscribe&hub.verify_token=token&hub.challenge=42");
    let reply = Endpoint::new(tenants(), false).fetch(handshake.body(Full::default()).unwrap()).await;
    assert_eq!(reply.body, "42");
}

#[tokio::test]
async fn failing_event_holds_the_ordering_key_of_its_own_tenant_only() {
    let endpoint = Endpoint::new(tenants().ordering_key(|_| Some("order-1".into())), true);
    for (tenant, id, body) in [("a", "1", "fails"), ("a", "2", "{}"), ("b", "3", "{}")] {
        assert_eq!(endpoint.post(tenant, id, body).await, 200);
    }
    assert_eq!(endpoint.runs().await, ["a a/%2F1", "b b/%2F3"]);
}

fn without_ids() -> Provider {
    Provider::custom("mollie", |_| Ok(Verified::Event(None)))
}

#[tokio::test]
async fn equal_bodies_run_for_each_delivery_only_on_request() {
    for accepts in [false, true] {
        let provider = without_ids().or_at_least_once();
        let endpoint = Endpoint::new(WebhookReceiver::builder(provider, "payments"), accepts);
        for _ in 0..2 {
            assert_eq!(endpoint.post("", "", "id=tr_1").await, 200);
        }
        assert_eq!(endpoint.runs().await.len(), 2);

        let endpoint = Endpoint::new(WebhookReceiver::builder(without_ids(), "payments"), accepts);
        // Without the global subscriber, `tracing` would disable an event that another test reaches first.
        let (_, logs) = (Logs::warnings(), Logs::default());
        let _logs = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
        assert_eq!(endpoint.post("", "", "id=tr_1").await, if accepts { 200 } else { 400 });
        let error = match &endpoint.jobs {
            Some(jobs) => jobs.dead_letters(1).await.unwrap().remove(0).history.last_error.unwrap(),
            None => logs.text(),
        };
        assert!(error.contains(".or_body_as_id()") && error.contains(".or_at_least_once()"), "{error}");
        assert!(error.contains("no message id was found in the webhook;"), "{error}");
    }
}

#[tokio::test]
async fn redrive_looks_up_the_tenant_and_later_redrives_keep_the_id() {
    static IS_FIXED: AtomicBool = AtomicBool::new(false);
    let provider = |_| async {
        Ok(Some(if IS_FIXED.load(Ordering::SeqCst) {
            without_ids().or_at_least_once()
        } else {
            without_ids()
        }))
    };
    let endpoint = Endpoint::new(WebhookReceiver::per_tenant("shops", |_| Some("a".into()), provider), true);
    assert_eq!((endpoint.post("a", "", "rejected").await.as_u16(), endpoint.runs().await.len()), (200, 0));
    IS_FIXED.store(true, Ordering::SeqCst);
    for count in 1..=2 {
        endpoint.redrive_all().await;
        let runs = endpoint.runs().await;
        assert!(runs[0].starts_with("a a/delivery:"), "{runs:?}");
        assert_eq!(runs, vec![runs[0].clone(); count]);
    }
}

#[tokio::test]
async fn redrive_finds_the_id_in_the_corrected_fields() {
    for (tenant, id) in [(false, "42/paid"), (true, "a/42%2Fpaid")] {
        let builder = |field| {
            let provider = Provider::custom("acme", |_| Ok(Verified::Event(Some("own".into()))));
            let provider = provider.id_from_fields(["/order", field]);
            match tenant {
                true => WebhookReceiver::per_tenant(
                    "shops",
                    |_| Some("a".into()),
                    move |_| ready(Ok(Some(provider.clone()))),
                ),
                false => WebhookReceiver::builder(provider, "shops"),
            }
        };
        let (clock, runs) = (ManualClock::new(), Journal::default());
        let (store, journal) = (store(&clock), runs.clone());
        let handler = move |context: Context| {
            journal.append(context.key().id().as_str());
            ready(Ok::<_, Failure>(()))
        };
        let build = |field| {
            builder(field).clock(clock.shared()).build_accepting(store.clone(), handler.clone()).unwrap()
        };
        let ((receiver, _), (_, worker)) = (build("/misspelled"), build("/event"));
        let endpoint = Endpoint { clock, store, runs, receiver, jobs: None };
        tokio::spawn(async move { worker.run(CancellationToken::new()).await });
        assert_eq!(endpoint.post("a", "", r#"{"order":42,"event":"paid"}"#).await, 200);
        assert!(endpoint.runs().await.is_empty());
        endpoint.redrive_all().await;
        assert_eq!(endpoint.runs().await, [id]);
    }
}

/// Captures the warnings of this thread until the guard is dropped.
fn capture_warnings() -> (Logs, tracing::dispatcher::DefaultGuard) {
    // Without the global subscriber, `tracing` would disable an event that another test reaches first.
    Logs::warnings();
    let logs = Logs::default();
    let guard = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
    (logs, guard)
}

#[tokio::test]
async fn refusal_names_each_known_tenant_once_a_minute_and_never_in_health_or_metrics() {
    for accepts in [false, true] {
        let recorder = DebuggingRecorder::new();
        let _recording = metrics::set_default_local_recorder(&recorder);
        let (logs, _guard) = capture_warnings();
        let endpoint = Endpoint::new(tenants(), accepts);
        for minute in 1..=2 {
            for tenant in ["shop-a", "shop-b", "unknown", "shop-a", "shop-b"] {
                // An unsigned request must not hide the wrong secret.
                let unsigned = Request::post(format!("/{tenant}")).body(Full::default()).unwrap();
                assert_eq!(endpoint.fetch(unsigned).await.status, 401);
                assert_eq!(endpoint.fetch(request(tenant, "other", "1", "{}")).await.status, 401);
            }
            for tenant in [r#"tenant="shop-a""#, r#"tenant="shop-b""#] {
                assert_eq!(logs.count(&[tenant, "signature is invalid"]), minute, "{}", logs.text());
            }
            endpoint.clock.advance(Duration::from_secs(60));
        }
        let handshake = Request::get("/meta?hub.mode=subscribe&hub.verify_token=wrong&hub.challenge=42");
        assert_eq!(endpoint.fetch(handshake.body(Full::default()).unwrap()).await.status, 401);
        assert_eq!(logs.count(&[r#"tenant="meta""#, "handshake"]), 1);
        assert_eq!(logs.count(&[r#"tenant="unknown""#]), 0);
        assert!(endpoint.receiver.health().read().reasons.is_empty());
        assert!(!format!("{:?}", recorder.snapshotter().snapshot().into_vec()).contains("shop-a"));
    }
}

#[tokio::test]
async fn refusals_of_many_tenants_log_a_bounded_number_of_lines() {
    let (logs, _guard) = capture_warnings();
    let endpoint = Endpoint::new(tenants(), false);
    for minute in 1..=2 {
        for number in 0..100 {
            let tenant = format!("shop-{minute}-{number}");
            assert_eq!(endpoint.fetch(request(&tenant, "other", "1", "{}")).await.status, 401);
        }
        assert_eq!(logs.count(&["webhook refused"]), 20 * minute);
        endpoint.clock.advance(Duration::from_secs(60));
    }
}

#[tokio::test]
async fn tenant_is_escaped_and_shortened_in_the_log() {
    let (logs, _guard) = capture_warnings();
    let name = format!("a\"\u{202e}{}z", "x".repeat(200));
    let lookup = |_| async { Ok(Some(Provider::github(["secret"])?)) };
    let endpoint =
        Endpoint::new(WebhookReceiver::per_tenant("shops", move |_| Some(name.clone()), lookup), false);
    assert_eq!(endpoint.post("a", "1", "{}").await, 401);
    let shown = format!(r#"tenant="a\"\u{{202e}}{}…""#, "x".repeat(95));
    assert_eq!(logs.count(&[&shown]), 1, "{}", logs.text());
}

#[tokio::test]
async fn error_of_a_repeated_lookup_is_logged_once_a_minute_although_the_sender_disconnects() {
    let (logs, _guard) = capture_warnings();
    let endpoint = Endpoint::new(tenants(), true);
    for minute in 1..=2 {
        for _ in 0..5 {
            let response = endpoint.receiver.clone().oneshot(request("down", "down", "1", "{}"));
            assert!(futures_util::FutureExt::now_or_never(response).is_none());
            assert_eq!(logs.count(&[r#"the tenant "down" failed: the database is down"#]), minute);
        }
        endpoint.clock.advance(Duration::from_secs(60));
    }
}

#[tokio::test]
async fn wait_mode_warns_of_a_tenant_that_never_retries_and_handles_its_events() {
    for (tenant, accepts, warnings) in [("a", false, 1), ("a", true, 0), ("cloud", false, 0)] {
        let (logs, _guard) = capture_warnings();
        let endpoint = Endpoint::new(tenants(), accepts);
        for id in ["1", "2"] {
            assert_eq!(endpoint.post(tenant, id, "{}").await, 200);
        }
        assert_eq!((endpoint.runs().await.len(), logs.count(&["never retries"])), (2, warnings), "{tenant}");
    }
}

#[tokio::test]
async fn ids_of_tenants_outlast_the_resends_of_every_preset() {
    let endpoint = Endpoint::new(tenants(), false);
    for _ in 0..2 {
        assert_eq!(endpoint.post("cloud", "1", "{}").await, 200);
        endpoint.clock.advance(Duration::from_secs(90 * 24 * 3600));
    }
    assert_eq!(endpoint.runs.lines().len(), 1);
}
