//! Applies the consumer's format, and then the field that it orders by. This precedes the claim, so an unavailable decoder
//! uses up no attempt.

use crate::clock::timeout;
use crate::flow::execution::recover;
use crate::flow::{AttemptError, Flow};
use crate::message::delivery::Delivery;
use crate::message::format::{View, is_unsplit_event};
use crate::message::identify::NotNow;
use crate::outcome::{FailReason, truncate_reason};
use crate::queue_format::split;

pub(crate) const SEVERAL_EVENTS: &str = "it has several events, but is in the store as one message: redrive it to split it, or \
    if it is a job, enqueue one job per event";
/// The handler would otherwise get the whole message once for each of its events.
const FORMAT_REMOVED: &str = "its header `einmal-event` selects one of several events, but the consumer has no format \
    that splits it: restore the format, and redrive it";

/// Returns at least one event. Without a format, that is `delivery` itself.
pub(crate) async fn events(flow: &Flow, delivery: &Delivery) -> Result<Vec<Delivery>, NotNow> {
    let events = apply_format(flow, delivery).await?;
    Ok(events.into_iter().map(|event| apply_order_field(flow, event)).collect())
}

fn apply_order_field(flow: &Flow, event: Delivery) -> Delivery {
    match &flow.identifier.order_field {
        Some(field) => field.apply(event),
        None => event,
    }
}

async fn apply_format(flow: &Flow, delivery: &Delivery) -> Result<Vec<Delivery>, NotNow> {
    let delivery = &mut delivery.clone();
    if delivery.unloaded_original().is_some() {
        let loaded = split::load(&flow.client.timed(), flow.queue.as_str(), delivery).await;
        loaded.map_err(|error| NotNow::new(format!("its message can't be read from the store: {error}")))?;
    }
    let Some(decoder) = &flow.identifier.decoder else { return Ok(vec![delivery.clone()]) };
    let limit = flow.client.call_timeout();
    let decoded = Box::pin(timeout(&*flow.clock, limit, decoder.decode(delivery))).await;
    decoded.unwrap_or_else(|| Err(NotNow::new(format!("no response within {limit:?}"))))
}

/// Decodes a stored or refetched delivery, which can't be split any more.
pub(in crate::flow) async fn one_event(flow: &Flow, delivery: &Delivery) -> Result<Delivery, NotNow> {
    let event = match <[Delivery; 1]>::try_from(apply_format(flow, delivery).await?) {
        Ok([event]) => event,
        Err(_) => delivery.clone().with_view(View::Unreadable(SEVERAL_EVENTS.to_owned())),
    };
    Ok(apply_order_field(flow, event))
}

/// Returns how the attempt ends if `delivery` has no event for the handler. Only a message whose identity was stored
/// gets that far.
pub(in crate::flow) fn refusal(delivery: &Delivery) -> Option<AttemptError> {
    if delivery.is_skipped() {
        return Some(AttemptError::Ignored);
    }
    let cause = delivery.decode_error().or_else(|| is_unsplit_event(delivery).then_some(FORMAT_REMOVED))?;
    let reason = format!("the payload can't be read: {cause}");
    Some(recover::permanent_failure(FailReason::Rejected(truncate_reason(reason))))
}
