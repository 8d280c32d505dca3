//! An idempotent route inside axum's `nest`, which strips the prefix from the path that the layer sees.

use anyhow::Result;
use axum::Router;
use axum::body::{Body, to_bytes};
use einmal::MemoryStore;
use einmal_http::IdempotencyLayer;
use http::Request;
use tower::ServiceExt;

/// Sends `amount` to one account, always with the same key. Returns the status and the body, which names the `version`
/// that ran the handler.
pub async fn transfer(
    store: &MemoryStore,
    amount: &'static str,
    version: &'static str,
) -> Result<(u16, String)> {
    let layer = IdempotencyLayer::builder(store.clone()).unscoped().build()?;
    let handler = move |amount: String| async move { format!("{amount} sent by {version}") };
    let routes = Router::new().route("/transfers", axum::routing::post(handler)).layer(layer);
    let app: Router = Router::new().nest("/accounts/{id}", routes);
    let request = Request::post("/accounts/7/transfers?currency=EUR").header("idempotency-key", "t-1");
    let (parts, body) = app.oneshot(request.body(Body::from(amount))?).await?.into_parts();
    Ok((parts.status.as_u16(), String::from_utf8(to_bytes(body, usize::MAX).await?.to_vec())?))
}
