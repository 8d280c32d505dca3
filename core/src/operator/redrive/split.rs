//! Redrives the events of a dead letter that holds a whole message. After a crash, this can be repeated, because the
//! store accepts each event's key only once.

use super::candidate::{Candidate, RedriveDecision};
use crate::error::StoreError;
use crate::operator::Operator;
use crate::queue_format::{FOREIGN, accept_redriven, history, split};
use crate::store::missing_response;
use crate::store::queue::{AcceptAnswer, History, Listed, QueueName};
use crate::store::system_tables::encoding_error;

/// The size of one write. Each event's entry is encoded with the whole message.
const WRITE_BYTES: usize = 4 << 20;

const UNUSABLE_ID: &str = "this event of a redriven message has no ID, or its ID is in use or has failed";

/// The events of one dead letter.
pub(super) struct Split {
    pub(super) events: Vec<Candidate>,
    /// The reason and history of the dead letter of an event that can't run.
    reason: &'static str,
    history: History,
}

/// The events that are in neither list were duplicates.
#[derive(Default)]
pub(super) struct Enqueued<'a> {
    pub(super) accepted: Vec<&'a Candidate>,
    pub(super) refused: Vec<&'a Candidate>,
}

impl Split {
    pub(super) fn new(events: Vec<Candidate>, whole: &Listed) -> Self {
        // These two reasons restrict the IDs that a later redrive may use.
        let (reason, history) = match whole.reason.as_deref() {
            Some(FOREIGN) => (FOREIGN, whole.history.clone()),
            Some("conflict") => ("conflict", whole.history.clone()),
            _ => ("bad_id", history(0, Some(UNUSABLE_ID))),
        };
        Self { events, reason, history }
    }

    /// Enqueues the events that may run, and dead-letters the refused ones separately. Returns `None` if the whole
    /// dead letter must stay, because all are refused or one is too large for the store.
    pub(super) async fn enqueue(
        &self,
        operator: &Operator,
        queue: &QueueName,
        in_order: bool,
    ) -> Result<Option<Enqueued<'_>>, StoreError> {
        let mut enqueued = Enqueued::default();
        let size = self.events.first().map_or(0, Candidate::size);
        for events in self.events.chunks(WRITE_BYTES.div_ceil(size.max(1))) {
            let records = operator.records(events.iter().map(|event| &event.key).collect()).await?;
            let mut runnable = Vec::new();
            let mut requests = Vec::new();
            for (event, record) in events.iter().zip(records) {
                match event.decide(record.as_ref()) {
                    RedriveDecision::Run(failed_in) => {
                        requests.push(event.request(queue, failed_in, in_order)?);
                        runnable.push(event);
                    }
                    RedriveDecision::AlreadyCompleted => {}
                    RedriveDecision::IdReused | RedriveDecision::Refused => enqueued.refused.push(event),
                }
            }
            if requests.is_empty() {
                continue;
            }
            let mut responses = accept_redriven(&operator.store, requests).await?.into_iter();
            for event in runnable {
                match responses.next().ok_or_else(missing_response)? {
                    Some(AcceptAnswer::Accepted(_)) => enqueued.accepted.push(event),
                    Some(AcceptAnswer::Known(record))
                        if event.decide(Some(&record)) == RedriveDecision::AlreadyCompleted => {}
                    Some(_) => enqueued.refused.push(event),
                    // Its own dead letter would be just as large.
                    None => return Ok(None),
                }
            }
        }
        if enqueued.refused.len() == self.events.len() {
            return Ok(None);
        }
        for event in &enqueued.refused {
            let mut entry = event.stored.entry(queue).ok_or_else(encoding_error)?;
            split::share(&operator.store, vec![&mut entry]).await?;
            operator
                .call(operator.queue()?.bury(entry, self.reason.to_owned(), self.history.clone()))
                .await?;
        }
        Ok(Some(enqueued))
    }
}
