//! The statements of [`pgbench`](crate::pgbench) through the driver that the store has: what this takes longer than
//! `pgbench` is the driver's, and no store of ours can be without it.

use std::time::Duration;

use anyhow::{Result, ensure};
use einmal_bench::{now, rate};
use tokio::task::JoinSet;

use einmal_bench::postgres::Server;

const INSERT: &str = "INSERT INTO bare VALUES (md5($1::bigint::text), 0, now(), NULL) ON CONFLICT DO NOTHING";
const UPDATE: &str = "UPDATE bare SET state = 1, at = now() WHERE key = md5($1::bigint::text)";
const SELECT: &str = "SELECT state, at, result FROM bare WHERE key = md5($1::bigint::text)";

/// How many a second: of pairs, or of looks at one of the first `known`.
pub(crate) async fn run(server: &Server, clients: usize, seconds: u64, known: Option<u64>) -> Result<f64> {
    let (began, time) = (now(), Duration::from_secs(seconds));
    let mut callers = JoinSet::new();
    for _ in 0..clients {
        let client = server.client().await?;
        callers.spawn(async move {
            let insert = client.prepare(INSERT).await?;
            let (update, select) = (client.prepare(UPDATE).await?, client.prepare(SELECT).await?);
            let mut count = 0;
            while began.elapsed() < time {
                if let Some(known) = known {
                    let id = i64::try_from(rand::random_range(1..=known))?;
                    ensure!(
                        client.query(&select, &[&id]).await?.len() == 1,
                        "a key that is done is not there"
                    );
                } else {
                    let id = rand::random_range(1_000_000_000..i64::MAX);
                    client.execute(&insert, &[&id]).await?;
                    ensure!(client.execute(&update, &[&id]).await? == 1, "a new key is not there");
                }
                count += 1;
            }
            anyhow::Ok(count)
        });
    }
    let mut count = 0;
    while let Some(caller) = callers.join_next().await {
        count += caller??;
    }
    Ok(rate(count, began.elapsed().as_secs_f64()))
}
