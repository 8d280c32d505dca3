//! `shared_tx` behind a router. The first letter of a message's ID is its type, and the tens of its number are its key.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use einmal::worker::{Limits, WorkerConfig};
use einmal::{DedupStore, SledStore, SledTx, StoreError};
use einmal_app::axum::{body::Body, http};
use einmal_app::middleware::{Request, Response, from_fn};
use einmal_app::{
    Attempt, CancellationToken, Consumer, CustomSource, Delivery, Failure, FingerprintPolicy, HandlerError,
    InboxMode, IntoHandler, Job, Json, MemoryConfig, MemoryStore, Policy, Position, Prepared, RateLimit,
    Router, Service, State, Unknown, handler, store,
};
use einmal_test_support::clock::SkippingClock;
use einmal_testkit::{Settlement, SourceController, manual_source};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};
use tower_service::Service as _;

use crate::common::{Running, TIMEOUT, jobs_with, until};
use crate::database::{Client, Database, Network, Tx, is_commit};
use crate::http::receiver;

type Settings = fn(Consumer<CustomSource>) -> Consumer<CustomSource>;

const IN_ORDER: [Settings; 2] = [Consumer::strict_partition_order, Consumer::order_by_key];
const CONCURRENT: [Settings; 2] = [Consumer::order_by_key, Consumer::unordered];
const ALL_ORDERS: [Settings; 3] =
    [Consumer::strict_partition_order, Consumer::order_by_key, Consumer::unordered];
/// The types whose routes can't share a transaction: plain, with `prepare`, with a layer, and with batches.
const SINGLE_TYPES: [&str; 4] = ["p", "r", "l", "m"];

/// The calls of the database and of the handlers.
#[derive(Clone, Debug, Default)]
struct Log(Arc<Mutex<Calls>>);

#[derive(Debug, Default)]
struct Calls {
    requests: Vec<String>,
    runs: Vec<String>,
    /// The running handlers of the `SINGLE_TYPES`.
    running: usize,
    max_running: usize,
}

impl Log {
    fn calls(&self) -> MutexGuard<'_, Calls> {
        self.0.lock().unwrap()
    }

    /// Records a run, and returns its message's ID.
    async fn run(&self, event: &Value) -> String {
        let id = event["id"].as_str().unwrap().to_owned();
        self.calls().runs.push(id.clone());
        if SINGLE_TYPES.iter().any(|single| event["type"] == *single) {
            self.start_single();
            sleep(Duration::from_millis(50)).await;
            self.calls().running -= 1;
        }
        id
    }

    fn start_single(&self) {
        let calls = &mut *self.calls();
        calls.running += 1;
        calls.max_running = calls.max_running.max(calls.running);
    }

    fn runs(&self) -> String {
        self.calls().runs.join(" ")
    }

    /// Returns the IDs in each committed transaction.
    fn commits(&self) -> Vec<String> {
        let calls = self.calls();
        let commits = calls.requests.iter().filter(|request| is_commit(request));
        commits.map(|request| request.split_once(' ').unwrap().1.to_owned()).collect()
    }

    fn has_savepoints(&self) -> bool {
        self.calls().requests.iter().any(|request| request == "savepoint")
    }
}

#[async_trait::async_trait]
impl Network for Log {
    async fn request(&self, call: &str) -> Result<(), StoreError> {
        self.calls().requests.push(call.to_owned());
        Ok(())
    }

    async fn response(&self, _: &str) -> Result<(), StoreError> {
        Ok(())
    }

    fn rollback_time(&self) -> Duration {
        Duration::ZERO
    }
}

async fn book(Json(event): Json<Value>, State(log): State<Log>, tx: &mut Tx) -> Result<(), Failure> {
    let id = log.run(&event).await;
    tx.rows.push(id);
    Ok(())
}

async fn book_in_capitals(
    Json(event): Json<Value>,
    State(log): State<Log>,
    tx: &mut Tx,
) -> Result<(), Failure> {
    let id = log.run(&event).await;
    tx.rows.push(id.to_uppercase());
    Ok(())
}

async fn fail_once(
    event: Json<Value>,
    log: State<Log>,
    Attempt(attempt): Attempt,
    tx: &mut Tx,
) -> Result<(), Failure> {
    book(event, log, tx).await?;
    if attempt == 1 { Err(Failure::retry("not yet")) } else { Ok(()) }
}

async fn book_many(events: Vec<Json<Value>>, State(log): State<Log>, tx: &mut Tx) -> Result<(), Failure> {
    for event in events {
        book(event, State(log.clone()), tx).await?;
    }
    Ok(())
}

async fn plain(Json(event): Json<Value>, State(log): State<Log>) {
    log.run(&event).await;
}

async fn prepare(Json(event): Json<Value>, State(log): State<Log>) -> Result<String, Failure> {
    Ok(log.run(&event).await)
}

async fn book_prepared(Prepared(id): Prepared<String>, tx: &mut Tx) -> Result<(), Failure> {
    tx.rows.push(id);
    Ok(())
}

async fn pass(request: Request<'_>) -> Result<Response, HandlerError> {
    request.run().await
}

/// Has only routes that share transactions, one of them in a nested router. It skips all other types.
fn transactional(log: &Log) -> impl IntoHandler<Client> + use<> {
    let nested = Router::by_json_field("/type")
        .route("b", handler(book_in_capitals).with_state(log.clone()))
        .unknown(Unknown::Skip);
    Router::by_json_field("/type")
        .route("a", handler(book).with_state(log.clone()))
        .route("f", handler(fail_once).with_state(log.clone()))
        .fallback(nested)
}

/// Adds the `SINGLE_TYPES`.
fn mixed(log: &Log) -> impl IntoHandler<Client> + use<> {
    Router::by_json_field("/type")
        .route("p", handler(plain).with_state(log.clone()))
        .route("r", handler(book_prepared).prepare(prepare).with_state(log.clone()))
        .route("l", handler(book).with_state(log.clone()).layer(from_fn(pass)))
        .route("m", handler(book_many).with_state(log.clone()))
        .fallback(transactional(log))
}

fn sharing() -> Policy {
    Policy::builder().shared_tx(32).build().unwrap()
}

/// Returns the payload for an ID, or for `ID:type`.
fn event(word: &str) -> Value {
    let (id, kind) = word.split_once(':').unwrap_or((word, &word[..1]));
    json!({ "id": id, "type": kind })
}

struct Shop {
    log: Log,
    database: Arc<Database>,
    broker: SourceController,
    offset: i64,
    running: Running,
}

impl Shop {
    async fn start<H: IntoHandler<Client>>(
        router: impl FnOnce(&Log) -> H,
        settings: impl FnOnce(Consumer<CustomSource>) -> Consumer<CustomSource>,
    ) -> Self {
        let log = Log::default();
        let clock = SkippingClock::default().shared();
        let database = Database::new(clock.clone(), MemoryStore::new(MemoryConfig::default(), clock.clone()));
        let (broker, source) = manual_source();
        let consumer =
            Consumer::from_source(source, "shop").id_at("/id").policy(sharing()).durable_retries(None);
        let service = Service::builder(database.connect(Arc::new(log.clone()))).clock(clock);
        let running = Running::start(service.consume(settings(consumer), router(&log)));
        let mut shop = Self { log, database, broker, offset: 0, running };
        // A worker reads its held keys before its first message, which could split the first batch.
        shop.consume("s0").await;
        shop
    }

    /// Delivers a message for each word, and waits until all are settled.
    async fn consume(&mut self, words: &str) {
        for word in words.split_whitespace() {
            let event = event(word);
            let number: u32 = event["id"].as_str().unwrap()[1..].parse().unwrap();
            let delivery =
                Delivery::new(Position::in_log("events", 0, self.offset), Some(event.to_string().into()));
            self.broker.push(delivery.with_key(Some((number / 10).to_string().into())));
            self.offset += 1;
        }
        let settlements = timeout(TIMEOUT, self.broker.wait_all()).await.unwrap();
        assert!(settlements.iter().all(|settlement| *settlement == Settlement::Settled), "{settlements:?}");
    }

    fn rows(&self) -> String {
        self.database.durable_rows().join(" ")
    }

    async fn stop(self) {
        self.running.stop().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn routes_share_a_transaction_across_skipped_messages() {
    for mode in [InboxMode::SingleWrite, InboxMode::ClaimFirst] {
        for order in ALL_ORDERS {
            let mut shop = Shop::start(transactional, |consumer| order(consumer).inbox_mode(mode)).await;
            shop.consume("s1 a1 s2 b1 s3 s3 a2 s4").await;
            shop.consume("b2 s5 a3").await;
            assert_eq!(shop.log.commits(), ["a1 b1 a2", "b2 a3"], "{mode:?}");
            assert_eq!(shop.log.runs(), "a1 b1 a2 b2 a3", "{mode:?}");
            assert_eq!(shop.rows(), "a1 B1 a2 B2 a3", "{mode:?}");
            // A skip is no failure, after which single writes would need savepoints.
            assert_eq!(shop.log.has_savepoints(), mode == InboxMode::ClaimFirst);
            shop.stop().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn failed_route_loses_only_its_own_writes_and_turns_savepoints_on() {
    for order in IN_ORDER {
        let mut shop = Shop::start(transactional, order).await;
        shop.consume("a1 s1 b1 f1 s2 a2").await;
        shop.consume("a3 b3").await;
        assert_eq!(shop.rows(), "a1 B1 f1 a2 a3 B3");
        assert!(shop.log.has_savepoints());
        shop.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn other_route_ends_the_shared_transaction_first() {
    for order in IN_ORDER {
        for kind in SINGLE_TYPES {
            let mut shop = Shop::start(mixed, order).await;
            shop.consume(&format!("a1 s1 b1 {kind}1 a2 b2")).await;
            assert_eq!(shop.log.runs(), format!("a1 b1 {kind}1 a2 b2"));
            let own = format!("{kind}1");
            let expected =
                if kind == "p" { vec!["a1 b1", "a2 b2"] } else { vec!["a1 b1", own.as_str(), "a2 b2"] };
            assert_eq!(shop.log.commits(), expected);
            shop.stop().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn other_routes_keep_their_concurrency() {
    for order in CONCURRENT {
        for kind in SINGLE_TYPES {
            let mut shop = Shop::start(mixed, order).await;
            let words: Vec<_> = (1..=8).map(|key| format!("a{key}0 {kind}{key}1")).collect();
            shop.consume(&words.join(" ")).await;
            assert_eq!(shop.log.calls().max_running, 8, "{kind}");
            let commits = shop.log.commits();
            assert!(
                commits.iter().any(|ids| ids == "a10 a20 a30 a40 a50 a60 a70 a80"),
                "{kind}: {commits:?}"
            );
            shop.stop().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn router_inside_a_layer_shares_no_transaction() {
    let layered = |log: &Log| {
        let router = Router::by_json_field("/type").route("a", handler(book).with_state(log.clone()));
        router.unknown(Unknown::Skip).layer(from_fn(pass))
    };
    let mut shop = Shop::start(layered, Consumer::strict_partition_order).await;
    shop.consume("a1 s1 a2").await;
    assert_eq!(shop.log.commits(), ["a1", "a2"]);
    shop.stop().await;
}

#[tokio::test(start_paused = true)]
async fn routed_duplicate_of_a_skipped_message_is_not_overtaken() {
    let mut shop = Shop::start(transactional, |consumer| {
        consumer.strict_partition_order().fingerprint(FingerprintPolicy::Unchecked)
    })
    .await;
    shop.consume("a1 s1 s1:a a2").await;
    assert_eq!(shop.rows(), "a1 s1 a2");
    shop.stop().await;
}

#[tokio::test(start_paused = true)]
async fn skips_beside_a_shared_transaction_do_not_count_against_the_rate_limit() {
    let mut shop = Shop::start(transactional, |consumer| {
        consumer.strict_partition_order().rate_limit(RateLimit::per_second(1))
    })
    .await;
    let skips: Vec<_> = (1..=30).map(|number| format!("s{number}")).collect();
    // The time is paused, so it passes only in the waits of the rate limit.
    let began = Instant::now();
    shop.consume(&format!("a1 {} b1 a2", skips.join(" "))).await;
    assert!((1..10).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
    shop.stop().await;
}

/// The state of the handlers of stored messages, which run on sled.
#[derive(Clone)]
struct Ledger {
    store: SledStore,
    /// Handlers wait for this.
    open: CancellationToken,
    /// Cancelled when a handler has seen the uncommitted write of another.
    has_shared: CancellationToken,
}

async fn append(
    Json(event): Json<Value>,
    State(ledger): State<Ledger>,
    tx: &mut SledTx,
) -> anyhow::Result<()> {
    ledger.open.cancelled().await;
    let committed = ledger.store.view("latest")?.get(b"id")?;
    if tx.get("latest", b"id")? != committed {
        ledger.has_shared.cancel();
    }
    let id = event["id"].as_str().unwrap();
    tx.put("latest", b"id", id)?;
    tx.append("ledger", id)?;
    Ok(())
}

impl Ledger {
    /// Every second message is skipped.
    const IDS: [&str; 12] = ["a1", "s1", "b1", "s2", "a2", "s3", "b2", "s4", "a3", "s5", "b3", "s6"];

    async fn open(directory: &tempfile::TempDir) -> Self {
        let store = store::sled(directory.path()).await.unwrap();
        Self { store, open: CancellationToken::new(), has_shared: CancellationToken::new() }
    }

    fn router(&self) -> impl IntoHandler<SledStore> + use<> {
        let route = || handler(append).with_state(self.clone());
        Router::by_json_field("/type").route("a", route()).route("b", route()).unknown(Unknown::Skip)
    }

    /// Lets the handlers run, and checks that they share a transaction and leave nothing in the queue `work`.
    async fn drain(&self) {
        self.open.cancel();
        let rows = || self.store.view("ledger").unwrap().scan(None, 99).unwrap();
        until("all routed messages are booked", || rows().len() >= 6).await;
        let is_empty = async || {
            let queues = self.store.queue().unwrap().look().await.unwrap();
            queues.iter().all(|counts| !counts.queue.as_str().contains("work") || counts.waiting == 0)
        };
        let emptied = async {
            while !is_empty().await {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(TIMEOUT, emptied).await.unwrap();
        let mut ids: Vec<_> = rows().into_iter().map(|(_, id)| id).collect();
        ids.sort();
        assert_eq!(ids, ["a1", "a2", "a3", "b1", "b2", "b3"]);
        assert!(self.has_shared.is_cancelled());
    }
}

#[tokio::test]
async fn jobs_behind_a_router_share_transactions() {
    for is_ordered in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let ledger = Ledger::open(&directory).await;
        let jobs = jobs_with(&ledger.store, &[]).await;
        for id in Ledger::IDS {
            let job = Job::json(id, &event(id)).unwrap();
            jobs.enqueue(if is_ordered { job.ordering_key("account") } else { job }).await.unwrap();
        }
        let consumer = Consumer::jobs(&jobs).policy(sharing()).concurrency(1);
        let running =
            Running::start(Service::builder(ledger.store.clone()).consume(consumer, ledger.router()));
        ledger.drain().await;
        running.stop().await.unwrap();
    }
}

#[tokio::test]
async fn accepted_webhooks_behind_a_router_share_transactions() {
    let directory = tempfile::tempdir().unwrap();
    let ledger = Ledger::open(&directory).await;
    // The first webhook holds the only slot, so the others wait together.
    let worker =
        WorkerConfig { limits: Limits { handlers: 1, ..Limits::default() }, ..WorkerConfig::default() };
    let hook = receiver("work").policy(sharing()).worker(worker);
    let service = Service::builder(ledger.store.clone()).accept_webhook("/events", hook, ledger.router());
    let (einmal, running) = service.start().await.unwrap();
    let mut app: einmal_app::axum::Router = einmal.routes();
    let send = async {
        for id in Ledger::IDS {
            let request =
                http::Request::post("/events").header("id", id).header("content-type", "application/json");
            let response = app.call(request.body(Body::from(event(id).to_string())).unwrap()).await.unwrap();
            assert!(response.status().is_success(), "{id}: {}", response.status());
        }
        ledger.drain().await;
    };
    running.run_until(Box::pin(send)).await.unwrap();
}
