//! Idempotent routes and long-running operations as parts of a service.

mod caller;
mod guard;
mod rejections;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use einmal_app::api::{self, Accept, Api, Fingerprints, LazyTx, Out, ResponsePolicy, Tx};
use einmal_app::axum::extract::Request;
use einmal_app::axum::{Router, http::StatusCode, middleware::map_request, routing::post};
use einmal_app::{CancellationToken, Json, MemoryStore, Message, Service, SledStore, SledTx, store};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::common::{Collect, Running, get, listener, refusal, response, send, until};

async fn call(address: SocketAddr, path: &str, key: &str, content_type: &str, body: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let head =
        format!("idempotency-key: {key}\r\ncontent-type: {content_type}\r\ncontent-length: {}", body.len());
    let request = format!("POST {path} HTTP/1.0\r\nuser: ada\r\n{head}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await.unwrap();
    response(stream).await
}

async fn pay(out: Out, mut tx: Tx<SledTx>, Json(status): Json<u16>) -> api::Result<StatusCode> {
    tx.append("ledger", status.to_string())?;
    out.send(Message::to("out").json(&status)?)?;
    Ok(StatusCode::from_u16(status)?)
}

async fn authenticate(request: Request) -> Result<Request, StatusCode> {
    if request.headers().contains_key("user") { Ok(request) } else { Err(StatusCode::UNAUTHORIZED) }
}

fn ledger(store: &SledStore) -> Vec<String> {
    let rows = store.view("ledger").unwrap().scan(None, 9).unwrap();
    rows.iter().map(|row| String::from_utf8_lossy(&row.1).into_owned()).collect()
}

fn api_at(path: &str) -> Api {
    Api::new(Router::new().route(path, post(async || "done"))).unscoped()
}

#[tokio::test]
async fn only_a_success_commits_writes_and_messages() {
    let ((server, address), folder, sent) = (listener(), tempfile::tempdir().unwrap(), Collect::default());
    let store = store::sled(folder.path()).await.unwrap();
    let again = async |tx: LazyTx<SledTx>| -> api::Result {
        tx.begin().await?.append("ledger", "first")?;
        tx.roll_back()?;
        tx.begin().await?.append("ledger", "second")?;
        Ok(())
    };
    let routes = Router::new().route("/pay", post(pay)).route("/again", post(again));
    let api = Api::new(routes.fallback(async || "unprotected")).unscoped();
    let service = Service::builder(store.clone()).api_in_tx(api.layer(map_request(authenticate)));
    let running = Running::start(service.destination("out", sent.clone()).serve(server, Router::new()));
    for (body, status) in [("404", 404), ("7", 500), ("201", 201), ("201", 201)] {
        assert_eq!(call(address, "/pay", body, "application/json", body).await.0, status);
    }
    assert_eq!(call(address, "/again", "again", "text/plain", "").await.0, 200);
    assert_eq!(ledger(&store), ["201", "second"]);
    assert_eq!(response(send(address, "POST /pay", "idempotency-key: 201\r\n").await).await.0, 401);
    assert_eq!(response(send(address, "POST /unknown", "").await).await.0, 404);
    until("the message", || !sent.messages().is_empty()).await;
    running.stop().await.unwrap();
    assert_eq!(sent.messages().len(), 1);
}

#[tokio::test]
async fn multipart_retry_is_no_conflict_even_with_another_fingerprint_setting() {
    let (server, address) = listener();
    let json = api_at("/json").configure(|layer| layer.fingerprint(Fingerprints::default().canonical_json()));
    let service = Service::builder(MemoryStore::default()).api(api_at("/plain")).api(json);
    let running = Running::start(service.serve(server, Router::new()));
    for path in ["/plain", "/json"] {
        for (boundary, file, status) in [("one", "a", 200), ("two", "a", 200), ("two", "b", 422)] {
            let body = format!("--{boundary}\r\n\r\n{file}\r\n--{boundary}--\r\n");
            let content_type = format!("multipart/form-data; boundary={boundary}");
            assert_eq!(call(address, path, path, &content_type, &body).await.0, status);
        }
    }
    running.stop().await.unwrap();
}

#[tokio::test]
async fn missing_transaction_or_outbox_is_never_replayed() {
    let (server, address) = listener();
    let routes =
        Router::new().route("/tx", post(async |_: Tx<SledTx>| ())).route("/out", post(async |_: Out| ()));
    let api = Api::new(routes).unscoped().configure(|layer| layer.responses(ResponsePolicy::Everything));
    let running =
        Running::start(Service::builder(MemoryStore::default()).api(api).serve(server, Router::new()));
    for path in ["/tx", "/tx", "/out", "/out"] {
        let (status, text) = call(address, path, path, "text/plain", "").await;
        assert!(status == 500 && !text.contains("idempotent-replayed"), "{text}");
    }
    running.stop().await.unwrap();
}

#[tokio::test]
async fn shutdown_waits_for_a_handler_whose_client_has_disconnected() {
    let ((server, address), sent, started) = (listener(), Collect::default(), CancellationToken::new());
    let starting = started.clone();
    let slow = async move |out: Out| {
        starting.cancel();
        // Long enough for a shutdown that does not wait to end first.
        tokio::time::sleep(std::time::Duration::from_millis(300)).await;
        out.send(Message::to("out")).unwrap();
    };
    let api = Api::new(Router::new().route("/", post(slow))).unscoped();
    let service = Service::builder(MemoryStore::default()).api(api).destination("out", sent.clone());
    let running = Running::start(service.serve(server, Router::new()));
    let client = send(address, "POST /", "idempotency-key: a\r\n").await;
    until("the handler", || started.is_cancelled()).await;
    drop(client);
    running.stop().await.unwrap();
    assert_eq!(sent.messages().len(), 1);
}

#[tokio::test]
async fn long_operation_responds_with_202_and_is_polled_behind_authentication() {
    let ((server, address), folder, sent) = (listener(), tempfile::tempdir().unwrap(), Collect::default());
    let store = store::sled(folder.path()).await.unwrap();
    let api = Api::new(Router::new().route("/pay", post(pay))).unscoped().layer(map_request(authenticate));
    let api = api.long_running(Accept::new("payments", format!("http://{address}/operations/")));
    let service = Service::builder(store.clone()).api_in_tx(api).destination("out", sent.clone());
    let running = Running::start(service.serve(server, Router::new()));
    for (body, status) in [("404", 404), ("201", 201)] {
        let (accepted, text) = call(address, "/pay", body, "application/json", body).await;
        assert_eq!(accepted, 202);
        let path =
            text.lines().find_map(|line| line.strip_prefix(&format!("location: http://{address}"))).unwrap();
        assert_eq!(get(address, path).await.0, 401);
        let poll = send(address, &format!("GET {path}"), "user: ada\r\nprefer: wait=60\r\n").await;
        assert_eq!(response(poll).await.0, status);
    }
    assert_eq!(ledger(&store), ["201"]);
    until("the message", || !sent.messages().is_empty()).await;
    running.stop().await.unwrap();
    assert_eq!(sent.messages().len(), 1);
}

#[tokio::test]
async fn callers_of_the_guides_programs_get_their_own_responses() {
    for is_long in [false, true] {
        let ((server, address), runs) = (listener(), Arc::new(AtomicUsize::new(0)));
        let count = move || std::future::ready(format!("run {}", runs.fetch_add(1, Ordering::SeqCst)));
        let api = Api::new(Router::new().route("/", post(count))).scope(caller::caller);
        let api = if is_long { api.long_running(Accept::new("exports", "/operations")) } else { api };
        let service = Service::builder(MemoryStore::default()).api(api);
        let running = Running::start(service.serve(server, Router::new()));
        for (token, expected, body) in
            [("demo-1", 200, "run 0"), ("demo-2", 200, "run 1"), ("demo-1", 200, "run 0"), ("other", 401, "")]
        {
            let headers =
                format!("authorization: Bearer {token}\r\nidempotency-key: k1\r\nprefer: wait=60\r\n");
            let (status, text) = response(send(address, "POST /", &headers).await).await;
            assert!(status == expected && text.contains(body), "{token}: {text}");
        }
        running.stop().await.unwrap();
    }
}

#[tokio::test]
async fn mistakes_are_refused_at_start() {
    let long = |route, name, path| api_at(route).long_running(Accept::new(name, path));
    for (api, expected) in [
        (api_at("/b"), "must be called to serve an API"),
        (Api::new(Router::new()), "at least one route"),
        (Api::new(Router::new().route("/b", post(async || ()))), "`unscoped()`"),
        (api_at("/b").operations_at("/polls"), "needs `long_running`"),
        (api_at("/b").scope(caller::caller).unscoped(), "scope would be discarded"),
        (
            long("/b", "b", "/others").long_running(Accept::new("c", "/others")),
            "long_running is called twice",
        ),
        (long("/b", "a", "/others"), "its own name"),
        (long("/b", "b", "/v1/operations").operations_at("/operations/"), "its own path"),
        (long("/b", "b", "/"), "a fixed path"),
    ] {
        let service = Service::builder(MemoryStore::default()).api(long("/a", "a", "/operations"));
        let error = refusal(service.api(api)).await;
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn line_break_in_the_error_of_an_api_handler_starts_no_log_line() {
    let logs = einmal_test_support::logs::Logs::default();
    let error = api::Error::from(anyhow::anyhow!("no such user: ada\nERROR forged"));
    tracing::dispatcher::with_default(&logs.subscriber(tracing::Level::WARN), || {
        einmal_app::axum::response::IntoResponse::into_response(error)
    });
    assert_eq!(logs.count(&["no such user: ada\\nERROR forged"]), 1, "{}", logs.text());
}
