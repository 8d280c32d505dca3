//! Measures long-running operations on fjall and PostgreSQL: first the rate at which the HTTP layer stores requests and
//! responds with 202, and then the rate at which one worker with its defaults completes that backlog.
//!
//! The clients call the router in-process. Every measurement uses a new store, and the stores alternate.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use axum::body::Body;
use axum::http::{Request, StatusCode};
use axum::response::Response;
use axum::routing::post;
use axum::{Router, ServiceExt};
use bytes::Bytes;
use clap::{Parser, ValueEnum};
use einmal::jobs::JobWorker;
use einmal::{DedupStore, FjallConfig, FjallStore};
use einmal_bench::postgres::Server;
use einmal_bench::tracker::{Tracker, message_id_for};
use einmal_bench::{format_spread, now, rate};
use einmal_http::{Accept, Accepting, IdempotencyLayer, Respond};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

const CLIENTS: u8 = 64;
/// The measurement fails if the worker completes no request for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Parser)]
#[command(about = "Measures how fast requests are accepted with 202, and how fast a worker completes them")]
struct Args {
    /// The number of requests in a measurement. The queue holds a million.
    #[arg(long, default_value_t = 20_000)]
    requests: u64,
    /// The number of rounds over which medians and ranges are taken.
    #[arg(long, default_value_t = 1)]
    rounds: usize,
    /// Measure only these stores.
    #[arg(long, value_delimiter = ',', default_value = "fjall,postgres")]
    stores: Vec<Store>,
    /// The directory for the stores. It must be on a real disk.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Store {
    Fjall,
    Postgres,
}

/// The requests per second in each phase of a measurement.
struct Rates {
    accepted: f64,
    completed: f64,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let server = args.stores.contains(&Store::Postgres).then(|| Server::start(&args.dir)).transpose()?;
    tokio::runtime::Runtime::new()?.block_on(compare_stores(&args, server.as_ref()))
}

/// Runs all rounds, and prints the table.
async fn compare_stores(args: &Args, server: Option<&Server>) -> Result<()> {
    let mut results: BTreeMap<Store, Vec<Rates>> = BTreeMap::new();
    for round in 0..args.rounds {
        for &store in &args.stores {
            let rates = match store {
                Store::Fjall => {
                    let dir = tempfile::tempdir_in(&args.dir)?;
                    let store = FjallStore::open(FjallConfig::new(dir.path())?).await?;
                    Box::pin(measure(store, args.requests)).await?
                }
                Store::Postgres => {
                    let server = server.context("PostgreSQL was not started")?;
                    let client = server.client().await?;
                    client.batch_execute("DROP SCHEMA IF EXISTS einmal CASCADE").await?;
                    client.batch_execute("CHECKPOINT").await?;
                    Box::pin(measure(server.store().await?, args.requests)).await?
                }
            };
            eprintln!(
                "round {round}, {store:?}: {:.0} accepted/s, {:.0} completed/s",
                rates.accepted, rates.completed
            );
            results.entry(store).or_default().push(rates);
        }
    }
    if let Some(server) = server {
        println!("{}\n", server.describe().await?);
    }
    println!("| store | accepted/s: median [lowest to highest] | completed/s |\n|---|---|---|");
    for (store, rounds) in results {
        let accepted = format_spread(rounds.iter().map(|rates| rates.accepted), 0);
        let completed = format_spread(rounds.iter().map(|rates| rates.completed), 0);
        println!("| {store:?} | {accepted} | {completed} |");
    }
    Ok(())
}

/// Measures both phases, and checks that each request ran once.
async fn measure(store: impl DedupStore, requests: u64) -> Result<Rates> {
    let tracker = Arc::new(Tracker::new(requests)?);
    let handler_tracker = Arc::clone(&tracker);
    let pay = post(move |id: Bytes| {
        handler_tracker.handle(&id, &id);
        std::future::ready((StatusCode::CREATED, id))
    });
    let app: Router = Router::new().route("/payments", pay);
    let accept = Accept::new("payments", "/operations").respond(Respond::AtOnce);
    let Accepting { routes, worker, .. } =
        IdempotencyLayer::builder(store).unscoped().build_accepting(accept, |layer| app.layer(layer))?;

    let (began, mut clients) = (now(), JoinSet::new());
    for first in 0..u64::from(CLIENTS) {
        clients.spawn(send(routes.clone(), (first..requests).step_by(usize::from(CLIENTS))));
    }
    while let Some(client) = clients.join_next().await {
        client??;
    }
    let accepted = rate(requests, began.elapsed().as_secs_f64());
    let completed = complete(Arc::new(worker), requests).await?;
    tracker.ensure_handled_once(requests)?;
    Ok(Rates { accepted, completed })
}

/// Sends one request at a time. The `ServiceExt` bound provides tower's methods without a dependency on tower.
async fn send<S>(mut routes: S, numbers: impl Iterator<Item = u64>) -> Result<()>
where
    S: ServiceExt<Request<Body>, Response = Response, Error = Infallible>,
{
    for number in numbers {
        let id = message_id_for(number);
        let request = Request::post("/payments").header("idempotency-key", &id).body(Body::from(id))?;
        std::future::poll_fn(|context| routes.poll_ready(context)).await?;
        let status = routes.call(request).await?.status();
        ensure!(status == StatusCode::ACCEPTED, "request {number} got the status {status}");
    }
    Ok(())
}

/// Runs the worker, and returns the requests per second from its start to the last stored outcome.
async fn complete(worker: Arc<JobWorker>, requests: u64) -> Result<f64> {
    let (began, shutdown) = (now(), CancellationToken::new());
    let running = tokio::spawn({
        let (worker, shutdown) = (Arc::clone(&worker), shutdown.clone());
        async move { Box::pin(worker.run(shutdown)).await }
    });
    let (mut completed, mut last_progress) = (0, began);
    while completed < requests && !running.is_finished() && last_progress.elapsed() < STALL_TIMEOUT {
        tokio::time::sleep(Duration::from_millis(2)).await;
        let stored = worker.summary().ran_ok;
        if stored > completed {
            (completed, last_progress) = (stored, now());
        }
    }
    let seconds = began.elapsed().as_secs_f64();
    shutdown.cancel();
    let summary = running.await??;
    ensure!(completed == requests, "the worker completed {completed} of {requests} requests: {summary:?}");
    Ok(rate(requests, seconds))
}
