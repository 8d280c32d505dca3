//! An API that takes payments once: `cargo run -p einmal-http --example payments_api`, then the lines that it prints.
//!
//! What was paid is in `payments-api.sled`, once, also after Ctrl-C, `kill -9` and a restart.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::routing::post;
use axum::{Extension, Router};
use einmal::{SledConfig, SledStore};
use einmal_http::{DoNotKeep, IdempotencyLayer, Inbox, NoScope, Operation, ResponsePolicy};

const ADDRESS: &str = "127.0.0.1:8080";

/// In place of authentication: the caller is who they say.
const CALLER: &str = "x-caller";

/// A tree of the store.
const BOOKS: &str = "payments";

/// What must not happen twice.
async fn pay(
    State(paid): State<Arc<AtomicU64>>,
    Extension(operation): Extension<Operation>,
    Extension(inbox): Extension<Inbox<SledStore>>,
    order: String,
) -> Result<(StatusCode, [(header::HeaderName, String); 1], String), (Extension<DoNotKeep>, StatusCode)> {
    // Not an answer for ever: the next request with the key tries again.
    let failed = || (Extension(DoNotKeep), StatusCode::SERVICE_UNAVAILABLE);
    // The bank, which takes its time. Cut off here, a payment is sent to it again, and under the same key.
    let key = operation.downstream_key("bank", 32).map_err(|_| failed())?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    // Our own books: this line and the response are kept together, or neither is.
    let number = paid.fetch_add(1, Ordering::Relaxed) + 1;
    let line = format!("{number} {key} {order}");
    inbox.tx().await.map_err(|_| failed())?.append(BOOKS, line).map_err(|_| failed())?;
    println!("paid {order:?} as number {number} under {key}");
    Ok((StatusCode::CREATED, [(header::LOCATION, format!("/payments/{key}"))], format!("payment {number}\n")))
}

#[tokio::main]
async fn main() -> Result<()> {
    let store = SledStore::open(SledConfig::new("payments-api.sled")?).await?;
    let paid = store.view(BOOKS)?.len()? as u64;
    let idempotency = IdempotencyLayer::builder_in_tx(store.clone())
        .scope(|request| {
            let caller =
                request.headers.get(CALLER).and_then(|caller| caller.to_str().ok()).map(str::to_owned);
            async move { caller.ok_or(NoScope::Unauthorized) }
        })
        // Whatever was answered after money has moved stays the answer.
        .responses(ResponsePolicy::Everything)
        .build()?;
    let app = Router::new()
        .route("/payments", post(pay))
        .route_layer(idempotency.clone())
        .with_state(Arc::new(AtomicU64::new(paid)));
    let listener = tokio::net::TcpListener::bind(ADDRESS).await?;

    let curl = |key: &str, order: &str| {
        format!(
            "curl -i http://{ADDRESS}/payments -H '{CALLER}: alice' -H 'idempotency-key: {key}' -d '{order}'"
        )
    };
    let (first, two, cut_off) = (curl("a", "100 EUR"), curl("b", "100 EUR"), curl("c", "5 EUR"));
    println!("# {paid} payments are in the books.");
    println!("# The first time (3 s), and again:\n{first}");
    println!("# Another payment under that key, 422:\n{}", curl("a", "900 EUR"));
    println!("# Two at once, 409 for one:\n{two} & {two}");
    println!("# Cut off after a second, and again:\n{cut_off} -m 1; sleep 3; {cut_off}");

    axum::serve(listener, app)
        .with_graceful_shutdown(async {
            // Without a handler for it, Ctrl-C ends the process by itself.
            let _ = tokio::signal::ctrl_c().await;
        })
        .await?;
    // The server has waited for its connections. Handlers whose clients have left are still there.
    let left = idempotency.drain(Duration::from_secs(30)).await;
    println!("{left} handlers were cut off");
    store.close().await?;
    Ok(())
}
