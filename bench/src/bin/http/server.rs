//! The server of one cell, in a process of its own: the handler bare, or behind the layer.

use std::env::var;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use axum::Router;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::{get, post};
use bytes::Bytes;
use clap::ValueEnum;
use einmal::{DedupStore, MemoryStore, SledConfig, SledStore};
use einmal_bench::process::{cpu, memory};
use einmal_bench::redis::{ByHand, Floor};
use einmal_bench::witness::Witness;
use einmal_http::{Accept, Accepting, IdempotencyLayer, Respond};
use einmal_postgres::{PostgresConfig, PostgresStore, migrate};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::Service;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

/// Keys that a cell can have: none gets near to it in its time.
const KEYS: u64 = 64 << 20;

/// Names the cell's own Redis to its server.
pub(crate) const REDIS: &str = "EINMAL_BENCH_REDIS";

/// What answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Subject {
    /// axum and the handler.
    Bare,
    /// The same behind the layer, on a store in memory.
    Memory,
    /// On sled, `Fsync`.
    Sled,
    /// On fjall, `Fsync`.
    Fjall,
    /// On PostgreSQL.
    Postgres,
    /// On Redis.
    Redis,
    /// The handler between `SET NX` and `SET` of the bare client. It keeps no fingerprint, and has only fresh keys.
    RedisByHand,
    /// The same between the smallest scripts, with `WAITAOF` and the store's two connections.
    RedisFloor,
}

impl Subject {
    pub(crate) const fn what(self) -> &'static str {
        match self {
            Self::Bare => "the handler bare",
            Self::Memory => "behind the layer, memory",
            Self::Sled => "behind the layer, sled, durable against power loss",
            Self::Fjall => "behind the layer, fjall, durable against power loss",
            Self::Postgres => "behind the layer, PostgreSQL",
            Self::Redis => "behind the layer, Redis; ÷ by hand",
            Self::RedisByHand => "between two writes to Redis by hand",
            Self::RedisFloor => "between the smallest scripts; ÷ by hand",
        }
    }

    pub(crate) const fn is_on_redis(self) -> bool {
        matches!(self, Self::Redis | Self::RedisByHand | Self::RedisFloor)
    }

    pub(crate) const fn is_built(self) -> bool {
        !matches!(self, Self::Fjall) || cfg!(feature = "fjall")
    }
}

/// What a payment is in its request, and in its answer.
#[derive(Debug, Serialize, Deserialize)]
struct Payment<'a> {
    payment: &'a str,
    amount: u64,
    currency: &'a str,
}

/// What the server has done so far.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Done {
    pub(crate) handled: u64,
    pub(crate) unique: u64,
    pub(crate) cpu_seconds: Option<f64>,
    pub(crate) rss_kib: Option<u64>,
}

/// Serves until it is killed.
pub(crate) async fn serve(subject: Subject, accepts: bool, dir: &Path) -> Result<()> {
    let witness = Arc::new(Witness::new(KEYS)?);
    let (handling, asked) = (Arc::clone(&witness), witness);
    let pay = post(move |order: Bytes| std::future::ready(pay(&handling, &order)));
    let app = Router::new().route("/payments", pay);
    let app = match subject {
        Subject::Bare => app,
        Subject::Memory => behind(app, accepts, MemoryStore::default())?,
        Subject::Sled => behind(app, accepts, SledStore::open(SledConfig::new(dir.join("store"))?).await?)?,
        #[cfg(feature = "fjall")]
        Subject::Fjall => {
            let config = einmal::FjallConfig::new(dir.join("store"))?;
            behind(app, accepts, einmal::FjallStore::open(config).await?)?
        }
        #[cfg(not(feature = "fjall"))]
        Subject::Fjall => anyhow::bail!("fjall needs the feature of that name"),
        Subject::Postgres => behind(app, accepts, PostgresStore::connect(postgres()?).await?)?,
        Subject::Redis => behind(app, accepts, RedisStore::connect(RedisConfig::new(var(REDIS)?)?).await?)?,
        Subject::RedisByHand | Subject::RedisFloor => {
            let redis = match subject {
                Subject::RedisFloor => Writes::Floor(Floor::connect(&var(REDIS)?).await?),
                _ => Writes::Bare(ByHand::connect(&var(REDIS)?).await?),
            };
            let witness = Arc::clone(&asked);
            let pay = move |headers: HeaderMap, order: Bytes| async move {
                pay_by_hand(&redis, &witness, &headers, &order)
                    .await
                    .map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
            };
            Router::new().route("/payments", post(pay))
        }
    };
    let done = get(move || {
        let (handled, unique) = (asked.handled(), asked.unique());
        let done = Done { handled, unique, cpu_seconds: cpu(), rss_kib: memory("VmRSS") };
        std::future::ready(serde_json::to_string(&done).unwrap_or_default())
    });
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", listener.local_addr()?);
    Ok(axum::serve(listener, app.route("/done", done)).await?)
}

fn pay(witness: &Witness, order: &[u8]) -> axum::response::Response {
    let Ok(payment) = serde_json::from_slice::<Payment<'_>>(order) else {
        return StatusCode::BAD_REQUEST.into_response();
    };
    witness.handle(payment.payment.as_bytes(), order);
    let receipt = serde_json::to_vec(&payment).unwrap_or_default();
    (StatusCode::CREATED, [(header::CONTENT_TYPE, "application/json")], receipt).into_response()
}

#[derive(Clone)]
enum Writes {
    Bare(ByHand),
    Floor(Floor),
}

async fn pay_by_hand(
    redis: &Writes,
    witness: &Witness,
    headers: &HeaderMap,
    order: &[u8],
) -> Result<axum::response::Response> {
    let key = headers.get("idempotency-key").context("no key")?.to_str()?;
    let is_new = match redis {
        Writes::Bare(redis) => redis.claim(key).await?,
        Writes::Floor(floor) => floor.claim(key.to_owned()).await?,
    };
    anyhow::ensure!(is_new, "a repeat");
    let (head, body) = pay(witness, order).into_parts();
    let body = axum::body::to_bytes(body, usize::MAX).await?;
    match redis {
        Writes::Bare(redis) => redis.complete(key, &body).await?,
        Writes::Floor(floor) => anyhow::ensure!(floor.complete(key.to_owned(), &body).await?, "no claim"),
    }
    Ok((head, body).into_response())
}

fn behind(app: Router, accepts: bool, store: impl DedupStore) -> Result<Router> {
    let builder = IdempotencyLayer::builder(store).unscoped();
    if !accepts {
        return Ok(app.layer(builder.build()?));
    }
    let accept = Accept::new("payments", "/operations").respond(Respond::AtOnce);
    let Accepting { routes, operations, worker, .. } =
        builder.build_accepting(accept, |layer| app.layer(layer))?;
    tokio::spawn(async move {
        if let Err(error) = Box::pin(worker.run(CancellationToken::new())).await {
            eprintln!("the worker has ended: {error}");
        }
    });
    Ok(routes.nest_service("/operations", operations))
}

const SCHEMA: &str = "einmal_bench_http";

fn postgres() -> Result<PostgresConfig> {
    let address = Service::Postgres.address().context("PostgreSQL has no address")?;
    Ok(PostgresConfig::builder(address).schema(SCHEMA).build()?)
}

/// Takes the tables away that a cell on PostgreSQL has left, and makes new ones if there is another to come.
pub(crate) async fn clean(another: bool) -> Result<()> {
    let address = Service::Postgres.address().context("PostgreSQL has no address")?;
    let (client, connection) =
        einmal_postgres::tokio_postgres::connect(&address, einmal_postgres::tokio_postgres::NoTls).await?;
    let connection = tokio::spawn(connection);
    client.batch_execute(&format!("DROP SCHEMA IF EXISTS {SCHEMA} CASCADE")).await?;
    drop(client);
    connection.await??;
    if another {
        migrate(&postgres()?).await?;
    }
    Ok(())
}
