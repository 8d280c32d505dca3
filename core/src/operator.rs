//! For those who run Einmal: see what stands in a store, and put dead letters back safely.
//!
//! The program `einmal` and the page of `einmal-admin` are made of this. It works beside running workers.
//!
//! ```
//! use einmal::MemoryStore;
//! use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let operator = Operator::new(MemoryStore::default());
//! let selection = operator.select(&Filter { reason: Some("attempts".into()), ..Filter::default() }).await?;
//! let options = RedriveOptions::default();
//! println!("{} would run", operator.preview(&selection, &options).await?.run);
//! operator.redrive(&selection, &options, &Actor::new("ada", "the bug is fixed")).await?;
//! # Ok(())
//! # }
//! ```
//!
//! Ids, reasons and headers in what it answers are users' text. Whoever shows them must escape them, and spell out what
//! [can't be seen](is_unseen).

// `overview`, `workers`, `keys` and `letters` look. A `selection` of letters goes to `redrive` or `archive`. `collect` brings
// letters from a broker, and `audit` says who did what. What has to be remembered for all that is in `tables` and `markers`.
mod archive;
mod audit;
mod collect;
mod keys;
mod dead_letters;
mod markers;
mod overview;
pub(crate) mod redrive;
mod selection;

mod text;
pub(crate) mod workers;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::clock::{Clock, SystemClock, Timestamp};
use crate::error::{InvalidSetting, StoreError};
use crate::store::DedupStore;
use crate::store::queue::QueueStore;
use crate::store::timed::{ADMIN_TIMEOUT, TimedStore};

pub use audit::{Actor, AuditEntry};
pub use collect::{Collected, Reading};
pub use keys::{Decided, Decision, Key, KeyHistory, KeyPage};
pub use dead_letters::{Group, Letter, LetterKind};
pub use overview::{Overview, Queue};
pub use redrive::{Preview, Redrive, RedriveCounts, RedriveOptions, RedriveState, Started};
pub use selection::{Filter, MAX_SELECTION, Selection};
pub use text::is_unseen;
pub use workers::Report;

/// So many calls for single keys and letters are under way at once.
const CONCURRENCY: usize = 32;

/// Why an operator's call did nothing, or not all.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OperatorError {
    /// The store failed. The same call can be made again.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// It can't be done as it was asked for.
    #[error(transparent)]
    Invalid(#[from] InvalidSetting),
}

type Result<T, E = OperatorError> = std::result::Result<T, E>;

/// An operator's handle of a store. Cloning gives another.
///
/// Each call fails when the store does, or takes more than 30 seconds for one of its steps.
#[derive(Clone)]
pub struct Operator {
    pub(crate) store: TimedStore,
}

impl fmt::Debug for Operator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Operator").field("store", &self.store.capabilities().name).finish_non_exhaustive()
    }
}

impl Operator {
    /// Of `store`. An embedded store is opened once: give a clone of it.
    pub fn new(store: impl DedupStore) -> Self {
        Self::from_parts(Arc::new(store), Arc::new(SystemClock))
    }

    pub(crate) fn from_parts(store: Arc<dyn DedupStore>, clock: Arc<dyn Clock>) -> Self {
        Self { store: TimedStore::new(store, clock, ADMIN_TIMEOUT) }
    }

    /// With another source of time.
    #[must_use]
    pub fn with_clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.store.clock = clock;
        self
    }

    /// This machine's time: what the times of letters, redrives and the audit log are compared with.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.store.clock.wall()
    }

    /// Whether the store has a queue. Without one it keeps no letters, reports or audit log.
    #[must_use]
    pub fn has_queue(&self) -> bool {
        self.store.queue().is_some()
    }

    fn queue(&self) -> Result<&dyn QueueStore, StoreError> {
        self.store.queue_store()
    }

    async fn call<T>(
        &self,
        call: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        self.store.call(call).await
    }

    fn ago(&self, age: Duration) -> Timestamp {
        let age = u64::try_from(age.as_micros()).unwrap_or(u64::MAX);
        Timestamp::from_micros(self.now().as_micros().saturating_sub(age))
    }
}

/// The answers of `calls`, in their order. Some are under way at once: a store then syncs once for them.
async fn all<T, F>(calls: Vec<F>) -> Result<Vec<T>, StoreError>
where
    F: Future<Output = Result<T, StoreError>>,
{
    use futures_util::{StreamExt, TryStreamExt};
    futures_util::stream::iter(calls).buffered(CONCURRENCY).try_collect().await
}
