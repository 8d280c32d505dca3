//! A claim that is of no more use is given back uncharged. Otherwise it would hold up its key until it lapses.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::{Lease, Leases};
use crate::claim::{SettleAnswer, SettleRequest, Verb};
use crate::clock::Clock;
use crate::error::StoreErrorKind;

/// So long the store is waited for, and so long after a failure it is asked again.
const PATIENCE: Duration = Duration::from_secs(1);

impl Lease {
    pub(crate) async fn give_back(self) {
        // In a box, as all that is rare: else the future of every message would have room for it.
        Box::pin(Self::give_back_all(vec![self])).await;
    }

    /// Waits for one try. Further ones are made in the background.
    pub(crate) async fn give_back_all(mut all: Vec<Self>) {
        all.iter_mut().for_each(|lease| (lease.gives_back, lease.is_ignored) = (false, false));
        all.retain(Self::may_be_given_back);
        let Some((leases, _)) = all.first().and_then(|first| first.renewed.as_ref()) else { return };
        let release = |lease: &Self| lease.request(Verb::Release { delay: Duration::ZERO }, None);
        let (client, mut owed) = (&leases.client, Vec::new());
        for (lease, answer) in all.iter().zip(client.write(all.iter().map(release).collect(), PATIENCE).await)
        {
            let (key, position, attempt) = lease.log_fields();
            match answer {
                Ok(SettleAnswer::Applied(_)) => {}
                Ok(SettleAnswer::Refused(refusal)) => drop(client.refused(refusal)),
                // A line for each claim would bury the one that says why the worker stops.
                Err(problem) if problem.kind() == StoreErrorKind::Poisoned => {}
                Err(problem) => {
                    tracing::warn!(%key, position, attempt, %problem, "a claim could not be given back");
                    owed.extend(problem.is_retryable().then(|| release(lease)));
                }
            }
        }
        if !owed.is_empty() {
            tokio::spawn(try_again(Arc::downgrade(leases), Arc::clone(&client.clock), client.lease, owed));
        }
    }

    fn may_be_given_back(&self) -> bool {
        let is_kept =
            |leases: &Leases| leases.keeps_open_effects && self.is_effect_open && self.is_enforced();
        self.unstored.is_none() && self.renewed.as_ref().is_some_and(|(leases, _)| !is_kept(leases))
    }
}

/// Until the claims have lapsed. It does not keep a store open that nobody else uses.
async fn try_again(
    leases: Weak<Leases>,
    clock: Arc<dyn Clock>,
    lease: Duration,
    mut owed: Vec<SettleRequest>,
) {
    let until = clock.monotonic() + lease;
    while !owed.is_empty() && clock.monotonic() + PATIENCE < until {
        clock.sleep(PATIENCE).await;
        let Some(leases) = leases.upgrade() else { return };
        let mut answers = leases.client.write(owed.clone(), PATIENCE).await.into_iter();
        owed.retain(|_| matches!(answers.next(), Some(Err(error)) if error.is_retryable()));
    }
}
