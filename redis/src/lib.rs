//! A Redis and Valkey store for Einmal, which any number of processes can share. It supports standalone servers,
//! Sentinel and Cluster.
//!
//! ```no_run
//! use einmal::{Context, Delivery, Failure, Idempotent, Position, Scope, Settings};
//! use einmal_redis::{RedisConfig, RedisStore};
//! use tokio_util::sync::CancellationToken;
//!
//! async fn handle(context: Context) -> Result<(), Failure> {
//!     println!("{} bytes, attempt {}", context.payload().len(), context.attempt());
//!     Ok(())
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let store = RedisStore::connect(RedisConfig::new("redis://localhost:6379")?).await?;
//!     let idempotent = Idempotent::new(store, handle, Settings::new(Scope::new("ledger")?))?;
//!
//!     // The second delivery is a duplicate, so the handler does not run again.
//!     let delivery = Delivery::new(Position::in_queue("payments"), Some("100".into()))
//!         .with_headers(vec![("message-id".into(), Some("payment-1".into()))]);
//!     for _ in 0..2 {
//!         println!("{:?}", idempotent.process(&delivery, &CancellationToken::new()).await);
//!     }
//!     Ok(())
//! }
//! ```
//!
//! The store requires Redis 7.2 or Valkey 8, started as
//! `redis-server --appendonly yes --appendfsync always --maxmemory-policy noeviction`. An outcome is
//! confirmed only after `WAITAOF` has reported it as durable. `docs/operations/redis.md` in the repository describes
//! what a crash or a failover can lose under each setting.
//!
//! # Features
//!
//! | feature | default | enables |
//! |---|---|---|
//! | `tls` | no | `rediss://` addresses, through rustls and ring |

#![cfg_attr(docsrs, feature(doc_cfg))]

// Start reading at `store`. The other main modules are:
// - `scripts` assembles the Lua scripts, one per operation.
// - `record`, `queue` and `steps` encode the scripts' arguments and decode their replies.
// - `client` routes each call to its server.
mod address;
mod batch;
mod claim;
mod client;
mod config;
mod expire;
mod keys;
mod list;
pub mod names;
mod queue;
mod record;
mod scripts;
mod steps;
mod store;

pub use client::doctor::check;
pub use config::{Placement, RedisConfig, RedisConfigBuilder};
pub use store::RedisStore;
