//! Step 2a: decides what happens to a message whose handler does not run. It is a duplicate, has to wait, or is
//! dead-lettered.

use std::time::Duration;

use super::NoLease;
use super::stored_content;
use crate::dead_letter::DeadLetterReason;
use crate::error::StoreErrorKind;
use crate::flow::disposition::{Disposition, Later, Settled, Unsettled};
use crate::flow::outcome::dead_letters;
use crate::flow::{Flow, LoadedMessage};
use crate::message::format::hint::hint;
use crate::message::identify::{Identity, MissingIdPolicy, NoId};
use crate::outcome::{FailReason, Outcome};

const CONFLICT_REMEDY: &str = "its payload, type, address or envelope differs. Separate events need separate IDs. If it \
    is a resend, as with reordered fields, choose what must match with the consumer's `fingerprint` setting. If one \
    event has several keys or topics, set `shared_across_origins`. If it corrects a dead letter that holds its key, \
    redrive that one with `--replace-payload`";

/// Returns the likely cause of a conflict and its fix, if the consumer's topics may use the same IDs.
pub(in crate::flow) fn conflict_advice(flow: &Flow) -> Option<&'static str> {
    (!flow.identifier.identify.is_per_topic() && flow.origins.may_mix_topics()).then_some(
        "all topics and queues of this consumer share their IDs: if each numbers its own messages, set \
         `Identify::per_topic`, and if one message can arrive through several, set `Identify::shared_across_origins`",
    )
}

/// Returns the text that follows the description of a conflict.
pub(in crate::flow) fn conflict_suffix(flow: &Flow) -> String {
    let likely_cause = conflict_advice(flow).map(|advice| format!("; {advice}")).unwrap_or_default();
    format!("{likely_cause}; {CONFLICT_REMEDY}")
}

/// Dead-letters a message that its adapter can't accept.
pub(crate) async fn reject(flow: &Flow, message: LoadedMessage<'_>, problem: &str) -> Disposition {
    record_unusable(flow, message, problem);
    let reason = DeadLetterReason::Failed(FailReason::Rejected(problem.to_owned()));
    Box::pin(dead_letters::publish_unclaimed(flow, message, reason)).await
}

pub(crate) async fn dispose(flow: &Flow, message: LoadedMessage<'_>, mut unclaimed: NoLease) -> Disposition {
    let Some(Identity { key, content, .. }) = message.identity() else {
        return match unclaimed {
            NoLease::Error(error) => Disposition::Unsettled(Unsettled::Store(error)),
            _ => dispose_without_key(flow, message).await,
        };
    };
    // The store does not compare fingerprints that have different format versions, so an older record would match any
    // content. Compare them here instead.
    if let (NoLease::Completed(_) | NoLease::Failed(_), Some(content)) = (&unclaimed, content) {
        match Box::pin(flow.client.get(key)).await.map(|record| record?.fingerprint) {
            Ok(Some(stored)) if stored.contradicts(content) => unclaimed = NoLease::Conflict,
            Ok(_) => {}
            Err(error) => unclaimed = NoLease::Error(error),
        }
    }
    if message.is_queued() && matches!(unclaimed, NoLease::Completed(_) | NoLease::Failed(_)) {
        match Box::pin(stored_content::has_foreign_outcome(flow, message)).await {
            Ok(true) => unclaimed = NoLease::Conflict,
            Ok(false) => {}
            Err(unsettled) => return Disposition::Unsettled(unsettled),
        }
    }
    let position = message.delivery.position();
    let retry_now = Disposition::Later { why: Later::InProgress, retry_after: Duration::ZERO };
    let duplicate = |outcome| Disposition::Settle(count_duplicate(flow, message, outcome));
    let reason = match unclaimed {
        NoLease::Completed(outcome) => return duplicate(outcome),
        NoLease::Duplicate(outcome) => return outcome.get().cloned().map_or(retry_now, duplicate),
        NoLease::SettledByBatch(settled) => return Disposition::Settle(settled),
        NoLease::Failed(failed) => {
            trace_duplicate(flow, message, failed.attempts);
            return Disposition::Settle(Settled::FailedBefore(failed));
        }
        NoLease::Wait(why, retry_after) => return Disposition::Later { why, retry_after },
        NoLease::Behind | NoLease::Skipped | NoLease::StoreNotCalled => return retry_now,
        NoLease::Conflict => {
            let hint = hint(message.delivery);
            let advice = conflict_suffix(flow);
            tracing::warn!(%key, %position, hint, "the message ID was already used for a message with different content{advice}");
            let cause = format!("its ID was already used for a message with different content{advice}");
            record_unusable(flow, message, &cause);
            DeadLetterReason::Conflict
        }
        NoLease::Error(error) if error.kind() == StoreErrorKind::Undecodable => {
            tracing::warn!(%key, %position, %error, "the key's record can't be read, so the message is dead-lettered");
            DeadLetterReason::Undecodable
        }
        NoLease::Error(error) => return Disposition::Unsettled(Unsettled::Store(error)),
    };
    Box::pin(dead_letters::publish_unclaimed(flow, message, reason)).await
}

/// Reports `message` as a duplicate of the durable `outcome`, and returns why it may be settled.
pub(crate) fn count_duplicate(flow: &Flow, message: LoadedMessage<'_>, outcome: Outcome) -> Settled {
    trace_duplicate(flow, message, outcome.attempt);
    flow.reports.unusable.record_usable();
    flow.reports.rewind.record_duplicate(flow, message.delivery, outcome.at);
    Settled::Duplicate(outcome)
}

fn trace_duplicate(flow: &Flow, message: LoadedMessage<'_>, answered_by_attempt: u32) {
    if let Some(key) = message.dedup_key() {
        let span = flow.reports.spans.duplicate(key, message.delivery, answered_by_attempt);
        span.in_scope(|| tracing::debug!("duplicate; the stored outcome is replayed"));
    }
}

async fn dispose_without_key(flow: &Flow, message: LoadedMessage<'_>) -> Disposition {
    let reason = match message.no_id() {
        // The ID lookup has not finished, and is retried.
        None => return Disposition::Later { why: Later::NotYet, retry_after: Duration::ZERO },
        Some(no_id) if flow.identifier.is_skipped_tombstone(no_id) => {
            return Disposition::Settle(Settled::Passed { result: None });
        }
        Some(NoId::Tombstone) => {
            if let Some(problem) = message.delivery.decode_error() {
                tracing::warn!(position = %message.delivery.position(), "{problem}");
            }
            DeadLetterReason::Tombstone
        }
        Some(no_id) => {
            tracing::warn!(position = %message.delivery.position(), problem = %no_id, "the message has no usable ID");
            if flow.identifier.identify.missing() == MissingIdPolicy::Fail {
                return Disposition::Unsettled(Unsettled::NoId(no_id.clone()));
            }
            record_unusable(flow, message, &no_id.without_content());
            DeadLetterReason::BadId(no_id.to_string())
        }
    };
    Box::pin(dead_letters::publish_unclaimed(flow, message, reason)).await
}

/// Counts `message` once, even if publishing its dead letter is retried.
fn record_unusable(flow: &Flow, message: LoadedMessage<'_>, cause: &str) {
    if message.mark_observed() {
        flow.reports.unusable.record(cause);
    }
}
