//! The released counterpart of the service in `tests/tests/app/retries/inbox.rs`. It shuts down when its standard input
//! is closed.

use anyhow::{Result, bail};
use einmal::{Context, Failure, Reply, TxHandler};
use einmal_kafka::rdkafka::ClientConfig;
use einmal_kafka::{KafkaConfig, KafkaWorker};
use einmal_postgres::{PostgresConfig, PostgresStore, PostgresTx};
use tokio_util::sync::CancellationToken;

struct Book;

#[async_trait::async_trait]
impl TxHandler<PostgresStore> for Book {
    async fn handle(&self, context: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
        tx.execute("SELECT public.book($1, 'released')", &[&context.json::<i32>()?]).await?;
        Ok(Reply::none())
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let args: Vec<_> = std::env::args().collect();
    let [_, postgres, brokers, topic] = &args[..] else {
        bail!("usage: released-worker POSTGRES BROKERS TOPIC")
    };
    let store = PostgresStore::migrate_and_connect(PostgresConfig::new(postgres)?).await?;
    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", brokers).set("group.id", topic);
    let builder = KafkaWorker::builder(KafkaConfig::builder(client).topics([topic]).build()?);
    let worker = builder.dead_letters(None).store_dead_letters().build_in_tx(store, Book)?;
    let shutdown = CancellationToken::new();
    let guard = shutdown.clone().drop_guard();
    std::thread::spawn(move || drop((std::io::stdin().lines().count(), guard)));
    println!("{:?}", worker.run(shutdown).await?);
    Ok(())
}
