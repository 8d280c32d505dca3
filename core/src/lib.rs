//! Idempotent message consumers for at-least-once queues: the handler's effect happens once, the stored
//! outcome answers every repeat, and nothing is settled before its outcome is durable.
//!
//! # Three ways in
//!
//! **You consume from a broker**: take its adapter, such as `einmal-kafka`. It joins a broker's deliveries to
//! the [`Worker`](worker::Worker) of this crate.
//!
//! **You have a consumer loop**: give each delivery to [`Idempotent::process`], and settle it if, and only
//! if, the answer is [`Disposition::Settle`].
//!
//! **You have a piece of code that must not run twice**: [`Idempotent::run`].
//!
//! ```
//! use einmal::{Answer, DedupKey, Idempotent, MemoryStore, MessageId, RunError, Scope, Settings};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let scope = Scope::new("billing")?;
//! let once = Idempotent::without_handler(MemoryStore::default(), Settings::new(scope.clone()))?;
//! let key = DedupKey::new(scope, MessageId::new("invoice-4711")?);
//!
//! let charge = || async { Ok::<_, std::io::Error>("receipt 1".to_owned()) };
//! assert_eq!(once.run(&key, None, charge).await?, Answer::Ran("receipt 1".to_owned()));
//!
//! // The repeat gets the first run's result, and its own code is not run.
//! let again = || async { Ok::<_, std::io::Error>("receipt 2".to_owned()) };
//! assert_eq!(once.run(&key, None, again).await?, Answer::Replayed("receipt 1".to_owned()));
//! # Ok(())
//! # }
//! ```
//!
//! A handler of messages is an async function of a [`Context`]:
//!
//! ```
//! use bytes::Bytes;
//! use einmal::{Context, Delivery, Disposition, Failure, Idempotent, MemoryStore, Position, Scope, Settings};
//! use tokio_util::sync::CancellationToken;
//!
//! async fn book(context: Context) -> Result<(), Failure> {
//!     let amount: u64 = context.json()?; // no JSON: rejected, never tried again
//!     println!("{amount} under {}", context.downstream_key("book", 64)?);
//!     Ok(())
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let idempotent = Idempotent::new(MemoryStore::default(), book, Settings::new(Scope::new("ledger")?))?;
//! let delivery = Delivery::new(Position::in_log("payments", 0, 7), Some(Bytes::from_static(b"100")))
//!     .with_headers(vec![("message-id".into(), Some(Bytes::from_static(b"evt-1")))]);
//!
//! let disposition = idempotent.process(&delivery, &CancellationToken::new()).await;
//! assert!(matches!(disposition, Disposition::Settle(_)));
//! # Ok(())
//! # }
//! ```
//!
//! # What is kept where
//!
//! A [`DedupStore`] remembers claims and outcomes; [`MemoryStore`] is the reference, `SledStore` (feature
//! `sled`, on by default) and `FjallStore` (feature `fjall`) are durable and embedded. With a
//! [`TransactionalStore`] a [`TxHandler`] writes in the outcome's own transaction, and its effect happens
//! exactly once.
//!
//! What a handler [sends](outbox) is stored with its outcome, and a [relay] delivers it. Work that no broker carries waits in
//! the store as [jobs].
//!
//! What is guaranteed when, how to choose a store and how to run a worker: the repository has a page for each
//! topic under `docs`.
//!
//! # Features
//!
//! | feature | default | what |
//! |---|---|---|
//! | `sled` | yes | the embedded store on sled |
//! | `fjall` | no | the embedded store on fjall |

// The modules by layer, lowest first. A module may only use its own layer and those before it; see ARCHITECTURE.md.

// Base
mod activity;
mod cancellation;
mod clock;
mod error;
mod health;
mod metric;
pub mod names;

// Model
pub mod claim;
pub mod connect;
mod dead_letter;
mod message;
mod mode;
mod outcome;
mod policy;
mod unwind;

// Storage
pub mod store;

// Processing
mod flow;
mod handler;
mod idempotent;
pub mod outbox;
mod queue_format;
mod settings;

// Operations
pub mod operator;

// Runtime
pub mod jobs;
pub mod relay;
pub mod worker;

/// For adapters: how Einmal reads a payload as JSON.
#[doc(hidden)]
pub mod json {
    pub use crate::message::fingerprint::Canonicalizer;
    pub use crate::message::payload::{has_mark, hidden_json, read, without_mark};
}

pub use clock::{Clock, SystemClock, Timestamp};
pub use connect::{Password, Tls};
pub use dead_letter::{DeadLetter, DeadLetterError, DeadLetterReason, DeadLetters};
pub use error::{ErrorChain, InvalidSetting, StoreError, StoreErrorKind};
pub use flow::Observed;
pub use flow::disposition::{Disposition, Later, Settled, Unsettled};
pub use handler::{
    Answers, BatchHandler, BatchTxHandler, Batched, BatchedInTx, Context, Effect, Failure, Handler, InTx,
    Recovered, Reply, Run, TxHandler,
};
pub use idempotent::{Answer, Idempotent, RunError};
pub use message::delivery::{Delivery, Header, KeptOriginal, Position};
pub use message::fingerprint::{CustomFingerprint, Fingerprint, FingerprintPolicy};
pub use message::id::{DedupKey, InvalidId, MAX_LEN, MAX_PREFIX_LEN, MessageId, Scope};
pub use message::identify::{
    CustomId, Decode, IdSource, Identify, LookupId, MissingIdPolicy, NoId, NotNow, Tombstones, Undecoded,
};
pub use message::origin::Origin;
pub use mode::{Mode, ModeSwitch};
pub use outcome::{FailReason, Failed, MAX_REASON_LEN, Outcome, StoredResult};
pub use policy::{Backoff, OnLate, OnUnknown, Policy, PolicyBuilder};
pub use settings::Settings;
#[cfg(any(feature = "sled", feature = "fjall"))]
pub use store::embedded::{Durability, Exported, Imported, Incomplete, Reset, Verified};
#[cfg(feature = "fjall")]
pub use store::fjall::{FjallConfig, FjallConfigBuilder, FjallStore, FjallTx, FjallView};
pub use store::memory::{MemoryConfig, MemoryStore};
#[cfg(feature = "sled")]
pub use store::sled::{SledConfig, SledConfigBuilder, SledStore, SledTx, SledView};
pub use store::transactional::{TransactionalStore, TxAnswer};
pub use store::{Capabilities, DedupStore, DedupStoreExt, Purged, Stats};
