//! Steps in handlers, `prepare`, jobs, webhooks, idempotent routes and long-running operations.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use einmal_app::api::{self, Accept, Api, LazyTx, MissingKey, Out, ResponsePolicy, Tx};
use einmal_app::axum::{Extension, Router, routing::post};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{
    Attempt, Backoff, Consumer, Context, Failure, Idempotent, IntoHandler, Json, MemoryStore, Message, Mode,
    Policy, Prepared, ResultExt, Scope, Service, Settings, SledStore, SledTx, State, StepError, Steps,
    handler, store,
};
use einmal_services::wait::until_async;
use einmal_testkit::{Fault, Faults, FaultyStore, Method};

use crate::common::{Collect, Running, TIMEOUT, jobs_with, listener, response, send, until};
use crate::http::receiver;

const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(1), Duration::from_millis(1));
const CHARGED_ONCE: [&str; 3] = ["charge", "email", "email"];

/// Records calls to other services. The second call fails.
#[derive(Clone, Default)]
struct Shop(Arc<Mutex<Vec<(&'static str, String)>>>);

impl Shop {
    async fn call(&self, name: &'static str, key: &str) -> io::Result<usize> {
        tokio::task::yield_now().await;
        let mut calls = self.0.lock().unwrap();
        calls.push((name, key.to_owned()));
        if calls.len() == 2 { Err(io::ErrorKind::TimedOut.into()) } else { Ok(calls.len()) }
    }

    fn calls(&self) -> Vec<&'static str> {
        self.0.lock().unwrap().iter().map(|call| call.0).collect()
    }

    async fn fulfil(&self, steps: &Steps) -> Result<String, StepError> {
        let charge = steps.run("charge", async |step| self.call("charge", step.key()).await).await?;
        steps.run("email", async |step| self.call("email", step.key()).await).await?;
        Ok(format!("charge {charge}"))
    }

    fn api(&self, routes: Router) -> Api {
        Api::new(routes.layer(Extension(self.clone()))).unscoped()
    }
}

async fn fulfil(State(shop): State<Shop>, steps: Steps) -> anyhow::Result<String> {
    Ok(shop.fulfil(&steps).await?)
}

async fn order(Extension(shop): Extension<Shop>, steps: Steps) -> api::Result<String> {
    Ok(shop.fulfil(&steps).await?)
}

/// Sends a POST with its path as the key, and follows a 202 to the final response.
async fn call(address: SocketAddr, path: &str) -> (u16, String) {
    let headers = format!("id: 1\r\nidempotency-key: {path}\r\n");
    let (status, text) = response(send(address, &format!("POST {path}"), &headers).await).await;
    match text.lines().find_map(|line| line.strip_prefix("location: ")) {
        Some(path) => response(send(address, &format!("GET {path}"), "prefer: wait=60\r\n").await).await,
        None => (status, text),
    }
}

#[tokio::test]
async fn marks_and_classifiers_see_the_error_of_a_step() {
    async fn fail(Json(kind): Json<String>, steps: Steps) -> anyhow::Result<()> {
        let other = || Err::<(), _>(std::fmt::Error);
        let classified = || Err::<(), _>(io::Error::other("declined"));
        let result = match kind.as_str() {
            "marked" => steps.run("a", async |_| other().permanent()).await,
            "marked in anyhow" => steps.run("a", async |_| other().unavailable().context("calling")).await,
            "marked outside" => return Ok(steps.run("a", async |_| other()).await.permanent()?),
            "marked twice" => {
                return Ok(steps
                    .run("a", async |_| other().permanent().context("calling"))
                    .await
                    .context("ordering")
                    .unavailable()?);
            }
            "classified" => steps.run("a", async |_| classified()).await,
            "classified in anyhow" => {
                steps.run("a", async |_| classified().map_err(anyhow::Error::from)).await
            }
            "failure" => steps.run("a", async |_| Err(Failure::ignore())).await,
            _ => steps.run("a", async |_| other()).await,
        };
        result.context("ordering")
    }
    let test = Harness::new(handler(fail).classify(|error| error.is::<io::Error>().then(Failure::ignore)));
    for (kind, expected) in [
        ("plain", Outcome::Retry),
        ("marked", Outcome::DeadLettered),
        ("marked in anyhow", Outcome::Postponed),
        ("marked outside", Outcome::DeadLettered),
        ("classified", Outcome::Skipped),
        ("classified in anyhow", Outcome::Skipped),
        ("failure", Outcome::Skipped),
        ("marked twice", Outcome::Postponed),
    ] {
        assert_eq!(test.deliver(kind, kind).await, expected, "{kind}");
    }
}

#[tokio::test]
async fn steps_run_in_prepare_and_are_refused_in_the_transaction() {
    async fn book(
        Prepared(charge): Prepared<String>,
        Json(has_step): Json<bool>,
        attempt: Attempt,
        context: Context,
        _: &mut SledTx,
    ) -> anyhow::Result<()> {
        if has_step {
            return Ok(context.steps().run("late", async |_| anyhow::Ok(())).await?);
        }
        anyhow::ensure!(attempt.0 == 3 && charge == "charge 1", "{charge}");
        Ok(())
    }
    let (folder, shop) = (tempfile::tempdir().unwrap(), Shop::default());
    let book = handler(book).prepare(fulfil).with_state(shop.clone());
    let test = Harness::with_store(store::sled(folder.path()).await.unwrap(), book);
    for expected in [Outcome::Retry, Outcome::Retry, Outcome::Handled] {
        assert_eq!(test.deliver("a", &false).await, expected);
    }
    assert_eq!(shop.calls(), CHARGED_ONCE);
    assert_eq!(test.deliver("b", &true).await, Outcome::DeadLettered);
    assert!(test.dead_letters()[0].reason.detail().unwrap().contains("transaction"));
}

#[tokio::test]
async fn handler_that_takes_steps_and_a_transaction_is_refused() {
    async fn single(_: Steps, _: &mut SledTx) {}
    async fn batch(_: Vec<(Attempt, Steps)>, _: &mut SledTx) {}
    async fn prepared(_: Prepared<()>, _: Steps, _: &mut SledTx) {}
    fn refusal(store: &SledStore, handler: impl IntoHandler<SledStore>) -> String {
        let settings = Settings::new(Scope::new("test").unwrap());
        Idempotent::from_run(store.clone(), handler.into_run(store), settings).err().unwrap().to_string()
    }
    let folder = tempfile::tempdir().unwrap();
    let store = store::sled(folder.path()).await.unwrap();
    let router = einmal_app::Router::by_topic().route("a", handler(single)).fallback(handler(async || {}));
    let consumer = Consumer::jobs(&einmal_app::Jobs::builder(store.clone(), "mail").build().unwrap());
    let started = Service::builder(store.clone()).consume(consumer, handler(single)).start().await;
    for error in [
        format!("{:#}", started.err().unwrap()),
        refusal(&store, handler(batch)),
        refusal(&store, handler(prepared).prepare(async || {})),
        refusal(&store, router),
    ] {
        assert!(error.contains("both `Steps` and a transaction") && error.contains("`prepare`"), "{error}");
    }
}

#[tokio::test]
async fn retries_of_jobs_webhooks_routes_and_operations_skip_finished_steps() {
    let ((server, address), store, shops) = (listener(), MemoryStore::default(), <[Shop; 5]>::default());
    let (jobs, policy) =
        (jobs_with(&store, &["a"]).await, || Policy::builder().backoff(BACKOFF).build().unwrap());
    let in_shop = |index: usize| handler(fulfil).with_state(shops[index].clone());
    let accept = Accept::new("orders", "/operations").retries(2, BACKOFF);
    let service = Service::builder(store)
        .consume(Consumer::jobs(&jobs).policy(policy()), in_shop(0))
        .webhook("/wait", receiver("wait").policy(policy()), in_shop(1))
        .accept_webhook("/accept", receiver("accept").policy(policy()), in_shop(2))
        .api(shops[3].api(Router::new().route("/order", post(order))))
        .api(shops[4].api(Router::new().route("/long", post(order))).long_running(accept));
    let running = Running::start(service.serve(server, Router::new()));
    for path in ["/accept", "/wait", "/order", "/long"] {
        until_async(path, TIMEOUT, async || call(address, path).await.0 == 200).await;
    }
    for path in ["/order", "/long"] {
        assert!(call(address, path).await.1.ends_with("charge 1"), "{path}");
    }
    until("the retries", || shops.iter().all(|shop| shop.calls().len() >= 3)).await;
    running.stop().await.unwrap();
    assert_eq!(shops.map(|shop| shop.calls()), [CHARGED_ONCE; 5]);
}

#[tokio::test]
async fn route_can_write_and_send_only_outside_its_steps() {
    async fn outside(steps: Steps, tx: LazyTx<SledTx>, out: Out) -> api::Result {
        tx.begin().await?.append("ledger", "undone")?;
        tx.roll_back()?;
        steps.run("a", async |_| anyhow::Ok(())).await?;
        tx.begin().await?.append("ledger", "booked")?;
        out.send(Message::to("out"))?;
        Ok(())
    }
    async fn in_tx(steps: Steps, _tx: Tx<SledTx>) -> api::Result {
        Ok(steps.run("a", async |_| anyhow::Ok(())).await?)
    }
    async fn writes(steps: Steps, tx: LazyTx<SledTx>) -> api::Result {
        Ok(steps.run("a", async |_| tx.begin().await?.append("ledger", "lost")).await?)
    }
    async fn sends(steps: Steps, out: Out) -> api::Result {
        Ok(steps.run("a", async |_| out.send(Message::to("out")).map(drop)).await?)
    }
    let ((server, address), folder, sent) = (listener(), tempfile::tempdir().unwrap(), Collect::default());
    let store = store::sled(folder.path()).await.unwrap();
    let routes = Router::new().route("/outside", post(outside)).route("/in-tx", post(in_tx));
    let routes = routes.route("/writes", post(writes)).route("/sends", post(sends));
    let long = Api::new(Router::new().nest("/long", routes.clone())).unscoped();
    let service = Service::builder(store.clone())
        .api_in_tx(Api::new(routes).unscoped())
        .api_in_tx(long.long_running(Accept::new("orders", "/operations").retries(1, BACKOFF)));
    let running = Running::start(service.destination("out", sent.clone()).serve(server, Router::new()));
    for prefix in ["", "/long"] {
        for (path, expected) in [("/outside", 200), ("/in-tx", 500), ("/writes", 500), ("/sends", 500)] {
            assert_eq!(call(address, &format!("{prefix}{path}")).await.0, expected, "{prefix}{path}");
        }
    }
    until("both messages", || sent.messages().len() == 2).await;
    assert_eq!(store.view("ledger").unwrap().scan(None, 9).unwrap().len(), 2);
    running.stop().await.unwrap();
}

#[tokio::test]
async fn store_outage_in_a_step_is_never_the_final_response() {
    async fn pay(
        Extension(shop): Extension<Shop>,
        Extension(faults): Extension<Faults>,
        steps: Steps,
    ) -> api::Result {
        // Only the first run meets the outage.
        if shop.call("handler", "").await.is_ok() {
            faults.at(Method::Get, 1, Fault::ErrorBefore);
        }
        // Dropping the error must not complete the request without its step.
        let _ = steps.run("a", async |_| anyhow::Ok(())).await;
        Ok(())
    }
    for (accept, statuses) in [(None, [503, 200]), (Some(Accept::new("orders", "/operations")), [200, 200])] {
        let ((server, address), shop) = (listener(), Shop::default());
        let store = FaultyStore::new(MemoryStore::default());
        let api = shop.api(Router::new().route("/pay", post(pay)).layer(Extension(store.faults())));
        let api = accept.into_iter().fold(api, Api::long_running);
        let api = api.configure(|layer| layer.responses(ResponsePolicy::Everything));
        let running = Running::start(Service::builder(store).api(api).serve(server, Router::new()));
        assert_eq!([call(address, "/pay").await.0, call(address, "/pay").await.0], statuses);
        assert_eq!(shop.calls().len(), 2);
        running.stop().await.unwrap();
    }
}

#[tokio::test]
async fn requests_without_a_claim_run_every_step_and_share_no_key() {
    for mode in [Mode::Enforce, Mode::Observe, Mode::Off] {
        let ((server, address), shop) = (listener(), Shop::default());
        let api = shop.api(Router::new().route("/", post(order).get(order)));
        let api = api.configure(move |layer| layer.mode(mode).missing_header(MissingKey::Pass));
        let running =
            Running::start(Service::builder(MemoryStore::default()).api(api).serve(server, Router::new()));
        for (line, expected) in [("POST /", 500), ("POST /", 200), ("GET /", 500)] {
            assert_eq!(response(send(address, line, "").await).await.0, expected, "{mode:?}");
        }
        running.stop().await.unwrap();
        assert_eq!(shop.calls(), ["charge", "email", "charge", "email"]);
        let calls = shop.0.lock().unwrap();
        assert_ne!(calls[0], calls[2], "{mode:?}");
    }
}
