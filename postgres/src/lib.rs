//! Einmal on PostgreSQL: any number of workers share one store, and a handler's own writes are one transaction with its
//! outcome.
//!
//! # One store for many workers
//! A [`PostgresStore`] goes wherever a store does. Call [`migrate`] once before, or have an administrator run the SQL of
//! [`migrations`].
//!
//! ```no_run
//! use einmal::{Context, Failure, Idempotent, Scope, Settings};
//! use einmal_postgres::{PostgresConfig, PostgresStore, migrate};
//!
//! async fn book(context: Context) -> Result<(), Failure> {
//!     println!("{} bytes, attempt {}", context.payload().len(), context.attempt());
//!     Ok(())
//! }
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let config = PostgresConfig::new("postgres://app@localhost/shop")?;
//! migrate(&config).await?;
//! let store = PostgresStore::connect(config).await?;
//! let idempotent = Idempotent::new(store, book, Settings::new(Scope::new("ledger")?))?;
//! # Ok(())
//! # }
//! ```
//!
//! # The inbox: exactly once in this database
//! A [`TxHandler`](einmal::TxHandler) writes through a [`PostgresTx`]. What it wrote is committed together with the
//! outcome, or not at all: nothing of it can be lost or doubled, whatever dies when.
//!
//! ```no_run
//! use einmal::{Context, Failure, Idempotent, Reply, Scope, Settings, TxHandler};
//! use einmal_postgres::{PostgresStore, PostgresTx};
//!
//! struct Book;
//!
//! #[async_trait::async_trait]
//! impl TxHandler<PostgresStore> for Book {
//!     async fn handle(&self, context: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
//!         let amount: i64 = context.json()?;
//!         tx.execute("INSERT INTO ledger (amount) VALUES ($1)", &[&amount]).await?;
//!         Ok(Reply::none())
//!     }
//! }
//!
//! # fn example(store: PostgresStore) -> Result<(), Box<dyn std::error::Error>> {
//! let idempotent = Idempotent::in_tx(store, Book, Settings::new(Scope::new("ledger")?))?;
//! # Ok(())
//! # }
//! ```
//!
//! # The queue
//! What handlers [send](einmal::outbox) waits in tables of the same schema, and [relays](einmal::relay) in any process share
//! it. [`migrate`] makes them too; their SQL is that of [`queue_migrations`]. A program that only writes puts its messages into
//! its own transaction with [`PostgresStore::push_in`].
//!
//! # What holds
//! - Time is the server's: no clock of a worker matters.
//! - Outcomes are committed with `synchronous_commit = on`, or `remote_apply` if you have set that. So are claims, unless
//!   [`PostgresConfigBuilder::durable_claims`] is off. A claim waits at most 100 ms for another transaction, and then
//!   says that the key is in progress.
//! - No handler can take the connections that claims and renewals go over.
//! - After a failover or switchover the pool finds the server that takes writes, if the address names all of them.
//! - Through PgBouncer in its mode `transaction`: see [`PostgresConfigBuilder::pooler`].
//!
//! # What to keep in mind
//! A lease that ended unreleased after its handler had started counts as an interruption, for a shared store can't tell a
//! death from a lost lease. PostgreSQL 14 or later is needed.
//!
//! # Features
//! | feature | what |
//! |---|---|
//! | `tls` | addresses with `sslmode=require`, by rustls; off by default |
//! | `sqlx-0_8`, `sqlx-0_9` | an [`Inbox`] on a `sqlx::PgPool` of that version |
//! | `diesel-async` | an [`Inbox`] on a pool of diesel-async 0.10 |

mod cancel;
mod address;
mod single_key;
mod batch;
mod begin;
mod bulk;
mod claim;
mod commit;
mod config;
mod data_loss;
mod suspects;
mod durability;
mod error;
mod group_commit;
mod inbox;
mod list;
mod monitor;
mod pool;
mod queue;
mod record;
mod capacity;
mod schema;
mod sequences;
mod server;
mod session;
mod settle;
mod store;
mod tls;
mod tx;

pub use config::{PostgresConfig, PostgresConfigBuilder};
pub use einmal::{Password, Tls};
pub use error::store_error;
#[cfg(feature = "diesel-async")]
pub use inbox::diesel::{DieselPool, DieselTx};
pub use inbox::{ClientError, Inbox, TxPool};
pub use schema::additive::{AdditiveMigration, additive_migrations};
pub use schema::{Migration, migrate, migrations, queue_migrations};
pub use store::PostgresStore;
pub use tx::PostgresTx;

/// The client, whose types stand in this crate's.
pub use tokio_postgres;
