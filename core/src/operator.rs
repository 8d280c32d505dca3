//! The administration API: inspect keys, queues and dead letters, and redrive dead letters safely.
//!
//! The `einmal` command and the web page in `einmal-admin` are built on it. It is safe to use while workers are
//! running.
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
//! The IDs, reasons and headers that it returns are untrusted text. Escape them before display, and make [invisible
//! characters](is_unseen) visible.

// - `overview`, `workers`, `keys` and `dead_letters` read the store.
// - `search` finds dead letters in the `index`, for `groups`, `listing` and `selection`.
// - `selection` picks dead letters, on which `redrive` and `archive` then act.
// - `grouping` decides which errors have the same cause.
// - `collect` imports dead letters from a broker.
// - `pause` holds back workers, `history` has their past activity, and `queues` has the entries that wait for them.
// - `content` filters by record key and payload, and `erase` removes a text everywhere. Both compare keys with
//   `record_key`, and search for texts with `spelling`.
// - `expire` removes completed IDs by age.
// - `steps` shows a message's steps, and removes those that the actions above make obsolete.
// - `audit` records who did what.
//
// A worker's side of reports, the history and redrives is in `crate::worker_duties`.
//
// These modules keep their own state in the store: in its system tables, and as the keys that `markers` describes.
mod archive;
pub(crate) mod audit;
mod collect;
mod content;
mod dead_letters;
pub(crate) mod doubts;
pub(crate) mod endpoints;
mod erase;
mod estimate;
pub(crate) mod exclusions;
mod expire;
mod grouping;
mod groups;
pub(crate) mod history;
pub(crate) mod index;
pub(crate) mod keys;
pub(crate) mod listing;
pub(crate) mod logouts;
pub(crate) mod markers;
pub(crate) mod originals;
mod overview;
pub(crate) mod pause;
mod progress;
pub(crate) mod queues;
mod record_key;
pub(crate) mod redrive;
pub(crate) mod replace;
pub(crate) mod scope_names;
mod scopes;
mod search;
mod selection;
mod spelling;
pub(crate) mod steps;
pub(crate) mod stopped;
mod text;
#[cfg(feature = "time")]
pub mod time;
pub(crate) mod waiting_ids;
pub(crate) mod workers;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::clock::{Clock, SystemClock, Timestamp};
use crate::error::{InvalidSetting, StoreError};
use crate::store::DedupStore;
use crate::store::queue::QueueStore;
use crate::store::timed::{ADMIN_TIMEOUT, TimedStore};

pub use crate::process_state::projection::Projection;
pub use audit::{Actor, AuditEntry};
pub use collect::{Collected, Reading};
pub use content::ContentFilter;
pub use dead_letters::{DeadLetterInfo, DeadLetterKind};
pub use erase::{Erasure, ErasureReport, Obstacle, Occurrence};
pub use estimate::Estimate;
pub use expire::ExpiryReport;
pub use grouping::Variant;
pub use groups::{Group, GroupSeries};
pub use history::{Activity, ActivityPoint, Period};
pub use keys::{Decided, Decision, Key, KeyHistory, KeyPage};
pub use listing::{DeadLetterPage, Export};
pub use overview::{Overview, Queue};
pub use pause::Pause;
pub use progress::{Progress, Task};
pub use queues::{
    ChangedRetries, EntryChange, EntryPage, EntryState, QueueEntry, Retries, RetryAction, RetryCounts,
    RetryGroup, StoredMessage,
};
pub use redrive::{
    PastRedrive, Preview, Redrivability, Redrive, RedriveCounts, RedriveOptions, RedriveState, Started,
};
pub use selection::{Filter, MAX_SELECTION, Selection};
pub use steps::StepInfo;
pub use text::{error_chain, error_heading};
pub use workers::{OpenBreaker, Report, WorkerStatus};

pub use crate::logs::escape::is_unseen;

/// The maximum number of concurrent store calls in [`join_calls`].
const CONCURRENCY: usize = 32;

/// The error of an operator's action. The action may have been applied in part.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OperatorError {
    /// The store failed. It is safe to repeat the call.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The request is invalid.
    #[error(transparent)]
    Invalid(#[from] InvalidSetting),
}

pub(crate) type Result<T, E = OperatorError> = std::result::Result<T, E>;

/// The administration interface of a store. It is cheap to clone, and clones share a cached index of dead letters.
///
/// A call fails if the store fails, or if one of its steps takes more than 30 seconds.
///
/// # Examples
///
/// ```
/// use einmal::MemoryStore;
/// use einmal::operator::{Filter, Operator};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let operator = Operator::new(MemoryStore::default());
/// for group in operator.groups(&Filter::default()).await? {
///     println!("{}: {} dead letters ({})", group.scope, group.count, group.reason);
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Searching dead letters
///
/// Searches use an index in the store, which the first search may have to build. Error texts, headers, record keys,
/// payloads and eight-digit group IDs are not indexed, so these filters read each dead letter that the other filters
/// leave. On the admin page, searching for a record key or payload needs access to payloads. The audit log never
/// records the record key, payload or error text of a search.
///
/// These are seconds with a million dead letters, in a release build on two shared cores, with sled and fjall reached
/// through their socket. `cargo xtask bench dead-letters` fills each store, and its `--then PROGRAM` runs your own
/// commands against it. Times under a second are medians of three; the others were taken once.
///
/// | | sled | fjall | PostgreSQL | Redis |
/// |---|---|---|---|---|
/// | `einmal get ID` | 0.33 | 0.23 | 0.53 | 0.61 |
/// | `einmal dead-letters` (groups) | 0.35 | 0.24 | 0.60 | 0.56 |
/// | overview page | 0.12 | 0.12 | 0.40 | 0.49 |
/// | last page of the list | 0.13 | 0.13 | 0.34 | 0.43 |
/// | redrive prompt | 0.23 | 0.20 | 0.44 | 0.47 |
/// | search in the error text | 8.5 | 6.3 | 8.7 | 13.1 |
/// | export | 9.3 | 8.9 | 10.8 | 14.2 |
/// | first use, which builds the index | 16.4 | 11.2 | 12.3 | 18.0 |
///
/// An export (`dead-letters --all`) runs in constant memory, at most 40 MiB in these runs. The page shows the progress
/// of long searches and actions, which continue if you leave it.
///
/// # Queues
///
/// Retrying messages are grouped by error. Beyond 10,000 blocked keys, the groups are estimated from a sample. On
/// PostgreSQL and Redis, a group's held count can be too low if a key holds over 100 messages. An action still applies
/// to every message of its group.
///
/// Retrying or dead-lettering a waiting message is audited, and never interrupts a handler. A held message becomes a
/// dead letter only when its turn comes.
///
/// After `einmal queue run-now`, a delayed message goes behind the messages of its ordering key that are already due. A
/// retry keeps its position.
///
/// An outbox message is `running` while a relay delivers it. Relays report this once a second, and only for 30 seconds
/// after an operator with write access has looked at the queue or the workers.
#[derive(Clone)]
pub struct Operator {
    pub(crate) store: TimedStore,
    index: Arc<index::Index>,
    snapshot: Option<Arc<index::Snapshot>>,
    content: Option<Arc<ContentFilter>>,
    omits_payloads: bool,
    reporter: Option<progress::Reporter>,
    warning_reporter: Option<steps::WarningReporter>,
}

impl fmt::Debug for Operator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Operator").field("store", &self.store.capabilities().name).finish_non_exhaustive()
    }
}

impl Operator {
    /// Creates an operator for `store`. An embedded store can be opened only once, so pass a clone of it.
    pub fn new(store: impl DedupStore) -> Self {
        Self::from_parts(Arc::new(store), Arc::new(SystemClock))
    }

    pub(crate) fn from_parts(store: Arc<dyn DedupStore>, clock: Arc<dyn Clock>) -> Self {
        Self::from_timed(TimedStore::new(store, clock, ADMIN_TIMEOUT))
    }

    pub(crate) fn from_timed(store: TimedStore) -> Self {
        Self {
            store,
            index: Arc::default(),
            snapshot: None,
            content: None,
            omits_payloads: false,
            reporter: None,
            warning_reporter: None,
        }
    }

    /// Sets the clock, for tests.
    #[must_use]
    pub fn with_clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.store.clock = clock;
        self
    }

    /// Returns this machine's time, which the timestamps of dead letters, redrives and audit entries are relative to.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.store.clock.wall()
    }

    /// Returns whether the store has a queue. Without one, it has no dead letters, worker reports or audit log.
    #[must_use]
    pub fn has_queue(&self) -> bool {
        self.store.queue().is_some()
    }

    pub(crate) fn queue(&self) -> Result<&dyn QueueStore, StoreError> {
        self.store.queue_store()
    }

    pub(crate) async fn call<T>(
        &self,
        call: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        self.store.call(call).await
    }

    pub(crate) fn now_minus(&self, age: Duration) -> Timestamp {
        let age = u64::try_from(age.as_micros()).unwrap_or(u64::MAX);
        Timestamp::from_micros(self.now().as_micros().saturating_sub(age))
    }
}

/// Awaits `calls` concurrently, so that the store can share one fsync among them, and returns their results in order.
async fn join_calls<T, F>(calls: Vec<F>) -> Result<Vec<T>, StoreError>
where
    F: Future<Output = Result<T, StoreError>>,
{
    use futures_util::{StreamExt, TryStreamExt};
    futures_util::stream::iter(calls).buffered(CONCURRENCY).try_collect().await
}
