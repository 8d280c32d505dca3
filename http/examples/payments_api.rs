//! An idempotent payments API. Run `cargo run -p einmal-http --example payments_api`, then try the commands that it
//! prints.
//!
//! `/payments` responds when the payment is done. `/payouts` takes longer, so it responds immediately with 202.
//!
//! Each payment is recorded once in `payments-api.sled`, even across Ctrl-C, `kill -9` and restarts.
//!
//! With `-- redis://localhost 8081`, the keys are stored in Redis, and several servers on different ports can share
//! them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Router};
use einmal::{SledConfig, SledStore, Steps};
use einmal_http::{
    Accept, Accepting, Cancelled, IdempotencyLayer, IdempotencyLayerBuilder, Inbox, NoScope, Progress,
    Respond,
};
use einmal_redis::{Placement, RedisConfig, RedisStore};
use serde_json::json;
use tokio_util::sync::CancellationToken;

/// The header that names the caller. It stands in for real authentication.
const CALLER: &str = "x-caller";

/// The sled tree in which payments are recorded.
const PAYMENTS_TREE: &str = "payments";

/// Simulates a slow call to a bank that takes an idempotency key, and returns the payment's reference.
async fn call_bank(key: &str) -> std::io::Result<String> {
    tokio::time::sleep(Duration::from_secs(3)).await;
    Ok(key.to_owned())
}

/// Makes a payment, which must not happen twice.
async fn pay(
    State(paid): State<Arc<AtomicU64>>,
    Extension(steps): Extension<Steps>,
    inbox: Option<Extension<Inbox<SledStore>>>,
    order: String,
) -> Result<(StatusCode, [(header::HeaderName, String); 1], String), StatusCode> {
    // A 503 is not stored, so a retry can record a payment that the bank has already made. With
    // `ResponsePolicy::Everything`, every retry would get the 503 instead.
    let failed = StatusCode::SERVICE_UNAVAILABLE;
    // A retry skips a finished step, and repeats an interrupted one with the same key. For a bank that takes no key,
    // use `run_at_most_once`.
    let key = steps.run("bank", async |step| call_bank(step.key()).await).await.map_err(|_| failed)?;
    // This record and the response are committed in one transaction.
    let number = paid.fetch_add(1, Ordering::Relaxed) + 1;
    let line = format!("{number} {key} {order}");
    record_in_inbox(inbox, PAYMENTS_TREE, &line).await.map_err(|_| failed)?;
    println!("paid {order:?} as number {number} under {key}");
    Ok((StatusCode::CREATED, [(header::LOCATION, format!("/payments/{key}"))], format!("payment {number}\n")))
}

/// Makes a slow payout. It runs after the 202, and runs again if a restart interrupts it.
async fn pay_out(
    Extension(progress): Extension<Progress>,
    inbox: Option<Extension<Inbox<SledStore>>>,
    order: String,
) -> Response {
    for checked in 0..5 {
        // Progress is only informational, so a failure to report it is ignored.
        let _ = progress.report(json!({ "checked": checked, "of": 5 })).await;
        tokio::select! {
            () = tokio::time::sleep(Duration::from_secs(1)) => {}
            () = progress.cancel_requested() => return Extension(Cancelled).into_response(),
        }
    }
    if record_in_inbox(inbox, "payouts", &order).await.is_err() {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    }
    println!("paid out {order:?}");
    (StatusCode::CREATED, format!("paid out {order}\n")).into_response()
}

/// Records a line in the inbox transaction. Redis has no inbox, so nothing is recorded there.
async fn record_in_inbox(inbox: Option<Extension<Inbox<SledStore>>>, tree: &str, line: &str) -> Result<()> {
    if let Some(inbox) = inbox {
        inbox.tx().await?.append(tree, line.as_bytes())?;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let mut args = std::env::args().skip(1);
    let redis = args.next();
    anyhow::ensure!(
        !redis.as_ref().is_some_and(|first| first.starts_with('-')),
        "usage: payments_api [redis://host [port]]"
    );
    let port = args
        .next()
        .map_or(Ok(8080), |port| port.parse())
        .context("the argument after the Redis address must be a port")?;
    if let Some(address) = redis {
        // In Redis Cluster, the payout queue needs all keys on one node.
        let config = RedisConfig::builder(address).placement(Placement::OneNode).build()?;
        let store = RedisStore::connect(config).await?;
        return serve(IdempotencyLayer::builder(store), port, 0).await;
    }
    let store = SledStore::open(SledConfig::new("payments-api.sled")?).await?;
    let paid = store.view(PAYMENTS_TREE)?.len()? as u64;
    println!("# {paid} payments are recorded.");
    serve(IdempotencyLayer::builder_in_tx(store.clone()), port, paid).await?;
    Ok(store.close().await?)
}

/// Serves the API until Ctrl-C. `paid` is the number of payments that are already recorded.
async fn serve(builder: IdempotencyLayerBuilder, port: u16, paid: u64) -> Result<()> {
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", port)).await?;
    let address = listener.local_addr()?;
    let idempotency = builder
        .scope(|request| {
            let caller =
                request.headers.get(CALLER).and_then(|caller| caller.to_str().ok()).map(str::to_owned);
            async move { caller.ok_or(NoScope::Unauthorized) }
        })
        .build()?;
    let payouts = Router::new().route("/payouts", post(pay_out));
    let accept = Accept::new("payouts", format!("http://{address}/operations")).respond(Respond::AtOnce);
    let Accepting { routes, operations, worker, .. } =
        idempotency.to_builder().build_accepting(accept, |layer| payouts.route_layer(layer))?;
    let app = Router::new()
        .route("/payments", post(pay))
        .route_layer(idempotency.clone())
        .with_state(Arc::new(AtomicU64::new(paid)))
        .merge(routes)
        .nest_service("/operations", operations);
    print_commands(address);

    let stop = CancellationToken::new();
    let stopped = stop.clone();
    let server = axum::serve(listener, app).with_graceful_shutdown(async move {
        // If the signal handler cannot be installed, Ctrl-C terminates the process by default.
        stopped.run_until_cancelled(tokio::signal::ctrl_c()).await;
        stopped.cancel();
    });
    // Jobs that the worker does not finish stay in the store for the next start.
    let (served, worked) = tokio::join!(server.into_future(), async {
        // If the worker fails, the server shuts down gracefully too.
        let _stop_server = stop.drop_guard_ref();
        worker.run(stop.clone()).await
    });
    served?;
    worked?;
    // The server has waited for its connections, but handlers whose clients disconnected may still be running.
    let left = idempotency.drain(Duration::from_secs(30)).await;
    println!("{left} handlers were interrupted");
    Ok(())
}

fn print_commands(server: SocketAddr) {
    let caller = format!("-H '{CALLER}: alice'");
    let post = |path: &str, key: &str, order: &str| {
        format!("http://{server}/{path} {caller} -H 'idempotency-key: {key}' -d '{order}'")
    };
    let curl = |key, order| format!("curl -i {}", post("payments", key, order));
    let first = curl("a", "100 EUR");
    let concurrent = curl("b", "100 EUR");
    let interrupted = curl("c", "5 EUR");
    println!("# The first request takes 3 s. Run it again to get the stored response:\n{first}");
    println!("# A different payment with the same key gets 422:\n{}", curl("a", "900 EUR"));
    println!("# Of two concurrent requests, one gets 409:\n{concurrent} & {concurrent}");
    println!("# Disconnect after a second, then retry:\n{interrupted} -m 1; sleep 3; {interrupted}");

    // Builds a shell command that starts a payout and saves its status URL in `$OP`.
    let start_payout_command = |key| {
        format!(
            r#"OP=$(curl -s {} | sed 's/.*"operation":"\([^"]*\).*/\1/')"#,
            post("payouts", key, "700 EUR")
        )
    };
    println!("# A payout takes 5 s. The request and its duplicates get 202 immediately:");
    println!("curl -i {}", post("payouts", "d", "700 EUR"));
    println!(
        "# Start another payout, read its status, and wait for its result:\n{}",
        start_payout_command("e")
    );
    println!("curl {caller} $OP\ncurl -i {caller} -H 'prefer: wait=10' $OP/result");
    println!(
        "# A client that waits gets no 202:\ncurl -i {} -H 'prefer: wait=10'",
        post("payouts", "f", "700 EUR")
    );
    println!(
        "# Cancel a payout:\n{}\ncurl -X DELETE {caller} $OP\ncurl {caller} -H 'prefer: wait=10' $OP",
        start_payout_command("g")
    );
}
