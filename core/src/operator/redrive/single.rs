//! Redrives one dead letter immediately, without a stored plan or a rate limit. `Jobs::redrive` is built on it.
//!
//! The rules, the headers and the audit entry are the same as for a planned redrive.

use super::RedriveOptions;
use super::candidate::{Candidate, RedriveDecision};
use crate::error::StoreError;
use crate::flow::Flow;
use crate::message::id::MessageId;
use crate::operator::grouping::Pattern;
use crate::operator::{Actor, Operator, audit};
use crate::queue_format::StoredDeadLetter;
use crate::store::queue::{AcceptAnswer, AcceptRequest, Listed, QueueName};

impl Operator {
    /// Redrives `stored`, which is the dead letter in `row` of `queue`. Returns whether it will run.
    ///
    /// `accept` enqueues the message, so that the caller can apply the queue's limit.
    pub(crate) async fn redrive_one<F>(
        &self,
        (queue, row): (&QueueName, &Listed),
        stored: StoredDeadLetter,
        as_id: Option<MessageId>,
        flow: Option<&Flow>,
        actor: &Actor,
        accept: impl FnOnce(Vec<AcceptRequest>) -> F,
    ) -> Result<bool, StoreError>
    where
        F: Future<Output = Result<Vec<AcceptAnswer>, StoreError>>,
    {
        let options = RedriveOptions { as_id, ..RedriveOptions::default() };
        let Some(mut candidate) = Candidate::new(self, (queue, row), stored, &options, None).await? else {
            return Ok(false);
        };
        let record = self.call(self.store.get(&candidate.key)).await?;
        let decision = candidate.examine(self, flow, record.as_ref()).await?;
        let is_excluded = matches!(decision, RedriveDecision::Run(_)) && candidate.is_excluded;
        if is_excluded || matches!(decision, RedriveDecision::IdReused | RedriveDecision::Refused) {
            return Ok(false);
        }
        let error =
            Pattern::new(row.history.last_error.as_deref().or(row.reason.as_deref()).unwrap_or_default());
        let what = format!("{} with error {:?}", audit::count_dead_letters(1), error.group);
        self.append_audit(actor, "redrive", what, Some(&candidate.key)).await?;
        if let RedriveDecision::Run(failed_in) = decision {
            self.store_successors(vec![&candidate]).await?;
            let responses = accept(vec![candidate.request(queue, failed_in, true)?]).await?;
            if !matches!(responses.first(), Some(AcceptAnswer::Accepted(_))) {
                return Ok(false);
            }
            if let Some(marker) = candidate.marker() {
                self.run_with_marker(marker, async { Ok(()) }).await?;
            }
        }
        self.store.remove_rows(queue, &[row.number]).await?;
        Ok(decision != RedriveDecision::AlreadyCompleted)
    }
}
