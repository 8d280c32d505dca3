//! Verifies Stripe webhooks, handles their events, and skips duplicates. Set `STRIPE_WEBHOOK_SECRET`.
//! It listens on `127.0.0.1:8080`, or on the address in `LISTEN`.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", features = ["webhook"] }
//! serde = { version = "1", features = ["derive"] }
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! ```

use std::env::var;

use anyhow::{Context, Result};
use einmal_app::axum::Router;
use einmal_app::webhook::{Provider, WebhookReceiver};
use einmal_app::{Json, Service, handler, store};

#[derive(serde::Deserialize)]
struct Event {
    id: String,
    r#type: String,
}

// A handler without a transaction can run twice if the process crashes.
// Return every error: after `Ok`, the message counts as handled, and a resend is skipped.
async fn on_event(Json(event): Json<Event>) -> Result<()> {
    println!("handled {}: {}", event.id, event.r#type);
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let address = var("LISTEN").unwrap_or_else(|_| "127.0.0.1:8080".into());
    // To rotate the secret, list both the new and the old one.
    let stripe = Provider::stripe([var("STRIPE_WEBHOOK_SECRET").context("set STRIPE_WEBHOOK_SECRET")?])?;
    // sled needs a persistent volume, and serves one replica.
    Service::builder(store::sled("webhook-store").await?)
        .accept_webhook("/stripe", WebhookReceiver::builder(stripe, "payments"), handler(on_event))
        .serve(address, Router::new())
        .run()
        .await
}
