//! Claims entries of the store's queue together with their cancellations, which saves each job a call to the store.

use super::Subject;
use crate::claim::{ClaimAnswer, ClaimRequest, Token};
use crate::error::StoreError;
use crate::flow::Flow;
use crate::store::queued_entry::QueuedEntry;

/// The entry that each request claims, in the order of the requests.
pub(super) struct ClaimedEntries<'a>(Vec<(Token, &'a QueuedEntry)>);

impl<'a> ClaimedEntries<'a> {
    /// Returns `None` unless each request is for an accepted entry. A job that was stored with a transaction has no
    /// record yet.
    pub(super) fn new(subjects: &[Subject<'a>], requests: &[ClaimRequest]) -> Option<Self> {
        let claimed = subjects.iter().filter(|subject| subject.dedup_key().is_some()).zip(requests);
        let entries = claimed.map(|(subject, request)| {
            let entry = subject.queued().filter(|entry| !entry.id.is_indexed())?;
            Some((request.token, &**entry))
        });
        entries.collect::<Option<_>>().map(Self)
    }

    /// Sends `requests`, which are those of [`new`](Self::new) that no other task of this process has claimed.
    pub(super) async fn claim(
        &self,
        flow: &Flow,
        requests: Vec<ClaimRequest>,
    ) -> Vec<Result<ClaimAnswer, StoreError>> {
        let mut all = self.0.iter();
        let entry_of = |request: &ClaimRequest| Some(all.find(|(token, _)| *token == request.token)?.1);
        let entries = Vec::from_iter(requests.iter().filter_map(entry_of));
        let ids = Vec::from_iter(entries.iter().map(|entry| entry.id));
        let sent_at = flow.clock.monotonic();
        if let Some(responses) = flow.client.store.__private_claim_entries(&requests, &ids).await {
            let record = |(response, entry): (Result<_, _>, &QueuedEntry)| {
                let (response, is_uncancelled): (ClaimAnswer, bool) = response?;
                *entry.uncancelled_at() = is_uncancelled.then_some(sent_at);
                Ok(response)
            };
            return responses.into_iter().zip(entries).map(record).collect();
        }
        flow.client.store.claim_many(requests).await
    }
}
