//! Tools for testing Einmal stores, adapters and handlers.
//!
//! - For stores: the [conformance suite](mod@conformance) checks a store against its contract, and the [queue
//!   suite](conformance::queue) checks its queue. [`mutants`] has deliberately broken stores that test the suite
//!   itself.
//! - For adapters: the [conformance suite for sources](sources).
//! - For the database of a transactional step: [`check_step_database`].
//! - For workers and handlers: [`FaultyStore`] injects store faults, [`manual_source`] creates a source that the test
//!   controls, and [`Duplicator`] simulates at-least-once delivery.
//! - For all tests: [`ManualClock`] replaces real time, and [`MemoryDeadLetters`] records dead letters.
//!
//! # Examples
//!
//! ```
//! use einmal::worker::{Worker, WorkerConfig};
//! use einmal::{Context, Delivery, Failure, Idempotent, MemoryStore, Position, Scope, Settings};
//! use einmal_testkit::{MemoryDeadLetters, manual_source};
//! use tokio_util::sync::CancellationToken;
//!
//! async fn book(context: Context) -> Result<(), Failure> {
//!     let cents: u64 = context.json()?;
//!     println!("booked {cents}");
//!     Ok(())
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // Deliver a payment, its duplicate and a poison message, without a broker.
//! let (mut controller, source) = manual_source();
//! for (offset, id, payload) in [(0, "p1", "100"), (1, "p1", "100"), (2, "p2", "not JSON")] {
//!     let delivery = Delivery::new(Position::in_log("payments", 0, offset), Some(payload.into()));
//!     controller.push(delivery.with_headers(vec![("message-id".into(), Some(id.into()))]));
//! }
//! controller.end();
//!
//! let settings = Settings::new(Scope::new("test")?).dead_letters(MemoryDeadLetters::default());
//! let idempotent = Idempotent::new(MemoryStore::default(), book, settings)?;
//! let worker = Worker::new(&idempotent, WorkerConfig::default())?;
//! let summary = worker.run(source, CancellationToken::new()).await?;
//! assert_eq!((summary.ran_ok, summary.duplicate), (1, 1));
//! assert_eq!(controller.settled().len(), 3);
//! # Ok(())
//! # }
//! ```

#![cfg_attr(docsrs, feature(doc_cfg))]

mod clock;
pub mod conformance;
mod dead_letters;
mod duplicator;
mod faulty;
mod manual_source;
pub mod mutants;
pub mod sources;
mod step_database;

pub use clock::{ManualClock, START};
pub use dead_letters::MemoryDeadLetters;
pub use duplicator::{Duplicator, Redelivered};
pub use faulty::{Fault, Faults, FaultyStore, Method};
pub use manual_source::{Handle, ManualAck, ManualSource, Settlement, SourceController, manual_source};
pub use step_database::check_step_database;

/// Items for the macros and for this crate's tests. They are not part of the public API.
#[doc(hidden)]
pub mod __private {
    pub use crate::conformance::erased::{AnyStore, ErasedCase, ErasedHarness};
    pub use crate::conformance::optional::{applies, expect_applies};
}
