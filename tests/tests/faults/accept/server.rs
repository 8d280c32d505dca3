//! The server: one route that accepts, whose handler writes a row in its inbox and answers with that row.

use std::fs::OpenOptions;
use std::io::Write;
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
use einmal_tests::power::subject::Embedded;
use einmal_tests::running::LOOK;
use http::StatusCode;
use tokio_util::sync::CancellationToken;

use super::halting::{Halt, Halting, Step, on_the_wire};
use super::process::{AfterCut, Kept, PLAN, Plan, connect};

/// A request with this body is not done before its test lets it go.
pub(super) const HELD: &str = "held";
pub(super) const RECOVERED: &str = "found at the bank";
pub(super) const RETENTION: Duration = Duration::from_secs(36 * 3600);

/// In a child it serves until its standard input ends. It does nothing otherwise.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serves() {
    let Ok(plan) = std::env::var(PLAN) else { return };
    let plan: Plan = serde_json::from_str(&plan).unwrap();
    tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
        .with_writer(std::io::stderr)
        .init();
    match plan.kept.clone() {
        Kept::Sled(path) => serve(plan, SledStore::open_in(&path, Durability::Fsync).await.unwrap()).await,
        Kept::Fjall(path) => serve(plan, FjallStore::open_in(&path, Durability::Fsync).await.unwrap()).await,
        Kept::Postgres { address, schema } => {
            let config = PostgresConfig::builder(address).schema(schema).tx_connections(4).build().unwrap();
            serve(plan, PostgresStore::connect(config).await.unwrap()).await;
        }
    }
}

#[async_trait]
trait Ledger: TransactionalStore + Clone {
    async fn book(tx: &mut Self::Tx, plan: &Plan, row: &str) -> Result<(), StoreError>;
    async fn rows(&self, plan: &Plan) -> Vec<String>;
}

macro_rules! embedded {
    ($($store:ty),*) => {$(
        #[async_trait]
        impl Ledger for $store {
            async fn book(tx: &mut Self::Tx, _: &Plan, row: &str) -> Result<(), StoreError> {
                Self::append(tx, "ledger", row)
            }

            async fn rows(&self, _: &Plan) -> Vec<String> {
                let rows = self.entries("ledger").unwrap().into_iter();
                rows.map(|(_, row)| String::from_utf8(row.into()).unwrap()).collect()
            }
        }
    )*};
}
embedded!(SledStore, FjallStore);

#[async_trait]
impl Ledger for PostgresStore {
    async fn book(tx: &mut Self::Tx, plan: &Plan, row: &str) -> Result<(), StoreError> {
        let Kept::Postgres { schema, .. } = &plan.kept else { unreachable!() };
        tx.execute(&format!("INSERT INTO {schema}.ledger VALUES ($1)"), &[&row]).await.map(drop)
    }

    async fn rows(&self, plan: &Plan) -> Vec<String> {
        let Kept::Postgres { address, schema } = &plan.kept else { unreachable!() };
        let rows = connect(address).await.query(&format!("SELECT * FROM {schema}.ledger"), &[]).await;
        rows.unwrap().iter().map(|row| row.get(0)).collect()
    }
}

struct App<S> {
    plan: Plan,
    store: S,
    halt: Arc<Halt>,
    runs: std::fs::File,
}

async fn order<S: Ledger>(
    State(app): State<Arc<App<S>>>,
    Extension(operation): Extension<Operation>,
    Extension(inbox): Extension<Inbox<Halting<S>>>,
    Extension(progress): Extension<Progress>,
    body: String,
) -> Response {
    let (id, pid) = (operation.key().id().as_str(), std::process::id());
    (&app.runs).write_all(format!("{id} {pid}\n").as_bytes()).unwrap();
    if body == HELD {
        while progress.report(pid).await.is_err() {}
        let let_go = async {
            while !app.plan.go(id).exists() {
                tokio::time::sleep(LOOK).await;
            }
        };
        tokio::select! {
            () = let_go => {}
            () = progress.cancel_requested() => return Extension(Cancelled).into_response(),
        }
    }
    // No two runs have the same row, so a response tells which run it is of.
    let row = format!("{id}|{body}|{:016x}", rand::random::<u64>());
    if let Err(error) = async { S::book(&mut *inbox.tx().await?, &app.plan, &row).await }.await {
        eprintln!("{id}: {error}");
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    }
    app.halt.pass(Step::InHandler, std::slice::from_ref(operation.key())).await;
    (StatusCode::CREATED, row).into_response()
}

/// The phase of a key; with an outcome, also for how many seconds that is kept.
async fn record(store: &impl DedupStore, id: &str) -> String {
    let key = DedupKey::new(Scope::new("http:").unwrap(), MessageId::new(id).unwrap());
    let Some(record) = store.get(&key).await.unwrap() else { return "absent".to_owned() };
    match &record.phase {
        // PostgreSQL reads its clock once for each of the two.
        Phase::Completed(outcome) => {
            format!("completed {:.0}", record.expires_at.since(outcome.at).as_secs_f64())
        }
        _ => record.phase_name().to_owned(),
    }
}

/// What a test asks of the store, past the layer.
fn insight<S: Ledger>() -> Router<Arc<App<S>>> {
    let rows = async |app: State<Arc<App<S>>>| app.store.rows(&app.plan).await.join("\n");
    let waiting = async |app: State<Arc<App<S>>>| {
        let counts = app.store.queue().unwrap().look().await.unwrap();
        counts.iter().map(|counts| counts.waiting).sum::<u64>().to_string()
    };
    let record = async |app: State<Arc<App<S>>>, id: Path<String>| record(&app.store, &id).await;
    Router::new().route("/rows", get(rows)).route("/waiting", get(waiting)).route("/record/{id}", get(record))
}

fn settings(plan: &Plan) -> Accept {
    // A busy machine can keep a handler from its connection. That is no reason to give it up.
    let accept = Accept::new("orders", "/operations")
        .respond(Respond::AtOnce)
        .retries(100, Backoff::default())
        .limits(Limits { handlers: plan.handlers, ..Limits::default() })
        .drain(Duration::from_millis(100));
    match plan.after_cut {
        AfterCut::RunAgain => accept,
        AfterCut::Park => accept.on_unknown(OnUnknown::Park),
        AfterCut::Recover => accept.on_unknown(OnUnknown::Park).recover(async |_| {
            Ok(Recovered::Done(http::Response::new(Bytes::from_static(RECOVERED.as_bytes()))))
        }),
    }
}

async fn serve<S: Ledger>(plan: Plan, store: S) {
    let stop = CancellationToken::new();
    let stops = stop.clone().drop_guard();
    std::thread::spawn(move || (std::io::stdin().read_line(&mut String::new()), drop(stops)));

    // Before the worker can change it.
    let found = record(&store, plan.look_at.as_deref().unwrap_or("nothing")).await;
    let halt = Arc::new(Halt(plan.halts.clone(), plan.halted()));
    let halting = Halting { store: store.clone(), halt: Arc::clone(&halt), syncs_starts: plan.syncs_starts };
    let layer = IdempotencyLayer::builder_in_tx(halting).unscoped().lease(plan.lease).retention(RETENTION);
    let runs = OpenOptions::new().create(true).append(true).open(plan.folder.join("runs")).unwrap();
    let app = Arc::new(App { plan, store, halt: Arc::clone(&halt), runs });
    let routes = Router::new().route("/orders", post(order::<S>)).with_state(Arc::clone(&app));
    let Accepting { routes, operations, worker, .. } =
        layer.build_accepting(settings(&app.plan), |layer| routes.layer(layer)).unwrap();
    let router = routes
        .nest_service("/operations", operations)
        .layer(middleware::from_fn_with_state(halt, on_the_wire))
        .merge(insight().with_state(Arc::clone(&app)));

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    println!("\nlistening at {} {found}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, router).into_future());
    if app.plan.works {
        worker.run(stop).await.unwrap();
    } else {
        stop.cancelled().await;
    }
}
