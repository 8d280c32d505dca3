//! Skips a message without an ID if a router would skip it anyway. Its dead letter could otherwise hold its key.
//!
//! Invariant: A type that the router skips needs no ID.
//! Tested by `only_a_message_that_the_router_skips_needs_no_id`.

use crate::flow::Flow;
use crate::message::delivery::Delivery;
use crate::message::identify::NoId;
use crate::unwind::caught;

impl Flow {
    /// Returns [`NoId::Skipped`] if the router skips `delivery`, and otherwise `no_id`.
    pub(crate) fn unless_skipped(&self, delivery: &Delivery, no_id: NoId) -> NoId {
        // The types of a message's events are unknown until it is decoded. The policy for tombstones has decided already.
        let is_undecoded = self.identifier.decoder.is_some() && !delivery.is_decoded();
        if is_undecoded
            || delivery.decode_error().is_some()
            || matches!(no_id, NoId::Skipped | NoId::Tombstone)
        {
            return no_id;
        }
        let handler = self.handler.as_ref().and_then(std::sync::Weak::upgrade);
        // A message whose selector panics is dead-lettered for its missing ID.
        let Some(skip) = handler.and_then(|handler| caught(|| handler.skip(delivery))?) else { return no_id };
        let cause = skip.chain().map(|chain| chain.to_string());
        self.reports.unusable.record_skip(cause.as_deref());
        NoId::Skipped
    }
}
