//! An API that takes payments once: `cargo run -p einmal-http --example payments_api`, then the lines that it prints.
//!
//! `/payments` answers when it is done. `/payouts` takes longer, and answers 202 at once.
//!
//! What was paid is in `payments-api.sled`, once, also after Ctrl-C, `kill -9` and a restart.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Router};
use einmal::{Backoff, SledConfig, SledStore};
use einmal_http::{
    Accept, Accepting, Cancelled, DoNotKeep, IdempotencyLayer, Inbox, NoScope, Operation, Progress, Respond,
    ResponsePolicy,
};
use serde_json::json;
use tokio_util::sync::CancellationToken;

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

/// What takes longer than a client waits. It runs after the 202, and again after a restart if that cut it off.
async fn pay_out(
    Extension(progress): Extension<Progress>,
    Extension(inbox): Extension<Inbox<SledStore>>,
    order: String,
) -> Response {
    for checked in 0..5 {
        // Only for the client's eyes: the work goes on if this fails.
        let _ = progress.report(json!({ "checked": checked, "of": 5 })).await;
        tokio::select! {
            () = tokio::time::sleep(Duration::from_secs(1)) => {}
            () = progress.cancel_requested() => return Extension(Cancelled).into_response(),
        }
    }
    if inbox.tx().await.and_then(|mut tx| tx.append("payouts", order.as_bytes())).is_err() {
        return (Extension(DoNotKeep), StatusCode::SERVICE_UNAVAILABLE).into_response();
    }
    println!("paid out {order:?}");
    (StatusCode::CREATED, format!("paid out {order}\n")).into_response()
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
    let payouts = Router::new().route("/payouts", post(pay_out));
    let accept = Accept::new("payouts", format!("http://{ADDRESS}/operations"))
        .respond(Respond::AtOnce)
        .retries(5, Backoff::default());
    let Accepting { routes, operations, worker, .. } =
        idempotency.to_builder().build_accepting(accept, |layer| payouts.route_layer(layer))?;
    let app = Router::new()
        .route("/payments", post(pay))
        .route_layer(idempotency.clone())
        .with_state(Arc::new(AtomicU64::new(paid)))
        .merge(routes)
        .nest_service("/operations", operations);
    let listener = tokio::net::TcpListener::bind(ADDRESS).await?;

    println!("# {paid} payments are in the books.");
    print_commands();

    let stop = CancellationToken::new();
    let ctrl_c = stop.clone();
    let server = axum::serve(listener, app).with_graceful_shutdown(async move {
        // Without a handler for it, Ctrl-C ends the process by itself.
        let _ = tokio::signal::ctrl_c().await;
        ctrl_c.cancel();
    });
    // What the worker leaves stays in the store for the next start.
    tokio::try_join!(async { anyhow::Ok(server.await?) }, async { Ok(worker.run(stop).await?) })?;
    // The server has waited for its connections. Handlers whose clients have left are still there.
    let left = idempotency.drain(Duration::from_secs(30)).await;
    println!("{left} handlers were cut off");
    store.close().await?;
    Ok(())
}

fn print_commands() {
    let caller = format!("-H '{CALLER}: alice'");
    let post = |path: &str, key: &str, order: &str| {
        format!("http://{ADDRESS}/{path} {caller} -H 'idempotency-key: {key}' -d '{order}'")
    };
    let curl = |key, order| format!("curl -i {}", post("payments", key, order));
    let (first, two, cut_off) = (curl("a", "100 EUR"), curl("b", "100 EUR"), curl("c", "5 EUR"));
    println!("# The first time (3 s), and again:\n{first}");
    println!("# Another payment under that key, 422:\n{}", curl("a", "900 EUR"));
    println!("# Two at once, 409 for one:\n{two} & {two}");
    println!("# Cut off after a second, and again:\n{cut_off} -m 1; sleep 3; {cut_off}");

    let address = |key| {
        format!(
            r#"OP=$(curl -s {} | sed 's/.*"operation":"\([^"]*\).*/\1/')"#,
            post("payouts", key, "700 EUR")
        )
    };
    println!("# A payout takes 5 s. It is answered 202 at once, and so is its repeat:");
    println!("curl -i {}", post("payouts", "d", "700 EUR"));
    println!("# Another one, its status, and its result when there is one:\n{}", address("e"));
    println!("curl {caller} $OP\ncurl -i {caller} -H 'prefer: wait=10' $OP/result");
    println!(
        "# A client that waits gets no 202:\ncurl -i {} -H 'prefer: wait=10'",
        post("payouts", "f", "700 EUR")
    );
    println!(
        "# Cancel one:\n{}\ncurl -X DELETE {caller} $OP\ncurl {caller} -H 'prefer: wait=10' $OP",
        address("g")
    );
}
