//! An example Kafka worker that adds each payment to a balance once. It writes with sqlx, through the service's own
//! connection pool.
//!
//! ```text
//! eval "$(cargo xtask services up --only kafka,postgres)"
//! cargo run -p einmal-examples --bin kafka_worker -- produce --create --count 10000 --repeats 30
//! cargo run -p einmal-sqlx-example    # an argument replaces the topic `payments`; Ctrl-C stops it
//! ```

use anyhow::{Context as _, Result};
use einmal::{Context, Failure, IdSource, Identify, Reply, TxHandler};
use einmal_kafka::{KafkaConfig, KafkaWorker};
use einmal_postgres::{Inbox, PostgresConfig, PostgresStore, migrate};
use rdkafka::ClientConfig;
use sqlx::{PgPool, PgTransaction};
use tokio_util::sync::CancellationToken;

const CREATE_TABLE: &str =
    "CREATE TABLE IF NOT EXISTS public.balances (account int8 PRIMARY KEY, cents int8, payments int8)";
const ADD_PAYMENT: &str = "INSERT INTO public.balances AS b VALUES ($1, $2, 1)
    ON CONFLICT (account) DO UPDATE SET cents = b.cents + $2, payments = b.payments + 1";

#[derive(serde::Deserialize)]
struct Payment {
    account: i64,
    cents: i64,
}

struct Add;

#[async_trait::async_trait]
impl TxHandler<Inbox<PgPool>> for Add {
    async fn handle(&self, context: Context, tx: &mut PgTransaction<'static>) -> Result<Reply, Failure> {
        let payment: Payment = context.json()?;
        sqlx::query(ADD_PAYMENT).bind(payment.account).bind(payment.cents).execute(&mut **tx).await?;
        Ok(Reply::none())
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().init();
    let setting = |name| std::env::var(name).with_context(|| format!("{name} is not set"));
    let (database, brokers) = (setting("EINMAL_POSTGRES_URL")?, setting("EINMAL_KAFKA_BROKERS")?);
    let topic = std::env::args().nth(1).unwrap_or_else(|| "payments".to_owned());

    let config = PostgresConfig::new(&database)?;
    migrate(&config).await?;
    let pool = PgPool::connect(&database).await?;
    sqlx::query(CREATE_TABLE).execute(&pool).await?;
    let inbox = Inbox::new(PostgresStore::connect(config).await?, pool).await?;

    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", brokers).set("group.id", format!("balances-of-{topic}"));
    let worker = KafkaWorker::builder(KafkaConfig::builder(client).topics([topic]).build()?)
        .identify(Identify::new([IdSource::json_pointer("/id")]))
        .build_in_tx(inbox, Add)?;

    let shutdown = CancellationToken::new();
    let stop = shutdown.clone();
    tokio::spawn(async move { tokio::signal::ctrl_c().await.map(|()| stop.cancel()) });
    let summary = worker.run(shutdown).await?;
    println!("{} added, {} duplicates", summary.ran_ok, summary.duplicate);
    Ok(())
}
