//! A minimal Kafka worker to copy. It handles each payment in the topic `payments` once.
//!
//! Create the topics `payments` and `payments.dead-letter`, then run
//! `cargo run -p einmal-kafka --example kafka_minimal`. Set `EINMAL_KAFKA_BROKERS` to use another broker.

use einmal::{Context, Failure, IdSource, Identify, SledConfig, SledStore};
use einmal_kafka::rdkafka::ClientConfig;
use einmal_kafka::{KafkaConfig, KafkaWorker};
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
    tracing_subscriber::fmt().init();

    let brokers = std::env::var("EINMAL_KAFKA_BROKERS").unwrap_or_else(|_| "localhost:9092".to_owned());
    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", brokers).set("group.id", "payments-worker");
    let config = KafkaConfig::builder(client).topics(["payments"]).build()?;

    let store = SledStore::open(SledConfig::new("payments.sled")?).await?;
    let worker = KafkaWorker::builder(config)
        // The message ID is the header `event-id`, or else the field `id` of the JSON payload.
        .identify(Identify::new([IdSource::header("event-id"), IdSource::json_pointer("/id")]))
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
