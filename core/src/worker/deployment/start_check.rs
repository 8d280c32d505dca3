//! The checks that precede a consumer's first message. They refuse to start where going on would run old messages again.
//!
//! The first part needs only the store, and ends before the adapter connects. If the store has never seen the scope of a
//! log's consumer, the adapter then submits a survey of its sources, and waits for the result before it joins its group.
//! A check that fails writes nothing, so a restart fails again.
//!
//! Invariant: No correct deployment is stopped.
//! Tested by `first_start_with_three_replicas`.

use std::sync::Arc;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::id_rule;
use super::new_scope::{self, LogSource};
use crate::check::hazard::HazardKind;
use crate::clock::Clock;
use crate::flow::Flow;
use crate::flow::disposition::Unsettled;
use crate::health::IssueKind;
use crate::message::id::Scope;
use crate::message::identify::{IdRule, Identify};
use crate::process_state::hazards::{CheckError, until_checked};
use crate::store::system_tables::is_consumer_queue;
use crate::store::timed::{ADMIN_TIMEOUT, TimedStore};
use crate::store::{DedupStore, LocalState, positions};
use crate::worker::reports::housekeeping::run_housekeeping;
use crate::worker::{Shared, Summary, Worker, WorkerError};

/// How far the checks of a worker have come.
#[derive(Clone, Debug, Default)]
pub(in crate::worker) enum Stage {
    Store,
    AwaitsSurvey,
    Surveyed(Arc<[LogSource]>),
    #[default]
    Passed,
}

pub(in crate::worker) type StartCheck = watch::Sender<Stage>;

/// Returns whether a later run could read what this one records.
pub(in crate::worker) fn keeps_records(store: &dyn DedupStore) -> bool {
    (store.capabilities().durable || store.capabilities().shared) && store.queue().is_some()
}

impl Worker {
    /// Enables the checks. Jobs have no source to check, and an MQTT consumer, whose messages are jobs, must never stop.
    pub(in crate::worker) fn with_start_check(self) -> Self {
        let Shared { flow, health, start_check, .. } = &*self.shared;
        if is_consumer_queue(&flow.queue)
            && keeps_records(&*flow.client.store.inner())
            && flow.mode.get().is_enforced()
        {
            health.issue(IssueKind::StartCheck).fail_readiness("the deployment has not been checked yet");
            start_check.send_replace(Stage::Store);
        }
        self
    }

    /// For adapters: makes the checks that need only the store. Call it before connecting. Returns the worker's result if
    /// the worker has ended instead of starting.
    #[doc(hidden)]
    pub async fn check_start(&self, shutdown: &CancellationToken) -> Option<Result<Summary, WorkerError>> {
        let shared = &*self.shared;
        if !matches!(*shared.start_check.borrow(), Stage::Store) {
            return None;
        }
        tokio::select! {
            biased;
            () = shutdown.cancelled() => {}
            () = shared.closing.raised() => {}
            () = Box::pin(advance(shared, || check_store(&shared.flow))) => {
                if !shared.closing.is_raised() {
                    return None;
                }
            }
            () = Box::pin(run_housekeeping(shared)) => {}
        }
        Some(self.final_result(None))
    }
}

/// Waits for the adapter's survey if one is needed, and judges it. It never returns if the worker must stop.
pub(in crate::worker) async fn check_survey(shared: &Shared) {
    let mut stages = shared.start_check.subscribe();
    let stage =
        stages.wait_for(|stage| !matches!(stage, Stage::AwaitsSurvey)).await.map(|stage| stage.clone());
    if let Ok(Stage::Surveyed(sources)) = stage {
        advance(shared, || new_scope::check(&shared.flow, &sources)).await;
    }
    if shared.closing.is_raised() {
        std::future::pending().await
    }
}

/// Runs one part of the checks, and then enters the next stage or stops the worker.
pub(super) async fn advance<F: Future<Output = Result<Stage, CheckError>>>(
    shared: &Shared,
    check: impl Fn() -> F,
) {
    let flow = &shared.flow;
    let issue = shared.health.issue(IssueKind::StartCheck);
    // Another mode is the way out of a long outage of the store.
    let if_enforced =
        || async { if flow.mode.get().is_enforced() { check().await } else { Ok(Stage::Passed) } };
    match until_checked(&*flow.clock, if_enforced, |reason| issue.fail_readiness(reason)).await {
        Ok(stage) => {
            match stage {
                Stage::Passed => issue.clear(),
                _ => issue.fail_readiness("the broker has not shown where this new consumer would start"),
            }
            shared.start_check.send_replace(stage);
        }
        Err(CheckError::Hazard(reason)) => shared.stop_before_harm(IssueKind::StartCheck, reason),
        Err(CheckError::Store(error)) => shared.fail(Unsettled::Store(error)),
    }
}

pub(super) fn store_of(flow: &Flow) -> TimedStore {
    TimedStore::new(flow.client.store.inner(), Arc::clone(&flow.clock), ADMIN_TIMEOUT)
}

async fn check_store(flow: &Flow) -> Result<Stage, CheckError> {
    let store = store_of(flow);
    let local = flow.client.store.local();
    let scope = flow.identifier.scope.as_str();
    if let Some(rule) = flow.origins.id_rule.get().filter(|_| flow.origins.knows_own_feeds()) {
        id_rule::check(&store, local, scope, rule, |source| flow.origins.may_read_source(source)).await?;
    }
    if !flow.log.as_ref().is_some_and(|log| log.is_surveyed()) {
        return Ok(Stage::Passed);
    }
    if local.is_confirmed(HazardKind::Replay, scope, flow.clock.wall()) {
        tracing::info!(scope, "a replay is confirmed, so the scope's stored position is reset");
        positions::reset(&store, |position| position.scope == scope).await?;
    }
    new_scope::check_without_survey(flow).await
}

/// For `einmal-app`: checks the ID rule of a webhook, which has no worker that could refuse to start.
///
/// # Errors
/// When the rule has changed, or the store has failed permanently.
pub async fn check_webhook(
    store: Arc<dyn DedupStore>,
    local: LocalState,
    clock: Arc<dyn Clock>,
    (scope, identify): (Scope, Identify),
) -> Result<(), WorkerError> {
    if !keeps_records(&*store) {
        return Ok(());
    }
    let store = TimedStore::new(store, Arc::clone(&clock), ADMIN_TIMEOUT);
    let rule = IdRule::new(&identify);
    let check = || id_rule::check(&store, &local, scope.as_str(), &rule, |source| source == scope.as_str());
    Ok(until_checked(&*clock, check, drop).await?)
}

impl From<CheckError> for WorkerError {
    fn from(error: CheckError) -> Self {
        match error {
            CheckError::Hazard(reason) => Self::Hazard(reason),
            CheckError::Store(error) => Self::Fatal(Unsettled::Store(error)),
        }
    }
}
