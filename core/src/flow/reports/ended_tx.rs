//! Reports the harm of a handler that ends its transaction itself, with `COMMIT` or `ROLLBACK`.

use std::sync::atomic::Ordering;

use crate::flow::Flow;
use crate::flow::write::commit::was_committed;
use crate::handler::{Context, HeldClaim};

const FIX: &str =
    "remove COMMIT and ROLLBACK from the handler and from the functions that it calls, or use savepoints";

/// Makes each message run in a transaction of its own from now on. The messages of `affected` may have written
/// after the shared transaction had ended.
pub(in crate::flow) fn stop_sharing(flow: &Flow, affected: &[Context]) {
    let scope = &flow.identifier.scope;
    if !flow.has_stopped_sharing.swap(true, Ordering::Relaxed) {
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
