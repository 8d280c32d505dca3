//! The scope function as the authentication of an `Api`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use einmal_app::api::{Accept, Api, MissingKey, NoScope};
use einmal_app::axum::body::Body;
use einmal_app::axum::http::Request;
use einmal_app::axum::{Router, routing};
use einmal_app::{MemoryStore, Mode, Service};
use tower_service::Service as _;

/// Counts the calls of the scope function and the runs of the handler.
#[derive(Clone, Default)]
struct Counts {
    asked: Arc<AtomicUsize>,
    ran: Arc<AtomicUsize>,
}

impl Counts {
    /// Returns an API whose scope function has the async form, and reads the header `user`.
    fn api(&self) -> Api {
        let Self { asked, ran } = self.clone();
        let run = move || std::future::ready(ran.fetch_add(1, Ordering::SeqCst).to_string());
        Api::new(Router::new().route("/", routing::any(run))).configure(|layer| {
            layer.scope(move |request| {
                asked.fetch_add(1, Ordering::SeqCst);
                let user = request.headers.get("user").map(|user| user.to_str().unwrap().to_owned());
                async move {
                    tokio::task::yield_now().await;
                    user.ok_or(NoScope::Unauthorized)
                }
            })
        })
    }

    /// Sends a request, and returns its status and the counts that it has caused.
    async fn send(&self, routes: &Router, line: &str, headers: &[(&str, &str)]) -> (u16, usize, usize) {
        let (method, path) = line.split_once(' ').unwrap();
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = routes.clone().call(request.body(Body::empty()).unwrap()).await.unwrap();
        (response.status().as_u16(), self.asked.swap(0, Ordering::SeqCst), self.ran.swap(0, Ordering::SeqCst))
    }
}

#[tokio::test]
async fn scope_function_is_asked_once_for_every_request_except_options() {
    for mode in [Mode::Enforce, Mode::Observe, Mode::Off] {
        let counts = Counts::default();
        let api = counts.api().configure(move |layer| layer.mode(mode).missing_header(MissingKey::Pass));
        let (einmal, _running) = Service::builder(MemoryStore::default()).api(api).start().await.unwrap();
        let routes = einmal.routes();
        for line in ["GET /", "HEAD /", "POST /", "PATCH /", "PUT /", "DELETE /"] {
            let key = ("idempotency-key", line.trim_end_matches([' ', '/']));
            let user = ("user", "ada");
            assert_eq!(counts.send(&routes, line, &[]).await, (401, 1, 0), "{mode} {line}");
            assert_eq!(counts.send(&routes, line, &[key]).await, (401, 1, 0), "{mode} {line}");
            assert_eq!(counts.send(&routes, line, &[user]).await, (200, 1, 1), "{mode} {line}");
            assert_eq!(counts.send(&routes, line, &[user, key]).await, (200, 1, 1), "{mode} {line}");
        }
        assert_eq!(counts.send(&routes, "OPTIONS /", &[]).await, (200, 0, 1), "{mode}");
        // Only a key needs a name that the store accepts.
        let long_name = "a".repeat(300);
        assert_eq!(
            counts.send(&routes, "GET /", &[("user", long_name.as_str())]).await,
            (200, 1, 1),
            "{mode}"
        );
    }
}

#[tokio::test]
async fn scope_function_guards_polls_but_neither_stored_requests_nor_public_routes() {
    let counts = Counts::default();
    let api = counts.api().long_running(Accept::new("exports", "/operations"));
    let (einmal, _running) = Service::builder(MemoryStore::default()).api(api).start().await.unwrap();
    let routes = Router::new().route("/public", routing::get(async || ())).merge(einmal.routes());
    let waiting = [("user", "ada"), ("idempotency-key", "k1"), ("prefer", "wait=60")];
    assert_eq!(counts.send(&routes, "POST /", &waiting).await, (200, 1, 1));
    for line in ["GET /", "DELETE /", "GET /operations/1", "DELETE /operations/1", "POST /operations/1"] {
        assert_eq!(counts.send(&routes, line, &[]).await, (401, 1, 0), "{line}");
    }
    assert_eq!(counts.send(&routes, "GET /public", &[]).await, (200, 0, 0));
    assert_eq!(counts.send(&routes, "GET /unknown", &[]).await, (404, 0, 0));
}
