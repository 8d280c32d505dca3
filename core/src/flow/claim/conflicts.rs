//! Checks the conflicts that a store reports. A store compares whole digests, whereas a type or an address counts only if
//! both messages have one.

use std::time::Duration;

use super::{Claimed, NoLease, Subject, build_requests};
use crate::claim::ClaimAnswer;
use crate::error::StoreError;
use crate::flow::{Flow, Message, Order};
use crate::message::fingerprint::Fingerprint;
use crate::store::Groups;

type Response = Result<ClaimAnswer, StoreError>;

/// Claims each message again whose conflict is false, with the fingerprint of its record. `responses` belong to the
/// subjects that have an ID.
///
/// Returns the index of the first subject whose new response would have stopped the claims behind it.
pub(super) async fn claim_again(
    flow: &Flow,
    subjects: &[Subject<'_>],
    responses: &mut [Response],
    limit: Duration,
) -> Option<usize> {
    let mut first_blocked = None;
    let identified = subjects.iter().enumerate().filter(|(_, subject)| subject.dedup_key().is_some());
    for ((index, subject), response) in identified.zip(responses) {
        let (Ok(ClaimAnswer::Conflict), Some(message)) = (&*response, subject.message()) else { continue };
        match matching_fingerprint(flow, message).await {
            Ok(None) => continue,
            Ok(Some(stored)) => {
                message.adopt_fingerprint(stored);
                let requests = build_requests(flow, &[*subject], Order::Any, 0);
                let mut claimed = flow.client.claim(requests, || flow.pause.is_paused(), limit).await;
                *response = claimed.pop().unwrap_or(Ok(ClaimAnswer::Behind));
            }
            Err(error) => *response = Err(error),
        }
        if stops_group(response) {
            first_blocked.get_or_insert(index);
        }
    }
    first_blocked
}

/// Returns the fingerprint of the message's record, if its conflict is false.
pub(crate) async fn matching_fingerprint(
    flow: &Flow,
    message: &Message,
) -> Result<Option<Fingerprint>, StoreError> {
    let Some(identity) = message.identity() else { return Ok(None) };
    let stored = flow.client.get(&identity.key).await?.and_then(|record| record.fingerprint);
    Ok(stored.filter(|stored| !identity.fingerprints().any(|own| stored.contradicts(&own))))
}

fn stops_group(response: &Response) -> bool {
    let group = Order::Strict.group();
    let mut groups = Groups::default();
    groups.saw_claim(group, response);
    groups.is_behind(group)
}

/// Releases the claims that follow the subject at `index`, which the store has granted because it saw a conflict.
pub(super) fn release_behind(claims: &mut [Claimed], index: usize) {
    for claimed in claims.iter_mut().skip(index + 1) {
        *claimed = Err(NoLease::Behind);
    }
}
