//! Einmal's store on Redis and Valkey: standalone, Sentinel or Cluster. Any number of processes share it.
//!
//! ```no_run
//! use einmal_redis::{RedisConfig, RedisStore};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let store = RedisStore::connect(RedisConfig::new("redis://localhost:6379")?).await?;
//! # Ok(())
//! # }
//! ```
//!
//! It needs Redis 7.2 or Valkey 8, with `appendonly yes` and `maxmemory-policy noeviction`. An outcome is answered only once
//! `WAITAOF` has vouched for it. What a crash and a failover can lose under each setting is in the repository's
//! `docs/redis.md`.
//!
//! # Features
//!
//! | feature | default | what |
//! |---|---|---|
//! | `tls` | no | `rediss://`, by rustls and ring |

// Begin at `store`. A verb is one of the `scripts`, whose arguments and answers `record` and `queue` write and read. The
// `client` takes it to its server.
mod address;
mod claim;
mod client;
mod config;
mod keys;
mod list;
pub mod names;
mod queue;
mod record;
mod scripts;
mod store;
mod batch;

pub use config::{Placement, RedisConfig, RedisConfigBuilder};
pub use store::RedisStore;
