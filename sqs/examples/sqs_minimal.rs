//! Consumes the SQS queue `payments`, and books each payment once. `docs/guides/sqs.md` shows how to run it without
//! an AWS account.

use einmal::{Context, Failure, IdSource, Identify, SledConfig, SledStore};
use einmal_sqs::{SqsConfig, SqsWorker};
use tokio_util::sync::CancellationToken;

#[derive(serde::Deserialize)]
struct Payment {
    id: String,
    cents: i64,
}

async fn book(context: Context) -> Result<(), Failure> {
    let payment: Payment = context.json()?;
    println!("booked {}: {} cents", payment.id, payment.cents);
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_env_filter("info,aws_=warn").init();
    let store = SledStore::open(SledConfig::new("ledger-store")?).await?;
    let config = SqsConfig::builder(einmal_sqs::client_from_env().await, "payments").build()?;
    let worker = SqsWorker::builder(config)
        .identify(Identify::new([IdSource::json_pointer("/id")]))
        .build(store, book)?;

    let shutdown = CancellationToken::new();
    let on_signal = shutdown.clone();
    tokio::spawn(async move {
        if tokio::signal::ctrl_c().await.is_ok() {
            on_signal.cancel();
        }
    });
    worker.run(shutdown).await?;
    Ok(())
}
