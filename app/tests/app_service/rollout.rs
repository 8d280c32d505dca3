//! When the HTTP servers close after the shutdown signal.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use einmal::{Clock, DedupStore, MemoryConfig, MemoryStore};
use einmal_app::api::Api;
use einmal_app::axum::{Router, routing};
use einmal_app::webhook::{Provider, Verified, Webhook, WebhookReceiver};
use einmal_app::{CancellationToken, Plain, Service};
use einmal_services::wait::until_async;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::common::{Collect, Running, TIMEOUT, forward, get, listener, refusal, response, send, until};
use crate::http::receiver;
use crate::mounted::call;
use crate::own_loop::PausedClock;

const SECOND: Duration = Duration::from_secs(1);

/// Returns whether the environment looks like a pod's. If not, it runs `test` in a child process in which it does.
fn is_in_pod_or_rerun(test: &str) -> bool {
    const VARIABLE: &str = "KUBERNETES_SERVICE_HOST";
    if std::env::var_os(VARIABLE).is_some() {
        return true;
    }
    let mut command = Command::new(std::env::current_exe().unwrap());
    let output = command.arg(test).env(VARIABLE, "127.0.0.1").output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("ok. 1 passed"), "{text}");
    false
}

/// The system clock would keep running in real time, so that a fast machine would stop before a message is due.
fn on_paused_clock(service: fn(MemoryStore) -> Service<MemoryStore>) -> Service<MemoryStore> {
    let clock: Arc<dyn Clock> = Arc::new(PausedClock(Instant::now()));
    service(MemoryStore::new(MemoryConfig::default(), Arc::clone(&clock))).clock(clock)
}

#[tokio::test(start_paused = true)]
async fn pod_fails_readiness_but_takes_webhooks_after_the_signal() {
    if !is_in_pod_or_rerun("pod_fails_readiness_but_takes_webhooks_after_the_signal") {
        return;
    }
    // The paused clock stands still while a blocking task runs.
    let (hold_clock, released) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || released.recv());
    let ((server, address), (ops, probes)) = (listener(), listener());
    let (sent, task_ended) = (Collect::default(), CancellationToken::new());
    let ended = task_ended.clone();
    let service = on_paused_clock(Service::builder)
        .webhook("/wait", receiver("wait"), Plain(forward))
        .accept_webhook("/accept", receiver("accept"), Plain(forward))
        .task("drains a layer", async move |stop| {
            stop.cancelled().await;
            ended.cancel();
            Ok(())
        });
    let running =
        Running::start(service.destination("out", sent.clone()).serve(server, Router::new()).serve_ops(ops));
    running.shutdown.cancel();
    let (status, body) = get(probes, "/ready").await;
    assert!(status == 503 && body.contains("shutting down"), "{body}");
    tokio::time::advance(4 * SECOND).await;
    for line in ["POST /wait", "POST /accept"] {
        assert_eq!(response(send(address, line, "id: 1\r\n").await).await.0, 200);
    }
    assert!(!task_ended.is_cancelled());
    let mut kept_alive = TcpStream::connect(address).await.unwrap();
    kept_alive.write_all(b"GET / HTTP/1.1\r\nHost: test\r\n\r\n").await.unwrap();
    assert!(response(kept_alive).await.1.contains("connection: close"));
    drop(hold_clock);
    running.ended().await.unwrap();
    assert_eq!(sent.messages().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn mounted_routes_of_a_pod_work_after_the_signal() {
    if !is_in_pod_or_rerun("mounted_routes_of_a_pod_work_after_the_signal") {
        return;
    }
    let sent = Collect::default();
    let api = Api::new(Router::new().route("/api", routing::post(async || "done"))).unscoped();
    let service = on_paused_clock(Service::builder)
        .webhook("/wait", receiver("wait"), Plain(forward))
        .accept_webhook("/accept", receiver("accept"), Plain(forward));
    let (einmal, running) = service.api(api).destination("out", sent.clone()).start().await.unwrap();
    let stopping = tokio::spawn(running.run_until(async {}));
    tokio::time::sleep(4 * SECOND).await;
    assert!(!einmal.health().ready);
    for line in ["POST /wait", "POST /accept", "POST /api"] {
        assert_eq!(call(&einmal.routes(), line, "1").await.unwrap(), 200, "{line}");
    }
    stopping.await.unwrap().unwrap();
    assert_eq!(sent.messages().len(), 2);

    let without_routes = Service::builder(MemoryStore::default()).task("idle", async |_| Ok(()));
    let ((_, running), started) = (without_routes.start().await.unwrap(), Instant::now());
    running.run_until(async {}).await.unwrap();
    assert!(started.elapsed() < SECOND);
}

#[tokio::test(start_paused = true)]
async fn delay_applies_only_to_servers_and_stays_within_the_timeout() {
    if !is_in_pod_or_rerun("delay_applies_only_to_servers_and_stays_within_the_timeout") {
        return;
    }
    let service = || Service::builder(MemoryStore::default()).task("idle", async |_| Ok(()));
    let server = || service().serve(listener().0, Router::new());
    for (service, seconds) in [
        (server(), 5),
        (server().shutdown_timeout(10 * SECOND), 2),
        (server().shutdown_delay(Duration::ZERO), 0),
        (server().task("stuck", |_| std::future::pending()), 22),
        (service(), 0),
        (service().shutdown_delay(3 * SECOND), 3),
    ] {
        let started = Instant::now();
        let _ = service.run_until(async {}).await;
        assert_eq!(started.elapsed().as_secs(), seconds);
    }
    let (failing, started) = (server().task("fails", async |_| anyhow::bail!("broken")), Instant::now());
    assert!(Running::start(failing).ended().await.is_err() && started.elapsed() < SECOND);
    let error = refusal(server().shutdown_delay(6 * SECOND)).await;
    assert!(error.starts_with("shutdown_delay must be at most 5s"), "{error}");
}

#[tokio::test]
async fn port_outlasts_the_drain_only_for_a_webhook_that_is_never_resent() {
    for (is_resent, is_in_memory) in [(false, false), (true, false), (false, true)] {
        let (folder, sent, (server, address)) =
            (tempfile::tempdir().unwrap(), Collect::default(), listener());
        let stays_open = !is_resent && !is_in_memory;
        let [has_begun, may_end] = [(); 2].map(|()| CancellationToken::new());
        let service = async |server| {
            let store: Arc<dyn DedupStore> = match is_in_memory {
                true => Arc::new(MemoryStore::default()),
                false => Arc::new(einmal_app::store::sled(folder.path()).await.unwrap()),
            };
            let verify = |webhook: &Webhook<'_>| Ok(Verified::Event(Some(webhook.header("id")?.to_owned())));
            let github =
                WebhookReceiver::builder(Provider::custom("github", verify).comes_back(is_resent), "a");
            let (has_begun, may_end) = (has_begun.clone(), may_end.clone());
            let slow = async move || {
                has_begun.cancel();
                may_end.cancelled().await;
            };
            Service::builder(store)
                .accept_webhook("/github", github, Plain(forward))
                .accept_webhook("/stripe", receiver("b"), Plain(forward))
                .destination("out", sent.clone())
                .serve(server, Router::new().route("/slow", routing::get(slow)))
                .shutdown_delay(Duration::ZERO)
                .shutdown_timeout(Duration::from_secs(600))
        };
        let running = Running::start(service(server).await);
        // The server accepts connections in order, so it has this one when the slow request begins.
        let mut unused = TcpStream::connect(address).await.unwrap();
        let in_flight = send(address, "GET /slow", "").await;
        has_begun.cancelled().await;
        running.shutdown.cancel();

        if !stays_open {
            until_async("the port to close", TIMEOUT, async || TcpStream::connect(address).await.is_err())
                .await;
        } else {
            let status = async |line| response(send(address, line, "id: 1\r\n").await).await.0;
            until_async("the drain", TIMEOUT, async || status("GET /other").await == 503).await;
            for line in ["GET /slow", "POST /stripe", "GET /github"] {
                assert_eq!(status(line).await, 503, "{line}");
            }
            assert_eq!(status("POST /github").await, 200);
            unused.write_all(b"POST /github HTTP/1.1\r\nHost: test\r\nid: 2\r\n\r\n").await.unwrap();
            assert_eq!(response(unused).await.0, 200);
        }
        may_end.cancel();
        let (status, text) = response(in_flight).await;
        assert!(status == 200 && text.contains("content-length: 0"), "{text}");
        running.ended().await.unwrap();
        assert!(TcpStream::connect(address).await.is_err());

        if stays_open {
            let next = Running::start(service(listener().0).await);
            until("the stored events to run", || sent.messages().len() == 2).await;
            next.stop().await.unwrap();
        }
    }
}
