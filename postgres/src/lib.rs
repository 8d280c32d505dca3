//! A PostgreSQL store for Einmal. Any number of workers can share it, and a handler's own writes can commit in the
//! same transaction as its outcome.
//!
//! # One store for many workers
//! A [`PostgresStore`] can be used wherever Einmal takes a store. Call [`migrate`] once beforehand, or have an
//! administrator run the SQL from [`migrations`], [`queue_migrations`] and [`additive_migrations`].
//!
//! ```no_run
//! use einmal::{Context, Delivery, Failure, Idempotent, Position, Scope, Settings};
//! use einmal_postgres::{PostgresConfig, PostgresStore, migrate};
//! use tokio_util::sync::CancellationToken;
//!
//! async fn handle(context: Context) -> Result<(), Failure> {
//!     println!("{} bytes, attempt {}", context.payload().len(), context.attempt());
//!     Ok(())
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let config = PostgresConfig::new("postgres://app@localhost/shop")?;
//!     migrate(&config).await?;
//!     let store = PostgresStore::connect(config).await?;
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
//! # The inbox: exactly once in this database
//! A [`TxHandler`](einmal::TxHandler) writes through a [`PostgresTx`]. Its writes are committed together with the
//! outcome or not at all, so no crash can lose or duplicate them.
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
//! Messages that handlers [send](einmal::outbox) wait in tables in the same schema, where [relays](einmal::relay) in
//! any process can take them. A program that only produces messages adds them to its own transaction with
//! [`PostgresStore::push_in`].
//!
//! Each destination has 16 shards, by ordering key, so more than 16 relays add no throughput. A relay on a clone of
//! the sender's store is woken immediately. Other relays poll every 5 ms under load, and once a second when idle.
//! `LISTEN` and `NOTIFY` are not used. Relays have no cursor, so messages that commit late are still delivered, and an
//! open transaction delays no other writer.
//!
//! # Guarantees
//! - All times come from the server's clock. The workers' clocks do not matter.
//! - Outcomes are committed with `synchronous_commit = on`, or `remote_apply` if you have set that. So are claims,
//!   unless [`PostgresConfigBuilder::durable_claims`] is off. A claim waits at most 100 ms for another transaction,
//!   and then reports the key as in progress.
//! - Handlers cannot exhaust the connections that claims and renewals use.
//! - After a failover or switchover, the pool finds the new primary if the address lists all servers.
//! - Connection poolers are detected, and work in `transaction` mode too: see [`PostgresConfigBuilder::pooler`].
//!
//! # Limitations
//! A lease that expires after its handler has started counts as an interrupted attempt, because a shared store cannot
//! distinguish a crashed process from one that failed to renew its lease.
//!
//! PostgreSQL 14 or later is required.
//!
//! # Features
//! | feature | enables |
//! |---|---|
//! | `tls` | addresses with `sslmode=require`, through rustls; off by default |
//! | `sqlx-0_8`, `sqlx-0_9` | an [`Inbox`] on a `sqlx::PgPool` of that version |
//! | `sea-orm-1`, `sea-orm-2` | an [`Inbox`] on a `sea_orm::DatabaseConnection` of that version |
//! | `diesel-async` | an [`Inbox`] on a diesel-async 0.10 pool |

#![cfg_attr(docsrs, feature(doc_cfg))]

mod access;
mod address;
mod bad_data;
mod batch;
mod begin;
mod bulk;
mod cancel;
mod capacity;
mod check;
mod claim;
mod commit;
mod config;
mod data_loss;
mod durability;
mod early_expiry;
mod error;
mod group_commit;
mod handler_error;
mod handler_rollback;
mod heartbeat;
mod identity;
mod inbox;
mod isolation;
mod list;
mod monitor;
mod optional;
mod pipeline;
mod pool;
mod pool_password;
mod pooler;
mod purge;
mod queue;
mod record;
mod row_security;
mod schema;
mod sequences;
mod server;
mod server_guard;
mod session;
mod settle;
mod shared_tx;
mod silence;
mod single_key;
mod single_write;
mod stale;
mod steps;
mod store;
mod suspects;
mod tls;
mod tx;
mod vacuum;

/// Items for Einmal's own crates. They are not part of the public API, and can change in any release.
#[doc(hidden)]
pub mod __private {
    pub use crate::durability::COMMIT_LEVEL;
    pub use crate::error::{ErrorClass, error_class_of_sqlstate};
    pub use crate::handler_error::redacted_text;
    pub use crate::server::{CLIENT_CHECK_INTERVAL, NEEDS_CLIENT_CHECK};
    pub use crate::silence::{find_hanging_commit, responds};
    pub use crate::stale::{STALE_PLAN, StaleStatements, end_session, has_older_statements, may_be_stale};
}

pub use bad_data::reject_bad_data;
pub use check::check;
pub use config::{PostgresConfig, PostgresConfigBuilder};
pub use einmal::{Password, Tls};
pub use error::store_error;
#[cfg(feature = "diesel-async")]
pub use inbox::diesel::{DieselPool, DieselTx};
pub use inbox::{ClientError, Inbox, TxPool, inbox, inbox_with};
pub use isolation::Isolation;
pub use schema::additive::{AdditiveMigration, additive_migrations};
pub use schema::{Migration, migrate, migrations, queue_migrations};
pub use store::PostgresStore;
pub use tx::PostgresTx;

/// The PostgreSQL client, re-exported because its types appear in this crate's API.
pub use tokio_postgres;
