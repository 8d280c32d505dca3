//! The checks of a deployment, whose hazards ARCHITECTURE.md lists. This file has [`Deployment`], the handle through
//! which an adapter reports what it sees at its broker, and learns whether its consumer may read.

mod first_messages;
pub(crate) mod gaps;
mod id_rule;
pub(crate) mod new_scope;
mod offsets;
pub(crate) mod start_check;
pub(crate) mod targets;
pub(crate) mod volume;

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use self::new_scope::LogSource;
use self::start_check::{Stage, advance, keeps_records};
use crate::error::StoreError;
use crate::health::IssueKind;
use crate::message::origin::Origin;
use crate::process_state::origins::StoredFeeds;
use crate::store::positions::LogPosition;
use crate::store::timed::TimedStore;
use crate::worker::{Shared, Worker};

/// How long an old and a new replica can both count as consumers, including the session timeout of a killed replica.
const ROLLOUT: Duration = Duration::from_secs(120);
/// How long a check may delay a consumer's start.
const TIMEOUT: Duration = Duration::from_secs(5);

/// An adapter's handle for these checks. It does not keep the worker's store open.
#[derive(Debug, Default)]
pub struct Deployment {
    worker: Weak<Shared>,
    has_others_since: Mutex<Option<Duration>>,
}

impl Deployment {
    /// Creates the handle of `worker`. The default handle has no worker, and reports nothing.
    #[must_use]
    pub fn new(worker: &Worker) -> Self {
        Self { worker: Arc::downgrade(&worker.shared), has_others_since: Mutex::default() }
    }

    /// Creates the handle of a `worker` that has not started yet, and whose adapter calls
    /// [`admits_queue`](Self::admits_queue). That check replaces the warning about a new scope.
    #[must_use]
    pub fn for_queue(worker: &Worker) -> Self {
        let deployment = Self::new(worker);
        let flow = &worker.shared.flow;
        if deployment.enforced_records().is_some() {
            flow.client.store.local().origins().add_intended(flow.identifier.scope.as_str());
        }
        deployment
    }

    /// Returns whether the consumer may subscribe to `queue`. If not, its worker is stopping. This check is separate from
    /// the others, because a queue's origin is known only once the adapter has connected.
    pub async fn admits_queue(&self, queue: &str, origin: &Origin) -> bool {
        let Some(shared) = self.recording_worker() else { return true };
        advance(&shared, || new_scope::check_queue(&shared.flow, queue, origin)).await;
        !shared.closing.is_raised()
    }

    /// Returns whether the store shows that the worker's scope has received messages from `source`.
    pub async fn has_consumed(&self, source: &str) -> bool {
        let worker = self.worker.upgrade().filter(|shared| shared.flow.mode.get().uses_store());
        let Some(shared) = worker else { return false };
        let feeds = StoredFeeds::read_with_expired(&store_of(&shared)).await;
        feeds.is_ok_and(|feeds| feeds.has_feed(shared.flow.identifier.scope.as_str(), source))
    }

    /// Returns whether the worker waits for [`submit_survey`](Self::submit_survey).
    #[must_use]
    pub fn needs_survey(&self) -> bool {
        self.worker
            .upgrade()
            .is_some_and(|shared| matches!(*shared.start_check.borrow(), Stage::AwaitsSurvey))
    }

    /// Reports where the consumer would start in each source that exists, and that it may inspect.
    pub fn submit_survey(&self, sources: Vec<LogSource>) {
        if let Some(shared) = self.worker.upgrade().filter(|_| self.needs_survey()) {
            shared.start_check.send_replace(Stage::Surveyed(sources.into()));
        }
    }

    /// Returns whether the consumer may join its group, or create itself.
    #[must_use]
    pub fn may_read(&self) -> bool {
        self.worker.upgrade().is_none_or(|shared| matches!(*shared.start_check.borrow(), Stage::Passed))
    }

    /// Waits until the consumer [may read](Self::may_read).
    pub async fn admitted(&self) {
        if let Some(mut stages) = self.worker.upgrade().map(|shared| shared.start_check.subscribe()) {
            let _ = stages.wait_for(|stage| matches!(stage, Stage::Passed)).await;
        }
    }

    /// Stops the worker before it loses messages. If it `has_started`, the other parts of its service continue.
    pub fn stop(&self, reason: String, has_started: bool) {
        let kind = if has_started { IssueKind::Stopped } else { IssueKind::StartCheck };
        self.worker.upgrade().inspect(|shared| shared.stop_before_harm(kind, reason));
    }

    fn recording_worker(&self) -> Option<Arc<Shared>> {
        self.worker.upgrade().filter(|shared| keeps_records(&*shared.flow.client.store.inner()))
    }

    /// Returns the store and the scope, if the store outlasts this process and gets the worker's outcomes.
    fn recorded_scope(&self) -> Option<(TimedStore, String)> {
        let shared = self.recording_worker().filter(|shared| shared.flow.mode.get().uses_store())?;
        Some((store_of(&shared), shared.flow.identifier.scope.as_str().to_owned()))
    }

    /// Returns the store, if it outlasts this process and recognizes duplicates.
    fn enforced_records(&self) -> Option<TimedStore> {
        self.recording_worker()
            .filter(|shared| shared.flow.mode.get().is_enforced())
            .map(|shared| store_of(&shared))
    }

    /// Reports the ID of the log that the topic or stream `source` has now. Call it before any of its messages runs.
    pub fn observe_log(&self, source: &str, log: &str) {
        if let Some(shared) = self.recording_worker() {
            shared.flow.replay.log_ids().insert(source.to_owned(), log.to_owned());
        }
    }

    /// Reports that the broker has confirmed `next` as the first unsettled offset of a partition of `log`. `subjects` are
    /// the consumer's filters.
    pub fn observe_commit(&self, source: &str, log: &str, subjects: &[&str], partition: i32, next: i64) {
        let Some(shared) = self.recording_worker() else { return };
        shared.flow.positions.observe_commit(LogPosition {
            scope: shared.flow.identifier.scope.to_string(),
            source: source.to_owned(),
            log: log.to_owned(),
            subjects: subjects.iter().map(|subject| (*subject).to_owned()).collect(),
            generation: 0,
            offsets: [(partition, next)].into(),
        });
    }

    /// Forgets the stored position in `log`, whose offsets now belong to other messages.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn reset_position(&self, log: &str) -> Result<(), StoreError> {
        let Some(shared) = self.recording_worker() else { return Ok(()) };
        shared.flow.positions.reset(&shared.flow, log).await
    }

    /// Reports whether other consumers receive some of the messages of `source`. Returns whether that has lasted for
    /// longer than a rollout.
    pub fn observe_other_consumers(&self, source: &str, has_others: bool) -> bool {
        let Some(shared) = self.worker.upgrade() else { return false };
        let flow = &shared.flow;
        let now = shared.flow.clock.monotonic();
        let mut since = self.has_others_since.lock().unwrap_or_else(PoisonError::into_inner);
        *since = has_others.then(|| since.unwrap_or(now));
        let is_lasting = since.is_some_and(|since| now.saturating_sub(since) >= ROLLOUT);
        let is_unshared = flow.mode.get().is_enforced() && !flow.client.store.capabilities().shared;
        shared.health.issue(IssueKind::Replicas).set_degraded((is_lasting && is_unshared).then(|| {
            format!(
                "{source:?} has other consumers, but this store is local to one process, so a duplicate that reaches \
                 another process runs again: run one replica, or use a shared store such as PostgreSQL or Redis"
            )
        }));
        tracing::trace!(has_others, is_lasting, "checked for other consumers");
        is_lasting
    }
}

fn store_of(shared: &Shared) -> TimedStore {
    TimedStore::new(shared.flow.client.store.inner(), Arc::clone(&shared.flow.clock), TIMEOUT)
}
