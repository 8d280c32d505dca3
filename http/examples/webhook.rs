//! Webhooks that are handled once: `cargo run -p einmal-http --example webhook`, and beside it
//! `cargo run -p einmal-http --example webhook send`, which signs ten events and sends each three times.
//!
//! `/hooks/standard` is answered when its handler is done (the mode `wait`). `/hooks/github` is answered when its event is
//! stored, and handled afterwards (the mode `accept`). The receiver prints `curl` lines for both.
//!
//! Behind a proxy: it must pass the body on as it is (no decompression, no new JSON), and the headers `webhook-*` and
//! `x-hub-*`. Its own timeout should be longer than the handler takes; where it is not, the sender comes again and finds
//! the event done. For those who sign the address (Twilio, Square), the provider is told the public one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use axum::Router;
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

/// Yours comes from the environment or a file, and is nowhere in the code.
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
    let book = move |event: Context| {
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
    let standard = WebhookReceiver::builder(standard, "example").build(store.clone(), book.clone())?;
    let github = Provider::github([std::str::from_utf8(SECRET)?])?;
    let (github, worker) =
        WebhookReceiver::builder(github, "example").build_accepting(store.clone(), book)?;
    let app = Router::new()
        .route_service("/hooks/standard", standard.clone())
        .route_service("/hooks/github", github.clone());

    let listener = TcpListener::bind(ADDRESS).await?;
    print_commands()?;

    let stop = CancellationToken::new();
    let ctrl_c = stop.clone();
    let server = axum::serve(listener, app).with_graceful_shutdown(async move {
        let _ = tokio::signal::ctrl_c().await;
        ctrl_c.cancel();
    });
    // What the worker leaves stays in the store for the next start.
    tokio::try_join!(async { anyhow::Ok(server.await?) }, async { Ok(worker.run(stop).await?) })?;
    let timeout = Duration::from_secs(30);
    println!("{} events were cut off", standard.drain(timeout).await + github.drain(timeout).await);
    store.close().await?;
    Ok(())
}

fn print_commands() -> Result<()> {
    let (now, curl) = (now()?, format!("curl -i -d slow http://{ADDRESS}/hooks"));
    let (id, signature) = (format!("msg_{now}"), STANDARD.encode(sign(&format!("msg_{now}.{now}.slow"))?));
    println!("# Ten events, three times each:\ncargo run -p einmal-http --example webhook send");
    println!(
        "# wait: answered after the handler's 3 s, and its repeat at once. The signature holds for 5 minutes."
    );
    println!(
        "{curl}/standard -H 'webhook-id: {id}' -H 'webhook-timestamp: {now}' -H 'webhook-signature: v1,{signature}'"
    );
    let signature: String = sign("slow")?.iter().map(|byte| format!("{byte:02x}")).collect();
    println!("# accept: answered at once, and handled 3 s later, also if this is killed and started again.");
    println!("{curl}/github -H 'x-github-delivery: {now}' -H 'x-hub-signature-256: sha256={signature}'");
    Ok(())
}

#[allow(clippy::disallowed_methods, reason = "a sender has no store whose clock it could take")]
fn now() -> Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())
}

fn sign(text: &str) -> Result<Vec<u8>> {
    Ok(Hmac::<sha2::Sha256>::new_from_slice(SECRET)?.chain_update(text).finalize().into_bytes().to_vec())
}

/// A sender that does not believe what it is told.
async fn send() -> Result<()> {
    let now = now()?;
    let stream = TcpStream::connect(ADDRESS).await.context("start the receiver first, without `send`")?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    for event in 0..10 {
        let (id, body) = (format!("msg_{now}_{event}"), format!(r#"{{"order":{event}}}"#));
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
