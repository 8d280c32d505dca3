//! Measures what a service without traffic costs PostgreSQL, as its consumers grow in number.
//!
//! The consumers are fed by the program's own loop, because a broker adds nothing to the database's load. They have the
//! lease and the durable retries of a broker's consumer.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use einmal::{Delivery, Policy, Position};
use einmal_app::{Consumer, DurableRetries, Json, Service, handler, store};
use einmal_bench::postgres::Server;
use einmal_bench::{now, process};
use einmal_services::postgres::drop_schema_sql;
use sqlx::{PgPool, PgTransaction};

/// The first retries follow each other quickly. After this time, only the probes for the end of an outage remain.
const WARM_UP: Duration = Duration::from_secs(60);
const TOTALS: &str = "SELECT sum(calls)::float8, sum(rows)::float8 FROM pg_stat_statements";

async fn fail(
    Json(_): Json<serde_json::Map<String, serde_json::Value>>,
    _: &mut PgTransaction<'static>,
) -> Result<()> {
    bail!("a dependency has failed")
}

pub(crate) async fn run(dir: &Path, period: Duration) -> Result<()> {
    let server = Server::start_with(dir, &["shared_preload_libraries=pg_stat_statements"])?;
    server.client().await?.batch_execute("CREATE EXTENSION pg_stat_statements").await?;
    println!("{}\n", server.describe().await?);
    println!("| No traffic; each consumer has | Consumers | Statements/s | Rows/s | Database, % of a core |");
    println!("|---|---|---|---|---|");
    for (has_retry, name) in [(false, "one dead letter"), (true, "also one retrying message")] {
        for consumers in [3, 30] {
            let [statements, rows, cpu] = Box::pin(measure(&server, consumers, has_retry, period)).await?;
            println!("| {name} | {consumers} | {statements:.0} | {rows:.0} | {:.1} |", 100.0 * cpu);
        }
    }
    Ok(())
}

/// Returns the statements, the rows and the server's CPU seconds, each per second.
async fn measure(server: &Server, consumers: usize, has_retry: bool, period: Duration) -> Result<[f64; 3]> {
    let (client, pid) = (server.client().await?, server.pid()?);
    client.batch_execute(&drop_schema_sql("einmal")).await?;
    let mut service = Service::builder(store::inbox(PgPool::connect(&server.address()).await?).await?);
    let (policy, mut processors) = (Policy::builder().lease(Duration::from_secs(30)).build()?, Vec::new());
    for number in 0..consumers {
        let (consumer, processor) = Consumer::from_loop(format!("consumer-{number}"));
        let consumer = consumer.id_at("/id").policy(policy).durable_retries(DurableRetries::default());
        service = service.consume(consumer, handler(fail));
        processors.push(processor);
    }
    let totals = async || {
        let row = client.query_one(TOTALS, &[]).await?;
        anyhow::Ok((now(), row.get::<_, f64>(0), row.get::<_, f64>(1), process::family_cpu_seconds(pid)))
    };
    let rates = async {
        // A message that is not JSON becomes a dead letter.
        let payloads = ["unreadable"].into_iter().chain(has_retry.then_some(r#"{"id":"1"}"#));
        for (offset, payload) in (0..).zip(payloads) {
            for processor in &processors {
                let delivery = Delivery::new(Position::in_log("topic", 0, offset), Some(payload.into()));
                processor.process(delivery.with_key(Some("key".into()))).await?;
            }
        }
        tokio::time::sleep(if has_retry { WARM_UP } else { WARM_UP / 10 }).await;
        let first = totals().await?;
        tokio::time::sleep(period).await;
        let last = totals().await?;
        let seconds = (last.0 - first.0).as_secs_f64();
        anyhow::Ok([last.1 - first.1, last.2 - first.2, last.3 - first.3].map(|total| total / seconds))
    };
    let (_, running) = service.start().await?;
    running.run_until(Box::pin(rates)).await?
}
