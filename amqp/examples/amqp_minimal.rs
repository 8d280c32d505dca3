//! A minimal RabbitMQ worker to copy. It handles each payment in the queue `payments` once.
//!
//! Run `cargo run -p einmal-amqp --example amqp_minimal`. Set `EINMAL_AMQP_URL` to use another broker.

use einmal::{Context, Failure, IdSource, Identify, SledConfig, SledStore};
use einmal_amqp::{AmqpConfig, AmqpWorker, Queues};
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
    // lapin logs even expected refusals as errors. Einmal reports those that matter.
    tracing_subscriber::fmt().with_env_filter("info,lapin=off").init();

    let url = std::env::var("EINMAL_AMQP_URL").unwrap_or_else(|_| "amqp://localhost".to_owned());
    // Declares the queue, its dead-letter queue and its delay queues if they are missing.
    let config = AmqpConfig::builder(url, "payments").declare(Queues::quorum()).build()?;

    let store = SledStore::open(SledConfig::new("payments-amqp.sled")?).await?;
    let worker = AmqpWorker::builder(config)
        // The message ID is the property `message_id`, or else the field `id` of the JSON payload.
        .identify(Identify::new([IdSource::header("message-id"), IdSource::json_pointer("/id")]))
        .build(store.clone(), book)?;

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
