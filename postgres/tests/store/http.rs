//! Tests for the HTTP layer's inbox, which commits a handler's writes together with its response.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::common::Schema;
use bytes::Bytes;
use einmal_http::{Accept, Accepting, Body, IdempotencyLayer, Inbox, ResponsePolicy};
use einmal_postgres::PostgresStore;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use tokio_util::sync::CancellationToken;
use tower::{Layer, Service, ServiceExt, service_fn};

/// Runs the request's body as a statement. The path selects whether a failed statement is rolled back.
async fn run(request: Request<Body<Full<Bytes>>>) -> Result<Response<Full<Bytes>>, Infallible> {
    let inbox = request.extensions().get::<Inbox<PostgresStore>>().unwrap().clone();
    let path = request.uri().path().to_owned();
    let sql = request.into_body().collect().await.unwrap().to_bytes();
    let tx = inbox.tx().await.unwrap();
    let touched = tx.execute(std::str::from_utf8(&sql).unwrap(), &[]).await;
    drop(tx);
    let mut response = Response::new(Full::new(Bytes::from(format!("{:?}", touched.as_ref().ok()))));
    if touched.is_err() {
        *response.status_mut() = StatusCode::UNPROCESSABLE_ENTITY;
        if path == "/rolls-back" {
            inbox.roll_back().unwrap();
        }
    }
    Ok(response)
}

#[tokio::test]
async fn http_response_and_handler_rows_commit_together() {
    let Some(schema) = Schema::create().await else { return };
    schema.run("CREATE TABLE @.ledger (id text PRIMARY KEY)").await;
    let store = schema.store().await;
    let layer = IdempotencyLayer::builder_in_tx(store).unscoped().responses(ResponsePolicy::Everything);
    let service = layer.build().unwrap().layer(service_fn(run));
    let post = async |path: &str, key: &str, row: &str| {
        let sql = schema.sql(&format!("INSERT INTO @.ledger VALUES ('{row}')"));
        let request = Request::post(path).header("idempotency-key", key).body(Full::from(sql)).unwrap();
        let response = service.clone().ready().await.unwrap().call(request).await.unwrap();
        (response.status().as_u16(), response.headers().contains_key("idempotent-replayed"))
    };
    assert_eq!(post("/", "k1", "a").await, (200, false));
    assert_eq!(post("/", "k1", "a").await, (200, true));
    // The row already exists.
    assert_eq!(post("/", "k2", "a").await, (422, false));
    assert_eq!(post("/", "k2", "a").await, (422, true));
    assert_eq!(post("/rolls-back", "k3", "a").await, (422, false));
    assert_eq!(post("/rolls-back", "k3", "a").await, (422, true));
    let rows = schema.client().await.query(&schema.sql("SELECT id FROM @.ledger"), &[]).await.unwrap();
    assert_eq!(rows.len(), 1);
}

/// The client would never resend the request, because it has received a 202 or is waiting for the worker's response.
#[tokio::test]
async fn accepted_request_runs_again_after_losing_its_connection() {
    let Some(schema) = Schema::create().await else { return };
    let runs = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&runs);
    let handler = service_fn(move |request: Request<Body<Full<Bytes>>>| {
        let (inbox, run) = (
            request.extensions().get::<Inbox<PostgresStore>>().cloned(),
            counted.fetch_add(1, Ordering::SeqCst),
        );
        async move {
            let sql = if run == 0 { "SELECT pg_terminate_backend(pg_backend_pid())" } else { "SELECT 1 / 0" };
            let code = inbox.unwrap().tx().await.unwrap().execute(sql, &[]).await.map_or(503, |_| 200);
            Ok::<_, Infallible>(Response::builder().status(code).body(Full::<Bytes>::default()).unwrap())
        }
    });
    let layer = IdempotencyLayer::builder_in_tx(schema.store().await).unscoped();
    let accept = Accept::new("q", "/operations").retries(1, einmal::Backoff::default());
    let Accepting { routes, worker, .. } =
        layer.build_accepting(accept, |layer| layer.layer(handler)).unwrap();
    tokio::spawn(async move { worker.run(CancellationToken::new()).await });
    let request = Request::post("/").header("idempotency-key", "k1").body(Full::default()).unwrap();
    // The second failure is the request's own fault, and is final.
    assert_eq!(
        (routes.oneshot(request).await.unwrap().status().as_u16(), runs.load(Ordering::SeqCst)),
        (503, 2)
    );
}
