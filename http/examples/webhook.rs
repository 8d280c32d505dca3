//! A webhook receiver that handles each event once. Run `cargo run -p einmal-http --example webhook`. In a second
//! terminal, `cargo run -p einmal-http --example webhook send` signs ten events and sends each one three times.
//!
//! `/hooks/standard` responds when the handler has finished (`wait` mode). `/hooks/github` responds when the event is
//! stored, and handles it afterwards (`accept` mode). The receiver prints `curl` commands for both.
//!
//! A proxy in front of the receiver must forward the body unchanged (no decompression or JSON re-encoding), along
//! with the `webhook-*` and `x-hub-*` headers. Its timeout should be longer than the handler takes. Otherwise the
//! sender retries and finds the event already handled. For senders that sign the URL (Twilio, Square), give the
//! provider the public URL.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use axum::Router;
use axum::routing::post_service;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use einmal::{Context, Failure, SledConfig, SledStore};
use einmal_http::webhook::{Provider, WebhookReceiver};
use hmac::{Hmac, KeyInit, Mac};
use http::Request;
use http_body_util::Full;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

const ADDRESS: &str = "127.0.0.1:8081";

/// In production, read the secret from the environment or a file, and keep it out of the code.
const SECRET: &[u8] = b"a secret of 24 bytes or more";

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    match std::env::args().nth(1).as_deref() {
        Some("send") => send().await,
        _ => receive().await,
    }
}

async fn receive() -> Result<()> {
    let store = SledStore::open(SledConfig::new("webhooks.sled")?).await?;
    let handled = Arc::new(AtomicU32::new(0));
    let handler = move |event: Context| {
        let number = handled.fetch_add(1, Ordering::Relaxed) + 1;
        async move {
            if event.payload() == b"slow" {
                tokio::time::sleep(Duration::from_secs(3)).await;
            }
            println!("{number}: {} with {} bytes", event.key(), event.payload().len());
            Ok::<_, Failure>(())
        }
    };
    let standard = Provider::standard_webhooks([format!("whsec_{}", STANDARD.encode(SECRET))])?;
    let standard = WebhookReceiver::builder(standard, "example").build(store.clone(), handler.clone())?;
    let github = Provider::github([std::str::from_utf8(SECRET)?])?;
    let (github, worker) =
        WebhookReceiver::builder(github, "example").build_accepting(store.clone(), handler)?;
    let app = Router::new()
        .route("/hooks/standard", post_service(standard.clone()))
        .route("/hooks/github", post_service(github.clone()));

    let listener = TcpListener::bind(ADDRESS).await?;
    print_commands()?;

    let stop = CancellationToken::new();
    let stopped = stop.clone();
    let server = axum::serve(listener, app).with_graceful_shutdown(async move {
        stopped.run_until_cancelled(tokio::signal::ctrl_c()).await;
        stopped.cancel();
    });
    // Events that the worker does not finish stay in the store for the next start.
    let (served, worked) = tokio::join!(server.into_future(), async {
        // If the worker fails, the server shuts down gracefully too.
        let _stop_server = stop.drop_guard_ref();
        worker.run(stop.clone()).await
    });
    served?;
    worked?;
    let timeout = Duration::from_secs(30);
    println!("{} events were interrupted", standard.drain(timeout).await + github.drain(timeout).await);
    store.close().await?;
    Ok(())
}

fn print_commands() -> Result<()> {
    let now = now()?;
    let curl = format!("curl -i -d slow http://{ADDRESS}/hooks");
    let id = format!("msg_{now}");
    let signature = STANDARD.encode(sign(&format!("msg_{now}.{now}.slow"))?);
    println!("# Ten events, three times each:\ncargo run -p einmal-http --example webhook send");
    println!(
        "# wait: responds after the 3 s handler, and immediately to a duplicate. The signature is valid for 5 minutes."
    );
    println!(
        "{curl}/standard -H 'webhook-id: {id}' -H 'webhook-timestamp: {now}' -H 'webhook-signature: v1,{signature}'"
    );
    let signature: String = sign("slow")?.iter().map(|byte| format!("{byte:02x}")).collect();
    println!("# accept: responds immediately, and handles the event in 3 s, even across a kill and restart.");
    println!("{curl}/github -H 'x-github-delivery: {now}' -H 'x-hub-signature-256: sha256={signature}'");
    Ok(())
}

#[allow(clippy::disallowed_methods, reason = "the sender has no store, and so no `Clock`")]
fn now() -> Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())
}

fn sign(text: &str) -> Result<Vec<u8>> {
    Ok(Hmac::<sha2::Sha256>::new_from_slice(SECRET)?.chain_update(text).finalize().into_bytes().to_vec())
}

/// Sends every event three times, like a sender that never receives the acknowledgement.
async fn send() -> Result<()> {
    let now = now()?;
    let stream = TcpStream::connect(ADDRESS).await.context("start the receiver first, without `send`")?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    for event in 0..10 {
        let id = format!("msg_{now}_{event}");
        let body = format!(r#"{{"order":{event}}}"#);
        for attempt in 1..=3 {
            let mac = sign(&format!("{id}.{now}.{body}"))?;
            let request = Request::post("/hooks/standard")
                .header("host", ADDRESS)
                .header("webhook-id", &id)
                .header("webhook-timestamp", now)
                .header("webhook-signature", format!("v1,{}", STANDARD.encode(mac)))
                .body(Full::new(Bytes::from(body.clone())))?;
            sender.ready().await?;
            println!("{id}, attempt {attempt}: {}", sender.send_request(request).await?.status());
        }
    }
    Ok(())
}
