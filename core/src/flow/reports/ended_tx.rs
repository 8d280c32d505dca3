//! Reports the harm of a handler that ends its transaction itself, with `COMMIT` or `ROLLBACK`.

use std::sync::atomic::Ordering;

use crate::claim::{Claim, SettleRequest};
use crate::error::StoreError;
use crate::flow::Flow;
use crate::flow::write::commit::was_committed;
use crate::handler::{Context, HeldClaim};

/// The error of a commit contains this text if its handler had ended the transaction.
pub const ENDED_TX: &str = "must not send COMMIT or ROLLBACK";
/// Such an error also contains this text if every further attempt would fail in the same way.
pub const NO_SESSION_STATE: &str = "behind a pooler, the store can't tell which of them it sent";

const FIX: &str =
    "remove COMMIT and ROLLBACK from the handler and from the functions that it calls, or use savepoints";

/// Makes each message run in a transaction of its own from now on. The messages of `affected` may have written
/// after the shared transaction had ended.
pub(in crate::flow) fn stop_sharing(flow: &Flow, affected: &[Context]) {
    let scope = &flow.identifier.scope;
    if !flow.tx.has_stopped_sharing.swap(true, Ordering::Relaxed) {
        tracing::warn!(%scope, "a handler has ended a shared transaction, so `shared_tx` is off until the next start: {FIX}");
    }
    if !affected.is_empty() {
        let ids = Vec::from_iter(affected.iter().map(|context| context.key().id().as_str()));
        tracing::error!(
            %scope,
            ?ids,
            "a handler sent ROLLBACK in a shared transaction, or did not return the error of its COMMIT, so any later \
             writes were committed without an outcome. These messages run again: check them for writes that happened twice"
        );
    }
}

/// Call this after an unsuccessful run. The outcome of a provisional claim is in its transaction from the start, so the
/// handler's own `COMMIT` stores it.
pub(in crate::flow) async fn check_failed_run(flow: &Flow, held: &HeldClaim) {
    if held.has_run_provisionally() && was_committed(flow, &held.claim).await {
        tracing::error!(
            key = %held.claim.key,
            "the handler failed after it had sent COMMIT, which marked the message as handled, so the rest of its work is \
             lost: {FIX}. After `einmal force`, a resent message runs again, but that repeats the writes that were committed"
        );
    }
}

/// Call this if a commit has failed with `error`, although its outcomes are stored. Unless a handler has committed them,
/// only the response was lost.
pub(in crate::flow) fn check_failed_commit(flow: &Flow, completed: &[SettleRequest], error: &StoreError) {
    if error.to_string().contains(ENDED_TX) {
        let ids = Vec::from_iter(completed.iter().map(|request| request.claim.key.id().as_str()));
        tracing::error!(
            scope = %flow.identifier.scope,
            ?ids,
            "the handler sent COMMIT, which marked these messages as handled, and any transaction that it began \
             afterwards was rolled back: {FIX}"
        );
    }
}

/// Returns a reason if the commit of a successful handler was refused with `error`, and each retry could commit its
/// writes again. The cause may be a single rollback, so a first attempt is retried.
pub(in crate::flow) fn reason_to_park(claim: &Claim, error: &StoreError) -> Option<String> {
    (claim.attempt() > 1 && error.to_string().contains(NO_SESSION_STATE)).then(|| {
        format!(
            "the handler ended its transaction, and a redrive repeats any writes that it has committed: {FIX}"
        )
    })
}
