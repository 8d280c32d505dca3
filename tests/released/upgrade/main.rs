//! The counterpart of the service in `rolling_upgrade.rs`, which `upgrade.sh` builds with the code of the last release.
//! It shuts down when its standard input is closed.

mod relay;
mod socket;

use anyhow::{Result, bail};
use einmal_app::postgres::PostgresTx;
use einmal_app::{Json, Kafka, Service, handler, store};

async fn book(Json(number): Json<i32>, tx: &mut PostgresTx) -> Result<()> {
    tx.execute("SELECT public.book($1, 'released')", &[&number]).await?;
    Ok(())
}

async fn input_closed() {
    let _ = tokio::task::spawn_blocking(|| std::io::stdin().lines().count()).await;
}

#[tokio::main]
async fn main() -> Result<()> {
    let args: Vec<_> = std::env::args().skip(1).collect();
    match &args[..] {
        [postgres, brokers, topic] => consume(postgres, brokers, topic).await?,
        [side, postgres] if side == "relay" => {
            relay::service(store::postgres(postgres).await?, postgres, "released").await.run_until(input_closed()).await?;
        }
        [side, directory] if side == "operate" => socket::operate(directory.as_ref()).await,
        [side, directory] if side == "open" => {
            let _store = socket::open(directory.as_ref()).await;
            println!("open");
            input_closed().await;
        }
        _ => bail!("usage: released-upgrade POSTGRES BROKERS TOPIC | relay POSTGRES | open DIRECTORY | operate DIRECTORY"),
    }
    Ok(())
}

async fn consume(postgres: &str, brokers: &str, topic: &str) -> Result<()> {
    let consumer = Kafka::from_vars([("KAFKA_BROKERS", brokers)])?.subscribe(topic, topic).order_by_key();
    let service = Service::builder(store::postgres(postgres).await?).consume(consumer, handler(book));
    service.run_until(input_closed()).await?;
    Ok(())
}
