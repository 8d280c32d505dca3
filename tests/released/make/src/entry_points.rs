//! Sends one operation through each of Einmal's entry points: `run`, `process`, the HTTP layer and the webhook
//! receiver. A second call on the same store must replay the same responses.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Result;
use bytes::Bytes;
use einmal::handling::Settled;
use einmal::{
    Answer, Context, DedupKey, DedupStore, Delivery, Disposition, Failure, Idempotent, MessageId, Position,
    Reply, Scope, Settings,
};
use einmal_http::webhook::{Provider, WebhookReceiver};
use einmal_http::{Body, IdempotencyLayer, ResponsePolicy};
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use tokio_util::sync::CancellationToken;
use tower::{Layer, ServiceExt};

/// Returns the response of each entry point, and the number of effects that happened.
pub async fn call_all<S: DedupStore + Clone>(store: &S) -> Result<(Vec<String>, usize)> {
    let effects = Arc::new(AtomicUsize::new(0));
    let responses = vec![
        run(store, &effects).await?,
        process(store, &effects).await?,
        layer(store, &effects).await?,
        webhook(store, &effects).await?,
    ];
    Ok((responses, effects.load(Ordering::SeqCst)))
}

async fn run<S: DedupStore + Clone>(store: &S, effects: &AtomicUsize) -> Result<String> {
    let scope = Scope::new("billing")?;
    let once = Idempotent::without_handler(store.clone(), Settings::new(scope.clone()))?;
    let key = DedupKey::new(scope, MessageId::new("Rechnung № 4711")?);
    let charge = async || {
        effects.fetch_add(1, Ordering::SeqCst);
        Ok::<_, Infallible>("Quittung 1".to_owned())
    };
    match once.run(&key, None, charge).await? {
        Answer::Ran(receipt) | Answer::Replayed(receipt) => Ok(receipt),
        other => anyhow::bail!("{other:?}"),
    }
}

async fn process<S: DedupStore + Clone>(store: &S, effects: &Arc<AtomicUsize>) -> Result<String> {
    let effects = Arc::clone(effects);
    let book = move |context: Context| {
        effects.fetch_add(1, Ordering::SeqCst);
        async move { Reply::json(&format!("booked {}", context.json::<u64>()?)) }
    };
    let idempotent = Idempotent::new(store.clone(), book, Settings::new(Scope::new("ledger")?))?;
    let delivery = Delivery::new(Position::in_log("payments", 0, 7), Some(Bytes::from_static(b"100")))
        .with_headers(vec![("message-id".into(), Some(Bytes::from_static(b"evt-1")))]);
    match idempotent.process(&delivery, &CancellationToken::new()).await {
        Disposition::Settle(Settled::Ran { result: Some(bytes) }) => Ok(String::from_utf8(bytes.to_vec())?),
        Disposition::Settle(Settled::Duplicate(outcome)) => {
            Ok(String::from_utf8(outcome.result.bytes().map(|bytes| bytes.to_vec()).unwrap_or_default())?)
        }
        other => anyhow::bail!("{other:?}"),
    }
}

async fn layer<S: DedupStore + Clone>(store: &S, effects: &Arc<AtomicUsize>) -> Result<String> {
    let effects = Arc::clone(effects);
    let pay = tower::service_fn(move |request: Request<Body<Full<Bytes>>>| {
        let effects = Arc::clone(&effects);
        async move {
            let order = request.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default();
            effects.fetch_add(1, Ordering::SeqCst);
            let response = Response::builder().status(201).header("location", "/payments/1");
            let response = response.header("content-type", "text/plain; charset=utf-8");
            let text = format!("bezahlt: {} €", String::from_utf8_lossy(&order));
            response.body(Full::new(Bytes::from(text)))
        }
    });
    let layer = IdempotencyLayer::builder(store.clone())
        .scope(|_| async { Ok("Bäckerei Müller".to_owned()) })
        .responses(ResponsePolicy::Everything)
        .build()?;
    let request = Request::post("/payments?currency=EUR").header("idempotency-key", "order-7");
    let response = layer.layer(pay).oneshot(request.body(Full::new(Bytes::from_static(b"100")))?).await?;
    let (parts, body) = response.into_parts();
    let headers = ["location", "content-type"].map(|name| parts.headers.get(name).cloned());
    let body =
        body.collect().await.map_err(|_| anyhow::anyhow!("could not read the response body"))?.to_bytes();
    Ok(format!("{} {headers:?} {}", parts.status, String::from_utf8_lossy(&body)))
}

async fn webhook<S: DedupStore + Clone>(store: &S, effects: &Arc<AtomicUsize>) -> Result<String> {
    let effects = Arc::clone(effects);
    let book = move |_: Context| {
        effects.fetch_add(1, Ordering::SeqCst);
        async { Ok::<_, Failure>(()) }
    };
    let provider = Provider::cloud_events_from_anyone();
    let receiver = WebhookReceiver::builder(provider, "hooks").build(store.clone(), book)?;
    let request = Request::post("/hooks").header("ce-id", "42").header("ce-source", "/orders");
    let request = request.header("ce-specversion", "1.0").header("ce-type", "paid");
    let response = receiver.oneshot(request.body(Full::new(Bytes::from_static(b"{}")))?).await?;
    Ok(response.status().to_string())
}
