//! Redrives the events of a dead letter that holds a whole message. After a crash, this can be repeated, because the
//! store accepts each event's key only once.

use crate::error::StoreError;
use crate::operator::Operator;
use crate::operator::redrive::candidate::{Candidate, RedriveDecision};
use crate::operator::redrive::split::Split;
use crate::queue_format::accept_redriven;
use crate::queue_format::split::share;
use crate::store::missing_response;
use crate::store::queue::{AcceptAnswer, QueueName};
use crate::store::system_tables::encoding_error;

/// The size of one write. Each event's entry is encoded with the whole message.
const WRITE_BYTES: usize = 4 << 20;

/// The events that are in neither list were duplicates.
#[derive(Default)]
pub(super) struct Enqueued<'a> {
    pub(super) accepted: Vec<&'a Candidate>,
    pub(super) refused: Vec<&'a Candidate>,
}

/// Enqueues the events that may run, and dead-letters the refused ones separately. Returns `None` if the whole
/// dead letter must stay, because all are refused or one is too large for the store.
pub(super) async fn enqueue<'a>(
    split: &'a Split,
    operator: &Operator,
    queue: &QueueName,
    in_order: bool,
) -> Result<Option<Enqueued<'a>>, StoreError> {
    let mut enqueued = Enqueued::default();
    let size = split.events.first().map_or(0, Candidate::size);
    for events in split.events.chunks(WRITE_BYTES.div_ceil(size.max(1))) {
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
    if enqueued.refused.len() == split.events.len() {
        return Ok(None);
    }
    for event in &enqueued.refused {
        let mut entry = event.stored.entry(queue).ok_or_else(encoding_error)?;
        share(&operator.store, vec![&mut entry]).await?;
        operator.call(operator.queue()?.bury(entry, split.reason.to_owned(), split.history.clone())).await?;
    }
    Ok(Some(enqueued))
}
