//! Opens the usual stores in one call.
//!
//! | function | feature | store | replicas |
//! |---|---|---|---|
//! | `sled(path)` | `sled` | a directory; it needs no server | one |
//! | `fjall(path)` | `fjall` | a directory; it is faster and smaller than sled | one |
//! | `postgres(url)` | `postgres` | PostgreSQL; handlers write through a `PostgresTx` | any number |
//! | `inbox(pool)` | `sqlx-0_9`, `sqlx` (0.8), `sea-orm-1` or `sea-orm-2` | PostgreSQL; handlers write through a transaction of your pool | any number |
//! | `inbox_with(pool, configure)` | the same | the same, with other limits or settings | any number |
//! | `redis(url)` | `redis` | Redis or Valkey; it has no transaction for handlers | any number |
//!
//! For other settings, or for another store, open the store yourself and pass it to
//! [`Service::builder`](crate::Service::builder).

#[cfg(feature = "sled")]
pub use einmal::SledConfig;
pub use einmal::{DedupStore, StoreError};
#[cfg(feature = "postgres")]
pub use einmal_postgres::{inbox, inbox_with};

/// Opens the sled store in the directory `path`, and creates it if it does not exist.
///
/// Only one process can have the store open. It is limited to 128 GiB and by the free space of its disk. When it is
/// full, consumers wait until queues drain or outcomes expire.
///
/// # Errors
/// Fails if the directory is open in another process, is damaged, or can't be written.
#[cfg(feature = "sled")]
pub async fn sled(path: impl AsRef<std::path::Path>) -> anyhow::Result<einmal::SledStore> {
    let opening = open_sled(path.as_ref())?;
    Ok(opening.await?)
}

#[cfg(feature = "sled")]
fn open_sled(path: &std::path::Path) -> anyhow::Result<Opening<einmal::SledStore>> {
    Ok(Box::pin(einmal::SledStore::open(embedded_config(path)?)))
}

/// Opens the fjall store in the directory `path`, and creates it if it does not exist.
///
/// Only one process can have the store open. It is limited to 128 GiB and to about half the space on its disk, because
/// it frees space by copying. When it is full, consumers wait until queues drain or outcomes expire.
///
/// # Errors
/// Fails if the directory is open in another process, is damaged, or can't be written.
#[cfg(feature = "fjall")]
pub async fn fjall(path: impl AsRef<std::path::Path>) -> anyhow::Result<einmal::FjallStore> {
    let opening = open_fjall(path.as_ref())?;
    Ok(opening.await?)
}

#[cfg(feature = "fjall")]
fn open_fjall(path: &std::path::Path) -> anyhow::Result<Opening<einmal::FjallStore>> {
    Ok(Box::pin(einmal::FjallStore::open(embedded_config(path)?)))
}

/// The future is boxed so that it is compiled in this crate, instead of in the user's.
#[cfg(any(feature = "sled", feature = "fjall"))]
type Opening<S> = std::pin::Pin<Box<dyn Future<Output = Result<S, einmal::StoreError>> + Send + Sync>>;

/// The size limit carries several hundred messages a second on sled for the default retention of eight days.
#[cfg(any(feature = "sled", feature = "fjall"))]
fn embedded_config<E: einmal::store::embedded::Engine>(
    path: &std::path::Path,
) -> Result<einmal::store::embedded::EmbeddedConfig<E>, einmal::InvalidSetting> {
    let builder = einmal::store::embedded::EmbeddedConfig::builder(path);
    builder.max_bytes(128 << 30).build()
}

/// Connects to the PostgreSQL database at `url`, and creates or updates the schema `einmal` if the role may do so.
///
/// # Errors
/// Fails if the address is invalid, the server is unreachable, or the schema is missing and can't be created.
#[cfg(feature = "postgres")]
pub async fn postgres(url: impl Into<String>) -> anyhow::Result<einmal_postgres::PostgresStore> {
    Ok(einmal_postgres::PostgresStore::migrate_and_connect(einmal_postgres::PostgresConfig::new(url)?)
        .await?)
}

/// Connects to the Redis or Valkey server at `url`.
///
/// # Errors
/// Fails if the address is invalid, the server is unreachable, or its settings would lose outcomes.
#[cfg(feature = "redis")]
pub async fn redis(url: impl AsRef<str>) -> anyhow::Result<einmal_redis::RedisStore> {
    Ok(einmal_redis::RedisStore::connect(einmal_redis::RedisConfig::new(url)?).await?)
}
