//! The SaaS backend, and the publisher that it uses, on a real PostgreSQL server.

#![allow(clippy::unwrap_used, reason = "tests report failures by panicking")]

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};
use std::time::UNIX_EPOCH;

use einmal_app::axum::{self, Router, routing::post};
use einmal_app::{Job, Jobs, Message, handler, store};
use einmal_services::{Service, address_or_skip};
use einmal_test_support::example::{Worker, program, until};
use hmac::{Hmac, KeyInit, Mac};
use rustix::process::Signal;
use serde_json::json;
use sqlx::{AssertSqlSafe, PgPool};
use tokio::runtime::Runtime;

/// A new database, which is removed on drop.
struct Database {
    name: String,
    url: String,
    pool: PgPool,
    server: PgPool,
    runtime: Runtime,
}

impl Database {
    fn new(test: &str) -> Option<Self> {
        let address = address_or_skip(Service::Postgres, test)?;
        let (runtime, name) = (Runtime::new().unwrap(), format!("saas_{:08x}", rand::random::<u32>()));
        let url = format!("{}/{name}", address.rsplit_once('/').unwrap().0);
        let server = runtime.block_on(PgPool::connect(&address)).unwrap();
        runtime
            .block_on(sqlx::query(AssertSqlSafe(format!("CREATE DATABASE {name}"))).execute(&server))
            .unwrap();
        Some(Self { pool: runtime.block_on(PgPool::connect(&url)).unwrap(), name, url, server, runtime })
    }

    fn number(&self, sql: &str) -> i64 {
        self.runtime.block_on(sqlx::query_scalar(AssertSqlSafe(sql)).fetch_one(&self.pool)).unwrap()
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        let sql = format!("DROP DATABASE {} WITH (FORCE)", self.name);
        let _ = self.runtime.block_on(sqlx::query(AssertSqlSafe(sql)).execute(&self.server));
    }
}

fn sign(text: &str) -> String {
    let mac = Hmac::<sha2::Sha256>::new_from_slice(b"secret").unwrap().chain_update(text);
    mac.finalize().into_bytes().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the status and the body of the response.
fn request(address: &str, path: &str, headers: &str, body: &str) -> (u16, String) {
    let (mut stream, mut text) = (TcpStream::connect(address).unwrap(), String::new());
    let head = format!("{headers}content-type: application/json\r\ncontent-length: {}", body.len());
    stream.write_all(format!("POST {path} HTTP/1.0\r\n{head}\r\n\r\n{body}").as_bytes()).unwrap();
    stream.read_to_string(&mut text).unwrap();
    (text.split(' ').nth(1).unwrap().parse().unwrap(), text.split_once("\r\n\r\n").unwrap().1.to_owned())
}

#[test]
fn backend_has_each_effect_once() {
    let Some(database) = Database::new("backend_has_each_effect_once") else { return };
    let received = Arc::<Mutex<Vec<String>>>::default();
    let customer = database.runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let (url, bodies) = (format!("http://{}/", customer.local_addr().unwrap()), Arc::clone(&received));
    let receive = post(async move |body: String| bodies.lock().unwrap().push(body));
    database.runtime.spawn(axum::serve(customer, Router::new().route("/", receive)).into_future());

    let address = format!("127.0.0.1:{}", einmal_services::free_port().unwrap());
    let mut backend = Worker::spawn(
        program(env!("CARGO_BIN_EXE_saas"))
            .envs([("DATABASE_URL", &*database.url), ("ADDRESS", &address), ("ALLOW_NETWORK", "127.0.0.1")])
            .envs([("STRIPE_SECRET", "secret"), ("GITHUB_SECRET", "secret")]),
    );
    backend.until("the server", |backend| backend.has_logged("serving http"));
    let post = |path, headers: &str, body: &str| request(&address, path, headers, body);

    let form =
        json!({ "name": "ada", "url": url, "secret": format!("whsec_{}", "abcd".repeat(8)) }).to_string();
    let (status, api_key) = post("/sign-up", "", &form);
    assert_eq!((status, post("/sign-up", "", &form).0), (200, 409));
    let order = |key| post("/builds", &format!("api-key: {api_key}\r\nidempotency-key: {key}\r\n"), "");
    assert_eq!(order("unpaid").0, 402);

    let checkout =
        r#"{"id": "evt_1", "data": {"object": {"client_reference_id": "ada", "payment_status": "paid"}}}"#;
    let (push, now) = (r#"{"after": "c0ffee"}"#, UNIX_EPOCH.elapsed().unwrap().as_secs());
    let stripe = format!("stripe-signature: t={now},v1={}\r\n", sign(&format!("{now}.{checkout}")));
    let github = format!("x-github-delivery: 1\r\nx-hub-signature-256: sha256={}\r\n", sign(push));
    for _ in 0..2 {
        assert_eq!(post("/hooks/stripe", &stripe, checkout).0, 200);
        assert_eq!(post("/hooks/github", &github, push).0, 200);
        assert_eq!(order("paid"), (200, "2".to_owned()));
    }
    assert_eq!(post("/builds", "idempotency-key: paid\r\n", "").0, 401);
    backend.until("the webhooks and the push", |_| {
        database.number("SELECT count(*) FROM pushes") > 0 && received.lock().unwrap().len() >= 2
    });

    // PostgreSQL quotes the tenant's name in this error.
    let alter = sqlx::query("ALTER TABLE builds ADD CHECK (tenant::int > 0) NOT VALID");
    database.runtime.block_on(alter.execute(&database.pool)).unwrap();
    assert_eq!(order("broken"), (500, r#"{"status":500,"title":"Internal Server Error"}"#.to_owned()));
    backend.until("the cause", |backend| backend.has_logged("22P02"));
    assert!(!backend.has_logged(": \"ada\""));
    backend.signal(Signal::TERM);
    assert_eq!(backend.wait_for_exit().0, Some(0));

    received.lock().unwrap().sort();
    assert_eq!(*received.lock().unwrap(), [r#""welcome""#, r#"{"built":2}"#]);
    let totals = ["credits FROM tenants", "count(*) FROM builds", "count(*) FROM pushes"];
    assert_eq!(totals.map(|total| database.number(&format!("SELECT {total}"))), [9, 1, 1]);
}

#[test]
fn job_in_own_transaction_runs_only_if_committed() {
    let Some(database) = Database::new("job_in_own_transaction_runs_only_if_committed") else { return };
    let ran = Arc::<Mutex<Vec<String>>>::default();
    let ids = Arc::clone(&ran);
    let record = move |context: einmal_app::Context| {
        ids.lock().unwrap().push(context.key().id().to_string());
        async {}
    };
    database.runtime.block_on(async {
        let store = store::inbox(database.pool.clone()).await.unwrap();
        let jobs = Jobs::builder(store.clone(), "work").build().unwrap();
        let service = einmal_app::Service::builder(store).consume(&jobs, handler(record));
        let publisher = service.publisher();
        tokio::spawn(service.run_until(std::future::pending::<()>()));
        for id in ["dropped", "committed", "committed"] {
            let mut tx = database.pool.begin().await.unwrap();
            publisher.enqueue_in(&mut tx, &jobs, Job::new(id, "")).await.unwrap();
            let error = publisher.send_in(&mut tx, Message::to("typo")).await.unwrap_err();
            assert!(error.to_string().contains("\"typo\" is not declared"), "{error}");
            if id == "committed" {
                tx.commit().await.unwrap();
            }
        }
    });
    until("an empty queue", || {
        database.number("SELECT count(*) FROM einmal.queue_ready WHERE queue = 'jobs:work'") == 0
            && !ran.lock().unwrap().is_empty()
    });
    assert_eq!(*ran.lock().unwrap(), ["committed"]);
}
