//! Checks the conflicts that a store reports. A store compares whole digests, whereas a type or an address counts only if
//! both messages have one.
//!
//! Invariant: If only its sender retains a message, a conflict with an unfinished delivery does not keep it from running.
//! Tested by `changed_retry_runs_without_dead_letters_until_a_delivery_has_completed`.

use std::time::Duration;

use super::{Claimed, NoLease, Subject, build_requests};
use crate::claim::{ClaimAnswer, Phase};
use crate::error::StoreError;
use crate::flow::{Flow, Message, Order};
use crate::message::fingerprint::Fingerprint;
use crate::store::Groups;

type Response = Result<ClaimAnswer, StoreError>;

/// Claims each message again whose conflict is false or would lose it, with the fingerprint of its record. `responses`
/// belong to the subjects that have an ID. The first `started_count` subjects are marked as started again.
///
/// Returns the index of the first subject whose new response would have stopped the claims behind it.
pub(super) async fn claim_again(
    flow: &Flow,
    subjects: &[Subject<'_>],
    responses: &mut [Response],
    started_count: usize,
    limit: Duration,
) -> Option<usize> {
    let mut first_blocked = None;
    let identified = subjects.iter().enumerate().filter(|(_, subject)| subject.dedup_key().is_some());
    for ((index, subject), response) in identified.zip(responses) {
        let (Ok(ClaimAnswer::Conflict), Some(message)) = (&*response, subject.message()) else { continue };
        match find_adoption(flow, &message).await {
            Ok(None) => continue,
            Ok(Some(Adoption { stored, has_other_content })) => {
                message.adopt_fingerprint(stored);
                let requests =
                    build_requests(flow, &[*subject], Order::Any, usize::from(index < started_count));
                let mut claimed = flow.client.claim(requests, || flow.pause.is_paused(), limit).await;
                *response = claimed.pop().unwrap_or(Ok(ClaimAnswer::Behind));
                if has_other_content {
                    check_replacement(response);
                }
            }
            Err(error) => *response = Err(error),
        }
        if stops_group(response) {
            first_blocked.get_or_insert(index);
        }
    }
    first_blocked
}

/// The fingerprint of a record, with which a message is claimed despite its conflict.
struct Adoption {
    stored: Fingerprint,
    /// Whether the conflict is real, so that the message runs in place of an unfinished delivery.
    has_other_content: bool,
}

async fn find_adoption(flow: &Flow, message: &Message) -> Result<Option<Adoption>, StoreError> {
    let Some(identity) = message.identity() else { return Ok(None) };
    let Some(record) = flow.client.get(&identity.key).await? else { return Ok(None) };
    let Some(stored) = record.fingerprint else { return Ok(None) };
    let has_other_content = identity.fingerprints().any(|own| stored.contradicts(&own));
    // A sender may change its content on every retry. Without a dead letter, no version of it would ever be handled.
    let has_outcome = matches!(record.phase, Phase::Completed(_) | Phase::Failed(_));
    let may_replace = !has_outcome && flow.retry_rejected && !flow.dead_letters.has_route(message);
    Ok((may_replace || !has_other_content).then_some(Adoption { stored, has_other_content }))
}

/// Checks the `response` to a message that has adopted the fingerprint of other content.
fn check_replacement(response: &mut Response) {
    match response {
        // The other delivery has finished since its record was read, and its outcome is not this message's.
        Ok(ClaimAnswer::Completed(_) | ClaimAnswer::Failed(_)) => *response = Ok(ClaimAnswer::Conflict),
        Ok(ClaimAnswer::Acquired(claim)) => tracing::warn!(
            key = %claim.key,
            "a message runs in place of an unfinished one that had the same ID but different content. If they are \
             separate events, only one of them is handled: give each its own ID, or set a dead-letter queue"
        ),
        _ => {}
    }
}

/// Returns the fingerprint of the message's record, if its conflict is false.
pub(crate) async fn matching_fingerprint(
    flow: &Flow,
    message: &Message,
) -> Result<Option<Fingerprint>, StoreError> {
    let adoption = find_adoption(flow, message).await?;
    Ok(adoption.filter(|adoption| !adoption.has_other_content).map(|adoption| adoption.stored))
}

fn stops_group(response: &Response) -> bool {
    let group = Order::Strict.group();
    let mut groups = Groups::default();
    groups.saw_claim(group, response);
    groups.is_behind(group)
}

/// Releases the claims that follow the subject at `index`, which the store has granted although that one waits.
pub(super) fn release_behind(claims: &mut [Claimed], index: usize) {
    for claimed in claims.iter_mut().skip(index + 1) {
        *claimed = Err(NoLease::Behind);
    }
}
