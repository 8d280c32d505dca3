//! A minimal NATS worker to copy. It handles each payment on the subjects `payments.>` once, by its `Nats-Msg-Id`.
//!
//! Start `nats-server -js`, and run `cargo run -p einmal-nats --example nats_minimal`. `NATS_URL` names another server.

use einmal::{Context, Failure, SledConfig, SledStore};
use einmal_nats::{NatsConfig, NatsWorker};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Books one payment. If this returns an error, the message is retried and eventually dead-lettered.
async fn book(context: Context) -> Result<(), Failure> {
    let payment: serde_json::Value = context.json()?;
    // This key is the same on every attempt. Pass it as the idempotency key to the service that you call.
    let key = context.downstream_key("transfer", 64)?;
    println!("booked {payment} under {key}");
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // Einmal reports connection errors itself.
    tracing_subscriber::fmt().with_env_filter("info,async_nats=off").init();

    let url = std::env::var("NATS_URL").unwrap_or_else(|_| "nats://localhost".to_owned());
    // Creates the stream, the consumer and a stream for dead letters if they are missing.
    let config = NatsConfig::builder(url, "payments", "ledger").declare_stream(["payments.>"]).build()?;

    let store = SledStore::open(SledConfig::new("payments-nats.sled")?).await?;
    let worker = NatsWorker::builder(config).build(store.clone(), book)?;

    let summary = worker.run(stop_on_signal()?).await?;
    store.close().await?;
    println!("{} handled, {} duplicates", summary.ran_ok, summary.duplicate);
    Ok(())
}

/// Returns a token that Ctrl-C or SIGTERM cancels, which shuts the worker down gracefully.
fn stop_on_signal() -> std::io::Result<CancellationToken> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let stop = CancellationToken::new();
    let token = stop.clone();
    tokio::spawn(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        stop.cancel();
    });
    Ok(token)
}
