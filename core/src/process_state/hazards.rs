//! What a process knows when it judges a [`Hazard`]: the operator's confirmations, and the scopes that it runs itself.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use super::LocalState;
use crate::check::hazard::{Confirmations, Hazard, HazardKind};
use crate::clock::Timestamp;
use crate::error::StoreError;

#[derive(Default)]
pub(super) struct Knowledge {
    confirmations: Confirmations,
    scopes: Vec<Weak<str>>,
}

/// Why a check did not pass.
#[derive(Debug)]
pub(crate) enum CheckError {
    /// The text of a hazard that is not confirmed.
    Hazard(String),
    Store(StoreError),
}

impl From<StoreError> for CheckError {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

fn lock(knowledge: &Mutex<Knowledge>) -> MutexGuard<'_, Knowledge> {
    knowledge.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Makes `confirmations` apply to every user of the store in this process.
pub fn confirm(local: &LocalState, confirmations: Confirmations) {
    lock(&local.0.hazards).confirmations.extend(confirmations);
}

/// Checks that `hazard` is confirmed.
///
/// # Errors
/// Returns the text that describes the hazard and its confirmation.
pub fn check_confirmed(local: &LocalState, hazard: &Hazard, now: Timestamp) -> Result<(), String> {
    lock(&local.0.hazards).confirmations.check(hazard, now)
}

impl LocalState {
    pub(crate) fn is_confirmed(&self, kind: HazardKind, name: &str, now: Timestamp) -> bool {
        lock(&self.0.hazards).confirmations.permit(kind, name, now)
    }

    /// Records that this process has a consumer, job worker or webhook with `scope`, until the result is dropped.
    pub(crate) fn register_scope(&self, scope: &str) -> Arc<str> {
        let registration = Arc::from(scope);
        let scopes = &mut lock(&self.0.hazards).scopes;
        scopes.retain(|scope| scope.strong_count() > 0);
        scopes.push(Arc::downgrade(&registration));
        registration
    }

    pub(crate) fn scopes(&self) -> BTreeSet<String> {
        lock(&self.0.hazards).scopes.iter().filter_map(Weak::upgrade).map(|scope| scope.to_string()).collect()
    }
}

/// Repeats `check` while the store is unavailable, and passes the reason for each wait to `report`. A store that refuses
/// the check, for a missing privilege or table, skips it.
pub(crate) async fn until_checked<T: Default, F: Future<Output = Result<T, CheckError>>>(
    clock: &dyn crate::clock::Clock,
    check: impl Fn() -> F,
    report: impl Fn(String),
) -> Result<T, CheckError> {
    let mut has_warned = false;
    loop {
        match check().await {
            Err(CheckError::Store(error)) if error.is_retryable() => {
                let reason = format!("not starting while the store is unavailable: {error}");
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!("{reason}");
                }
                report(reason);
                clock.sleep(std::time::Duration::from_millis(500)).await;
            }
            Err(CheckError::Store(error)) if !error.is_fatal() => {
                tracing::info!(%error, "the store refuses the checks of this deployment, so they are skipped");
                return Ok(T::default());
            }
            result => return result,
        }
    }
}
