//! To *promote* a provisional claim is to replace it with an ordinary one, which has a record that can count attempts.
//! That is needed after its transaction was rolled back or could not begin.

use std::time::Duration;

use crate::claim::{ClaimAnswer, ClaimRequest};
use crate::flow::claim::{Claimed, NoLease, granted};
use crate::flow::reports::ended_tx;
use crate::flow::{Flow, Lease, Order};
use crate::mode::Mode;
use crate::policy::Backoff;

/// What the ordinary claims are needed for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::flow) enum Purpose {
    /// The handler runs, and announces its start first.
    Run,
    /// The batch starts immediately.
    RunBatch(Order),
    /// A failure is stored. The key is probably still locked by its own transaction, so the claim waits for the
    /// rollback.
    StoreFailure,
}

/// Returns an ordinary claim as it is.
pub(in crate::flow) async fn one(flow: &Flow, lease: Lease, purpose: Purpose) -> Claimed {
    if !lease.is_provisional() {
        return Ok(lease);
    }
    Box::pin(many(flow, vec![lease], purpose)).await.pop().unwrap_or(Err(NoLease::Behind))
}

/// Returns one result for each lease. The keys stay locked in this process meanwhile, so that no local duplicate
/// gets ahead.
pub(in crate::flow) async fn many(flow: &Flow, mut leases: Vec<Lease>, purpose: Purpose) -> Vec<Claimed> {
    let Some(state) = &flow.tx.single_write else { return Vec::new() };
    let (started, group) = match purpose {
        Purpose::RunBatch(order) => (true, order.group()),
        Purpose::Run | Purpose::StoreFailure => (false, None),
    };
    let request = |lease: &mut Lease| {
        lease.end_without_unlocking();
        let claim = lease.claim();
        let fingerprint = lease.held.new_key().fingerprint.copied();
        ClaimRequest {
            key: claim.key.clone(),
            token: claim.token,
            fingerprint,
            rules: claim.rules,
            started,
            group,
        }
    };
    let requests: Vec<_> = leases.iter_mut().map(request).collect();
    let reserved = flow.client.store.reserve_locked(&requests);
    let sent_at = flow.clock.monotonic();
    let limit = flow.client.call_timeout();
    let call = async {
        let backoff = Backoff::doubling(Duration::from_millis(2), limit);
        let mut pause = backoff.initial;
        loop {
            let responses = state.store.try_claim(requests.clone()).await;
            let may_wait =
                purpose == Purpose::StoreFailure && flow.clock.monotonic() + pause < sent_at + limit / 2;
            if !may_wait || !matches!(responses.as_slice(), [Ok(ClaimAnswer::InProgress { .. })]) {
                return reserved.resolve(responses);
            }
            flow.clock.sleep(pause).await;
            pause = backoff.after(pause);
        }
    };
    let responses = flow.client.call_many(call, leases.len(), limit).await;
    for (lease, response) in leases.iter().zip(&responses) {
        if let Ok(ClaimAnswer::Completed(_)) = response {
            ended_tx::check_failed_run(flow, &lease.held).await;
        }
    }
    let promoted = |(mut old, response): (Lease, _)| {
        let claim = granted(flow, response)?;
        let position = old.held.position.clone();
        let mut lease = Lease::new(&flow.leases, claim, position, None, None, Mode::Enforce, sent_at);
        lease.enable_steps(old.held.journal.fingerprint());
        lease.is_rebuilding = old.is_rebuilding;
        lease.eta = old.eta;
        lease.shared_outcome = old.shared_outcome.take();
        lease.admission = std::mem::take(&mut old.admission);
        Ok(lease)
    };
    leases.into_iter().zip(responses).map(promoted).collect()
}
