//! An axum server that keeps its own port, logs and signal handling, and mounts the routes of a service: an idempotent
//! route, a Stripe webhook, the probes and the metrics.
//!
//! Set `STORE` to a directory, and also set `STRIPE_WEBHOOK_SECRET` and `LISTEN`.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! axum = "0.8"
//! einmal-app = { path = "../einmal/app", default-features = false, features = ["api", "ops", "sled", "webhook"] }
//! tokio = { version = "1", features = ["macros", "net", "rt-multi-thread", "signal"] }
//! tracing-subscriber = "0.3"
//! ```

use std::env::var;

use axum::Router;
use axum::routing::{get, post, post_service};
use einmal_app::api::Api;
use einmal_app::webhook::{Provider, WebhookReceiver};
use einmal_app::{CancellationToken, MessageId, Service, handler, store};
use tokio::signal::ctrl_c;
use tokio::signal::unix::{SignalKind, signal};

// A handler without a transaction can run twice if the process crashes.
async fn place_order(item: String) -> String {
    println!("ordered {item}");
    format!("ordered {item}")
}

async fn on_event(id: MessageId) {
    println!("handled {id}");
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let mut terminate = signal(SignalKind::terminate())?;
    let listener = tokio::net::TcpListener::bind(var("LISTEN")?).await?;

    let stripe = WebhookReceiver::builder(Provider::stripe([var("STRIPE_WEBHOOK_SECRET")?])?, "shop");
    // sled needs a persistent volume, and serves one replica.
    let (einmal, running) = Service::builder(store::sled(var("STORE")?).await?)
        // With more than one caller, use `scope` instead of `unscoped`.
        .api(Api::new(Router::new().route("/orders", post(place_order))).unscoped())
        .accept_webhook("/stripe", stripe, handler(on_event))
        // Leave this out if the application has a recorder for `metrics`. Version 0.25 needs the feature `metrics-0_25`.
        .install_recorder()
        .start()
        .await?;

    let app = Router::new()
        .route("/", get(async || "the shop"))
        .route("/orders", get(async || "the order form").post_service(einmal.routes()))
        .route("/stripe", post_service(einmal.routes()))
        // These have no authentication, so keep `/internal` away from the internet.
        .nest("/internal", einmal.ops_routes());
    let stop = CancellationToken::new();
    let server = axum::serve(listener, app).with_graceful_shutdown(stop.clone().cancelled_owned());
    let server = tokio::spawn(server.into_future());

    running
        .run_until(async {
            tokio::select! { _ = terminate.recv() => {}, _ = ctrl_c() => {} }
        })
        .await?;
    stop.cancel();
    server.await??;
    Ok(())
}
