//! The test server. Its route `/orders` accepts requests, and the handler inserts a row in the store's transaction
//! and responds with that row. Further routes let a test inspect the store.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router, middleware};
use bytes::Bytes;
use einmal::claim::Phase;
use einmal::worker::Limits;
use einmal::{
    Backoff, DedupKey, DedupStore, Durability, FjallStore, MessageId, OnUnknown, Recovered, Scope, SledStore,
    StoreError, TransactionalStore,
};
use einmal_http::{Accept, Accepting, Cancelled, IdempotencyLayer, Inbox, Operation, Progress, Respond};
use einmal_postgres::{PostgresConfig, PostgresStore};
use einmal_test_support::hooks::Hooked;
use einmal_tests::power::subject::Embedded;
use einmal_tests::running::POLL_INTERVAL;
use einmal_tests::worker_files::Lines;
use http::StatusCode;
use tokio_util::sync::CancellationToken;

use super::halt_points::{Halt, HaltingStore, Step, halt_middleware};
use super::process::{CONFIG_VARIABLE, OnInterruption, ServerConfig, StoreLocation, connect};

/// The handler of a request with this body pauses until the test calls `ServerConfig::resume`.
pub(super) const PAUSING_BODY: &str = "held";
/// The body of the response that the `recover` function supplies.
pub(super) const RECOVERED_BODY: &str = "found at the bank";
pub(super) const RETENTION: Duration = Duration::from_secs(36 * 3600);

/// The entry point of the child process, which serves until its standard input closes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "not a test: other tests start it as a child process"]
async fn serves() {
    let Ok(config) = std::env::var(CONFIG_VARIABLE) else { return };
    let config: ServerConfig = serde_json::from_str(&config).unwrap();
    tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
        .with_writer(std::io::stderr)
        .init();
    match config.location.clone() {
        StoreLocation::Sled(path) => {
            serve(
                config,
                SledStore::open_in(&path, Durability::Fsync, einmal::StoreFormat::Compact).await.unwrap(),
            )
            .await
        }
        StoreLocation::Fjall(path) => {
            serve(
                config,
                FjallStore::open_in(&path, Durability::Fsync, einmal::StoreFormat::Compact).await.unwrap(),
            )
            .await
        }
        StoreLocation::Postgres { address, schema } => {
            let postgres = PostgresConfig::builder(address).schema(schema).tx_connections(4).build().unwrap();
            serve(config, PostgresStore::connect(postgres).await.unwrap()).await;
        }
    }
}

/// A store with the application table `ledger`, into which the handler inserts its rows.
#[async_trait]
trait Ledger: TransactionalStore + Clone {
    async fn insert_row(tx: &mut Self::Tx, config: &ServerConfig, row: &str) -> Result<(), StoreError>;
    async fn rows(&self, config: &ServerConfig) -> Vec<String>;
}

macro_rules! impl_embedded_ledger {
    ($($store:ty),*) => {$(
        #[async_trait]
        impl Ledger for $store {
            async fn insert_row(tx: &mut Self::Tx, _: &ServerConfig, row: &str) -> Result<(), StoreError> {
                Self::append(tx, "ledger", row)
            }

            async fn rows(&self, _: &ServerConfig) -> Vec<String> {
                let rows = self.entries("ledger").unwrap().into_iter();
                rows.map(|(_, row)| String::from_utf8(row.into()).unwrap()).collect()
            }
        }
    )*};
}
impl_embedded_ledger!(SledStore, FjallStore);

#[async_trait]
impl Ledger for PostgresStore {
    async fn insert_row(tx: &mut Self::Tx, config: &ServerConfig, row: &str) -> Result<(), StoreError> {
        let StoreLocation::Postgres { schema, .. } = &config.location else { unreachable!() };
        tx.execute(&format!("INSERT INTO {schema}.ledger VALUES ($1)"), &[&row]).await.map(drop)
    }

    async fn rows(&self, config: &ServerConfig) -> Vec<String> {
        let StoreLocation::Postgres { address, schema } = &config.location else { unreachable!() };
        let rows = connect(address).await.query(&format!("SELECT * FROM {schema}.ledger"), &[]).await;
        rows.unwrap().iter().map(|row| row.get(0)).collect()
    }
}

struct App<S> {
    config: ServerConfig,
    store: S,
    halt: Arc<Halt>,
    runs: Lines,
}

async fn order<S: Ledger>(
    State(app): State<Arc<App<S>>>,
    Extension(operation): Extension<Operation>,
    Extension(inbox): Extension<Inbox<Hooked<HaltingStore<S>>>>,
    Extension(progress): Extension<Progress>,
    body: String,
) -> Response {
    let (id, pid) = (operation.key().id().as_str(), std::process::id());
    app.runs.push(&format!("{id} {pid}")).unwrap();
    if body == PAUSING_BODY {
        while progress.report(pid).await.is_err() {}
        let resume = async {
            while !app.config.resume_file(id).exists() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = resume => {}
            () = progress.cancel_requested() => return Extension(Cancelled).into_response(),
        }
    }
    // Each run writes a unique row, so a response identifies the run that produced it.
    let row = format!("{id}|{body}|{:016x}", rand::random::<u64>());
    if let Err(error) = async { S::insert_row(&mut *inbox.tx().await?, &app.config, &row).await }.await {
        eprintln!("{id}: {error}");
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    }
    app.halt.halt_if_selected(Step::InHandler, std::slice::from_ref(operation.key())).await;
    (StatusCode::CREATED, row).into_response()
}

/// Returns the phase of a key. For a completed key, it appends the retention in seconds.
async fn record(store: &impl DedupStore, id: &str) -> String {
    let key = DedupKey::new(Scope::new("http:").unwrap(), MessageId::new(id).unwrap());
    let Some(record) = store.get(&key).await.unwrap() else { return "absent".to_owned() };
    match &record.phase {
        // The value is rounded, because PostgreSQL reads its clock separately for the two timestamps.
        Phase::Completed(outcome) => {
            format!("completed {:.0}", record.expires_at.since(outcome.at).as_secs_f64())
        }
        _ => record.phase_name().to_owned(),
    }
}

/// Returns the routes through which a test inspects the store, bypassing the idempotency layer.
fn inspection_routes<S: Ledger>() -> Router<Arc<App<S>>> {
    let rows = async |app: State<Arc<App<S>>>| app.store.rows(&app.config).await.join("\n");
    let waiting = async |app: State<Arc<App<S>>>| {
        let counts = app.store.queue().unwrap().look().await.unwrap();
        counts.iter().map(|counts| counts.waiting).sum::<u64>().to_string()
    };
    let record = async |app: State<Arc<App<S>>>, id: Path<String>| record(&app.store, &id).await;
    Router::new().route("/rows", get(rows)).route("/waiting", get(waiting)).route("/record/{id}", get(record))
}

fn settings(config: &ServerConfig) -> Accept {
    // On a busy machine, a handler can fail to get a connection. Many retries keep that from dead-lettering the
    // request.
    let accept = Accept::new("orders", "/operations")
        .respond(Respond::AtOnce)
        .retries(100, Backoff::default())
        .limits(Limits { handlers: config.handlers, ..Limits::default() })
        .drain(Duration::from_millis(100));
    match config.on_interruption {
        OnInterruption::RunAgain => accept,
        OnInterruption::Park => accept.on_unknown(OnUnknown::Park),
        OnInterruption::Recover => accept.on_unknown(OnUnknown::Park).recover(async |_| {
            Ok(Recovered::Done(http::Response::new(Bytes::from_static(RECOVERED_BODY.as_bytes()))))
        }),
    }
}

async fn serve<S: Ledger>(config: ServerConfig, store: S) {
    let stop = CancellationToken::new();
    let stop_on_drop = stop.clone().drop_guard();
    std::thread::spawn(move || (std::io::stdin().read_line(&mut String::new()), drop(stop_on_drop)));

    // Read the phase before the worker can change it.
    let initial_phase = record(&store, config.inspect_key.as_deref().unwrap_or("nothing")).await;
    let halt = Arc::new(Halt(config.halt_at.clone(), config.halted_file()));
    let halting = Hooked(HaltingStore {
        store: store.clone(),
        halt: Arc::clone(&halt),
        syncs_starts: config.syncs_starts,
    });
    let layer = IdempotencyLayer::builder_in_tx(halting).unscoped().lease(config.lease).retention(RETENTION);
    let runs = Lines::append_to(&config.folder.join("runs")).unwrap();
    let app = Arc::new(App { config, store, halt: Arc::clone(&halt), runs });
    let routes = Router::new().route("/orders", post(order::<S>)).with_state(Arc::clone(&app));
    let Accepting { routes, operations, worker, .. } =
        layer.build_accepting(settings(&app.config), |layer| routes.layer(layer)).unwrap();
    let router = routes
        .nest_service("/operations", operations)
        .layer(middleware::from_fn_with_state(halt, halt_middleware))
        .merge(inspection_routes().with_state(Arc::clone(&app)));

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    println!("\nlistening at {} {initial_phase}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, router).into_future());
    if app.config.runs_worker {
        worker.run(stop).await.unwrap();
    } else {
        stop.cancelled().await;
    }
}
