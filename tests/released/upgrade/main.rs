//! The counterpart of the service in `rolling_upgrade.rs`, which `upgrade.sh` builds with the code of the last release.
//! It shuts down when its standard input is closed.

use anyhow::{Result, bail};
use einmal_app::postgres::PostgresTx;
use einmal_app::{Json, Kafka, Service, handler, store};

async fn book(Json(number): Json<i32>, tx: &mut PostgresTx) -> Result<()> {
    tx.execute("SELECT public.book($1, 'released')", &[&number]).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let args: Vec<_> = std::env::args().collect();
    let [_, postgres, brokers, topic] = &args[..] else {
        bail!("usage: released-upgrade POSTGRES BROKERS TOPIC")
    };
    let consumer = Kafka::from_vars([("KAFKA_BROKERS", brokers)])?.subscribe(topic, topic).order_by_key();
    let closed = tokio::task::spawn_blocking(|| std::io::stdin().lines().count());
    let service = Service::builder(store::postgres(postgres).await?).consume(consumer, handler(book));
    service.run_until(async { drop(closed.await) }).await?;
    Ok(())
}
