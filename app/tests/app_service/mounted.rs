//! A service inside an application that owns `main` and the server.

use std::future::pending;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use einmal::{Context, Failure, MemoryStore};
use einmal_app::api::{Accept, Api};
use einmal_app::axum::body::Body;
use einmal_app::axum::http::Request;
use einmal_app::axum::{self, Router, routing};
use einmal_app::{CancellationToken, Message, Plain, Producer, Service, SledStore, store};
use einmal_services::wait::until_async;
use einmal_test_support::http::{GatedHandler, serve};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tower_service::Service as _;

use crate::common::{Collect, Running, TIMEOUT, forward, get, response, send, until};
use crate::http::receiver;

const FIRST: &str = "id: 1\r\nidempotency-key: 1\r\n";

fn gated(work: &GatedHandler) -> impl Fn(Context) -> BoxFuture<'static, Result<(), Failure>> + use<> {
    let work = work.clone();
    move |_| {
        let work = work.clone();
        Box::pin(async move { work.run().map(|_| Ok(())).await })
    }
}

fn gated_service<S: einmal::DedupStore + Clone>(store: S, work: &GatedHandler) -> Service<S> {
    let route = routing::any(async |work: axum::extract::State<GatedHandler>| work.run().await.to_string());
    Service::builder(store)
        .webhook("/wait", receiver("wait"), Plain(gated(work)))
        .api(Api::new(Router::new().route("/api", route).with_state(work.clone())).unscoped())
}

/// Sends a request without a server, and returns its status. Aborting the task is a disconnect.
pub(crate) fn call(routes: &Router, line: &str, id: &str) -> JoinHandle<u16> {
    let (method, path) = line.split_once(' ').unwrap();
    let request = Request::builder().method(method).uri(path).header("id", id).header("idempotency-key", id);
    let response = routes.clone().call(request.body(Body::empty()).unwrap());
    tokio::spawn(async { response.await.unwrap().status().as_u16() })
}

async fn serve_until(routes: Router, token: &CancellationToken) -> SocketAddr {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, stop) = (listener.local_addr().unwrap(), token.clone().cancelled_owned());
    tokio::spawn(axum::serve(listener, routes).with_graceful_shutdown(stop).into_future());
    address
}

/// Lets a shutdown get as far as it can in `seconds`, without taking that time.
async fn skip(seconds: u64) {
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    tokio::time::resume();
}

/// Restarts the service, delivers the ID 1 again, and returns the number of effects.
async fn effects_after_redelivery(dir: &Path, work: &GatedHandler) -> usize {
    work.release(1);
    let (einmal, running) = gated_service(store::sled(dir).await.unwrap(), work).start().await.unwrap();
    assert_eq!(running.run_until(call(&einmal.routes(), "POST /wait", "1")).await.unwrap().unwrap(), 200);
    work.effects()
}

/// Returns a service, and a receiver that only shares its store.
fn separate(store: SledStore, handler: impl einmal::Handler) -> (Running, Router) {
    let routes =
        Router::new().route_service("/wait", receiver("wait").build(store.clone(), handler).unwrap());
    (Running::start(Service::builder(store).task("idle", async |_| Ok(()))), routes)
}

#[tokio::test]
async fn mounted_routes_run_once_send_through_the_outbox_and_stop_with_the_service() {
    let sent = Collect::default();
    let route =
        routing::post(async |out: einmal_app::api::Out| out.send(Message::to("out")).map(drop).unwrap());
    let api = |path| Api::new(Router::new().route(path, route.clone())).unscoped();
    let service = Service::builder(MemoryStore::default())
        .webhook("/wait", receiver("wait"), Plain(forward))
        .accept_webhook("/accept", receiver("accept"), Plain(forward))
        .api(api("/api"))
        .api(api("/long").long_running(Accept::new("long", "/operations")))
        .destination("out", sent.clone());
    let (einmal, running) = service.start().await.unwrap();
    let app = Router::new().fallback(async || "the application's own").merge(einmal.routes());
    let lines = ["POST /wait", "POST /accept", "POST /api", "POST /long"];
    for (index, line) in lines.iter().enumerate().cycle().take(8) {
        assert!(matches!(call(&app, line, &index.to_string()).await.unwrap(), 200 | 202), "{line}");
    }
    running.run_until(until("the messages", || sent.messages().len() >= 4)).await.unwrap();
    assert_eq!(sent.messages().len(), 4);
    for line in lines.into_iter().chain(["GET /operations/1"]) {
        assert_eq!(call(&app, line, "new").await.unwrap(), 503, "{line}");
    }
    assert_eq!(call(&app, "GET /other", "new").await.unwrap(), 200);
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_mounted_requests_and_refuses_later_ones() {
    // The idempotency layer passes a GET through.
    for (line, disconnects) in [("POST /wait", true), ("POST /api", true), ("GET /api", false)] {
        let work = GatedHandler::default();
        let (einmal, running) = gated_service(MemoryStore::default(), &work).start().await.unwrap();
        let request = call(&einmal.routes(), line, "1");
        work.wait_started(1).await;
        if disconnects {
            request.abort();
        }
        let mut stopping = tokio::spawn(running.run_until(async {}));
        assert!(timeout(Duration::from_secs(10), &mut stopping).await.is_err(), "{line}");
        assert_eq!(timeout(TIMEOUT, call(&einmal.routes(), line, "2")).await.unwrap().unwrap(), 503);
        assert!(einmal.health().live && !einmal.health().ready);
        work.release(1);
        stopping.await.unwrap().unwrap();
        assert_eq!(work.effects(), 1, "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn mounted_routes_work_while_a_consumer_drains() {
    let (store, work, job) = (MemoryStore::default(), GatedHandler::default(), GatedHandler::default());
    let jobs = crate::common::jobs_with(&store, &["slow"]).await;
    let service = gated_service(store, &work).consume(jobs, Plain(gated(&job)));
    let (einmal, running) = service.start().await.unwrap();
    job.wait_started(1).await;
    let stopping = tokio::spawn(running.run_until(async {}));
    tokio::time::sleep(Duration::from_secs(12)).await;
    work.release(2);
    for line in ["POST /wait", "POST /api"] {
        assert_eq!(call(&einmal.routes(), line, "1").await.unwrap(), 200, "{line}");
    }
    job.release(1);
    timeout(Duration::from_secs(1), stopping).await.unwrap().unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn last_mounted_request_gets_half_of_the_drain_period() {
    let (store, work, job) = (MemoryStore::default(), GatedHandler::default(), GatedHandler::default());
    let jobs = crate::common::jobs_with(&store, &["slow"]).await;
    let service = gated_service(store, &work).consume(jobs, Plain(gated(&job)));
    let (einmal, running) = service.start().await.unwrap();
    job.wait_started(1).await;
    let mut stopping = tokio::spawn(running.run_until(async {}));
    tokio::time::sleep(Duration::from_millis(12_400)).await;
    let last = call(&einmal.routes(), "POST /wait", "1");
    tokio::time::sleep(Duration::from_millis(200)).await;
    let late = timeout(Duration::from_secs(1), call(&einmal.routes(), "POST /wait", "2")).await;
    assert_eq!(late.unwrap().unwrap(), 503);
    job.release(1);
    assert!(timeout(Duration::from_millis(7_300), &mut stopping).await.is_err());
    work.release(1);
    assert_eq!(last.await.unwrap(), 200);
    stopping.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn interrupted_mounted_request_is_logged_even_if_the_clock_of_the_service_is_stopped() {
    let (logs, work) = (einmal_test_support::logs::Logs::default(), GatedHandler::default());
    let _logging = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
    let service =
        gated_service(MemoryStore::default(), &work).clock(einmal_testkit::ManualClock::new().shared());
    let (einmal, running) = service.start().await.unwrap();
    let _request = call(&einmal.routes(), "POST /wait", "1");
    running.run_until(work.wait_started(1)).await.unwrap();
    assert_eq!(logs.count(&["HTTP handlers are still running"]), 1, "{}", logs.text());
}

#[tokio::test(start_paused = true)]
async fn hanging_mounted_requests_do_not_outlast_the_shutdown_timeout() {
    let work = GatedHandler::default();
    let (einmal, running) = gated_service(MemoryStore::default(), &work).start().await.unwrap();
    let _requests = ["POST /wait", "POST /api", "GET /api"].map(|line| call(&einmal.routes(), line, "1"));
    timeout(Duration::from_secs(25), running.run_until(work.wait_started(3))).await.unwrap().unwrap();
}

#[tokio::test]
async fn one_token_for_server_and_service_repeats_no_mounted_effect() {
    let (dir, work, token) =
        (tempfile::tempdir().unwrap(), GatedHandler::default(), CancellationToken::new());
    let (einmal, running) = gated_service(store::sled(&dir).await.unwrap(), &work).start().await.unwrap();
    let address = serve_until(einmal.routes(), &token).await;
    let stopping = tokio::spawn(running.run_until(token.clone().cancelled_owned()));
    let connection = send(address, "POST /wait", FIRST).await;
    work.wait_started(1).await;
    drop(connection);
    token.cancel();
    skip(1).await;
    work.release(1);
    stopping.await.unwrap().unwrap();
    assert_eq!(effects_after_redelivery(dir.path(), &work).await, 1);
}

#[tokio::test]
async fn one_token_for_server_and_service_repeats_no_effect_of_a_separate_receiver() {
    let (dir, work) = (tempfile::tempdir().unwrap(), GatedHandler::default());
    let store = store::sled(&dir).await.unwrap();
    // The handler needs a second claim during the shutdown.
    let (producer, effect) = (Producer::new(store.clone(), ["out"]).unwrap(), gated(&work));
    let (running, routes) = separate(store, move |context: Context| {
        let (producer, effect) = (producer.clone(), effect(context));
        async move {
            effect.await?;
            producer.send("1", Message::to("out")).await.map(drop).map_err(Failure::retry)
        }
    });
    let _connection = send(serve_until(routes, &running.shutdown).await, "POST /wait", FIRST).await;
    work.wait_started(1).await;
    running.shutdown.cancel();
    skip(1).await;
    work.release(1);
    running.ended().await.unwrap();
    assert_eq!(effects_after_redelivery(dir.path(), &work).await, 1);
}

#[tokio::test]
async fn separate_receiver_that_is_never_idle_starts_no_handler_just_before_the_store_closes() {
    let (dir, work) = (tempfile::tempdir().unwrap(), GatedHandler::default());
    let (running, routes) = separate(store::sled(&dir).await.unwrap(), gated(&work));
    let first = call(&routes, "POST /wait", "1");
    work.wait_started(1).await;
    running.shutdown.cancel();
    skip(12).await;
    let second = call(&routes, "POST /wait", "2");
    work.release(2);
    running.ended().await.unwrap();
    assert_eq!((first.await.unwrap(), second.await.unwrap(), work.effects()), (200, 503, 1));
}

#[tokio::test]
async fn hanging_separate_receiver_does_not_keep_the_store_open() {
    let (dir, work) = (tempfile::tempdir().unwrap(), GatedHandler::default());
    let store = store::sled(&dir).await.unwrap();
    let (running, routes) = separate(store.clone(), gated(&work));
    let _request = call(&routes, "POST /wait", "1");
    work.wait_started(1).await;
    running.shutdown.cancel();
    skip(24).await;
    until_async("the store to close", TIMEOUT, async || einmal::DedupStore::stats(&store).await.is_err())
        .await;
}

#[tokio::test]
async fn service_does_not_wait_for_another_owner_of_its_store() {
    let (dir, work) = (tempfile::tempdir().unwrap(), GatedHandler::default());
    let store = std::sync::Arc::new(store::sled(&dir).await.unwrap());
    let (_, idle) = gated_service(store.clone(), &work).start().await.unwrap();
    let (einmal, busy) = gated_service(store, &work).start().await.unwrap();
    let request = call(&einmal.routes(), "POST /wait", "1");
    work.wait_started(1).await;
    tokio::time::pause();
    timeout(Duration::from_secs(1), idle.run_until(async {})).await.unwrap().unwrap();
    tokio::time::resume();
    work.release(1);
    assert_eq!(busy.run_until(request).await.unwrap().unwrap(), 200);
}

#[tokio::test]
async fn failure_of_a_started_service_reaches_the_application() {
    let fail = CancellationToken::new();
    let failing = fail.clone().cancelled_owned().map(|()| Err(anyhow::anyhow!("it broke")));
    let service = gated_service(MemoryStore::default(), &GatedHandler::default()).task("prices", |_| failing);
    let (einmal, running) = service.start().await.unwrap();
    let address = serve(einmal.routes().merge(einmal.ops_routes())).await;
    let probes = async || (get(address, "/live").await.0, get(address, "/ready").await.0);
    assert_eq!(probes().await, (200, 200));
    fail.cancel();
    until_async("both probes to fail", TIMEOUT, async || probes().await == (503, 503)).await;
    let error = timeout(TIMEOUT, running.run_until(pending::<()>())).await.unwrap().unwrap_err();
    assert_eq!(format!("{error:#}"), "the task \"prices\" failed: it broke");
    assert_eq!(response(send(address, "POST /wait", FIRST).await).await.0, 503);
}

#[tokio::test]
async fn unusable_store_fails_a_started_service_without_a_worker() {
    let dir = tempfile::tempdir().unwrap();
    let store = store::sled(&dir).await.unwrap();
    let (einmal, running) = gated_service(store.clone(), &GatedHandler::default()).start().await.unwrap();
    store.close().await.unwrap();
    assert_eq!(call(&einmal.routes(), "POST /wait", "1").await.unwrap(), 503);
    tokio::time::pause();
    let error = timeout(TIMEOUT, running.run_until(pending::<()>())).await.unwrap().unwrap_err();
    assert!(error.downcast_ref::<einmal::StoreError>().is_some() && !einmal.health().live, "{error:#}");
}

#[tokio::test]
async fn unusable_store_does_not_fail_a_started_service_that_only_observes() {
    let dir = tempfile::tempdir().unwrap();
    let store = store::sled(&dir).await.unwrap();
    let (receiver, work) = (receiver("wait").mode(einmal::Mode::Observe), GatedHandler::default());
    let service = Service::builder(store.clone()).webhook("/wait", receiver, Plain(gated(&work)));
    let (einmal, running) = service.start().await.unwrap();
    store.close().await.unwrap();
    work.release(1);
    assert_eq!(call(&einmal.routes(), "POST /wait", "1").await.unwrap(), 200);
    running.run_until(skip(60)).await.unwrap();
}

#[tokio::test]
async fn dropped_service_fails_liveness() {
    let (einmal, _) = gated_service(MemoryStore::default(), &GatedHandler::default()).start().await.unwrap();
    until("liveness to fail", || !einmal.health().live).await;
    assert!(einmal.health().reasons.concat().contains("`RunningService` was dropped"));
}

#[cfg(unix)]
#[test]
fn started_service_leaves_signals_logs_and_the_recorder_to_the_application() {
    use std::os::unix::process::ExitStatusExt;
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    child.env("IS_CHILD", "1");
    let output = child.args(["--ignored", "--exact", "mounted::application_process"]).output().unwrap();
    assert_eq!(output.status.signal(), Some(15), "{output:?}");
}

#[cfg(unix)]
#[tokio::test]
#[ignore = "the body of a child process"]
async fn application_process() {
    use rustix::process::{Signal, getpid, kill_process};
    if std::env::var_os("IS_CHILD").is_none() {
        return;
    }
    let service = gated_service(MemoryStore::default(), &GatedHandler::default());
    let (einmal, running) = service.start().await.unwrap();
    assert_eq!(call(&einmal.ops_routes(), "GET /metrics", "1").await.unwrap(), 404);
    tracing::subscriber::set_global_default(tracing_subscriber::registry()).unwrap();
    // Under `metrics-0_25`, which the tests enable, the recorder can only be the forwarder, and only that feature
    // installs it. So this shows that nothing else has taken the place of the application's recorder.
    let exporter = crate::forwarded_metrics::Exporter::install();
    metrics::counter!("of_the_application_total").increment(1);
    assert!(exporter.has("of_the_application_total[] count 1"));
    kill_process(getpid(), Signal::TERM).unwrap();
    running.run_until(tokio::time::sleep(TIMEOUT)).await.unwrap();
}
