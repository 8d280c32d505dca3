//! Shared test helpers: a loopback server, an HTTP client that can disconnect, and a handler that counts its effects.

pub mod process;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::routing::post as on_post;
use bytes::Bytes;
use einmal::relay::Outgoing;
use einmal::store::queue::{ListKind, QueueName};
use einmal::{DedupStore, MemoryConfig, MemoryStore};
use einmal_http::{IdempotencyLayer, IdempotencyLayerBuilder};
use einmal_testkit::{FaultyStore, ManualClock};
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;

pub type TestStore = FaultyStore<MemoryStore>;

/// Returns a store that accepts responses of up to 256 KiB and uses a manual clock.
pub fn store(clock: &ManualClock) -> TestStore {
    let config = MemoryConfig { max_value: 256 * 1024, ..MemoryConfig::default() };
    FaultyStore::new(MemoryStore::new(config, clock.shared()))
}

/// Returns the messages queued for the destination `out`.
pub async fn outbox_messages(store: &dyn DedupStore) -> Vec<Outgoing> {
    let page =
        store.queue().unwrap().list(&QueueName::new("out").unwrap(), ListKind::Waiting, None, 100).await;
    page.unwrap().entries.iter().map(|listed| Outgoing::from_listed(listed).unwrap()).collect()
}

/// Returns a builder for an unscoped layer.
pub fn layer(clock: &ManualClock, store: &TestStore) -> IdempotencyLayerBuilder {
    IdempotencyLayer::builder(store.clone()).unscoped().clock(clock.shared())
}

/// The work of a test handler. Each run blocks until the test releases it, and then counts as one effect.
#[derive(Clone)]
pub struct GatedHandler {
    pub started: watch::Sender<usize>,
    pub effects: Arc<AtomicUsize>,
    gate: Arc<Semaphore>,
}

impl Default for GatedHandler {
    fn default() -> Self {
        Self { started: watch::Sender::new(0), effects: Arc::default(), gate: Arc::new(Semaphore::new(0)) }
    }
}

impl GatedHandler {
    /// Waits to be released, then performs one effect and returns its number, starting at 1.
    pub async fn run(&self) -> usize {
        self.started.send_modify(|started| *started += 1);
        self.gate.acquire().await.unwrap().forget();
        self.effects.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Allows `runs` more runs to finish.
    pub fn release(&self, runs: usize) {
        self.gate.add_permits(runs);
    }

    pub async fn wait_started(&self, runs: usize) {
        self.started.subscribe().wait_for(|started| *started >= runs).await.unwrap();
    }

    pub fn effects(&self) -> usize {
        self.effects.load(Ordering::SeqCst)
    }
}

/// Serves `router` until the test ends.
pub async fn serve(router: Router) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
    address
}

/// Serves `/pay` and `/refund` behind `layer`. The response contains the effect's number and the request body's
/// length. The body `panic` makes the handler panic.
pub async fn serve_payments(layer: IdempotencyLayer, work: &GatedHandler) -> SocketAddr {
    let work = work.clone();
    let pay = on_post(move |order: Bytes| async move {
        assert_ne!(order, "panic", "deliberate handler panic");
        let headers = [("location", "/payments/1".to_owned()), ("x-length", order.len().to_string())];
        (StatusCode::CREATED, headers, format!("effect {}", work.run().await))
    });
    serve(Router::new().route("/pay", pay.clone()).route("/refund", pay).layer(layer)).await
}

/// Repeats a request until it no longer gets 409.
pub async fn retry_while_in_progress(mut fetch: impl AsyncFnMut() -> Reply) -> Reply {
    loop {
        let reply = fetch().await;
        if reply.status != StatusCode::CONFLICT {
            return reply;
        }
    }
}

/// Advances the clock from timer to timer until the response arrives.
pub async fn advance_clock_until_done(clock: &ManualClock, response: JoinHandle<Reply>) -> Reply {
    while !response.is_finished() {
        clock.advance_to_next();
        tokio::task::yield_now().await;
    }
    response.await.unwrap()
}

/// A fully buffered response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Reply {
    pub async fn collect<B: http_body::Body<Data = Bytes>>(response: Response<B>) -> Self
    where
        B::Error: std::fmt::Debug,
    {
        let (parts, body) = response.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        let reply = Self { status: parts.status, headers: parts.headers, body };
        // Every test that provokes one of Einmal's errors also checks its text.
        if reply.headers.get("content-type").is_some_and(|kind| kind == "application/problem+json") {
            reply.assert_names_no_rust_item();
        }
        reply
    }

    /// Asserts that the body has no path, method call, `snake_case` setting or ID source, which a sender can't act on.
    pub fn assert_names_no_rust_item(&self) {
        let text = String::from_utf8_lossy(&self.body);
        let has_item =
            ["::", "()", "`.", "([", "[Custom", "CloudEvents"].iter().any(|part| text.contains(part));
        let has_setting = text.split('`').skip(1).step_by(2).any(|code| code.contains(['_', '(']));
        assert!(!has_item && !has_setting, "the response names a Rust item: {text}");
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    pub fn is_replayed(&self) -> bool {
        self.header("idempotent-replayed") == Some("true")
    }

    /// Returns the `code` of a problem response.
    pub fn code(&self) -> String {
        assert_eq!(self.header("content-type"), Some("application/problem+json"), "{self:?}");
        let problem: serde_json::Value = serde_json::from_slice(&self.body).unwrap();
        assert_eq!(problem["status"], self.status.as_u16(), "{problem}");
        problem["code"].as_str().unwrap().to_owned()
    }
}

/// Builds a POST with an idempotency key.
pub fn post(path: &str, key: &str, body: impl Into<Bytes>) -> Request<Full<Bytes>> {
    let request = Request::post(path).header("host", "test").header("idempotency-key", key);
    request.body(Full::new(body.into())).unwrap()
}

/// Sends a request on a new connection. Aborting the task closes the connection.
pub fn send(to: SocketAddr, request: Request<Full<Bytes>>) -> JoinHandle<Reply> {
    tokio::spawn(async move {
        let stream = TokioIo::new(TcpStream::connect(to).await.unwrap());
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
        let exchange = async move { Reply::collect(sender.send_request(request).await.unwrap()).await };
        let mut exchange = std::pin::pin!(exchange);
        let mut connection = std::pin::pin!(connection);
        tokio::select! {
            reply = &mut exchange => reply,
            _ = &mut connection => exchange.await,
        }
    })
}

/// Sends a request and waits for its response.
pub async fn fetch(to: SocketAddr, request: Request<Full<Bytes>>) -> Reply {
    send(to, request).await.unwrap()
}
