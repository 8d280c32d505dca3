//! The last search for an ID, in JSON that has half of a surrogate pair.
//!
//! Invariant: It runs only for a message that has no other ID, so that no stored ID changes.
//! Tested by `half_an_emoji_changes_no_id_that_was_found_before`.

use bytes::Bytes;

use super::search::FoundId;
use super::source::extract_id;
use super::{Identify, NoId, decoded, normalize};
use crate::message::delivery::Delivery;
use crate::message::payload::surrogates::{REPLACEMENT, repaired_with};

impl Identify {
    /// Returns the ID that `original` has without its lone surrogates. `no_id` is the result of the ordinary search.
    pub(super) fn find_in_repaired(&self, original: &Delivery, no_id: &NoId) -> Option<FoundId> {
        if !matches!(no_id, NoId::Missing { .. } | NoId::Unreadable { .. } | NoId::Malformed { .. }) {
            return None;
        }
        let found = self.search_repaired(original, REPLACEMENT)?;
        // An ID that depends on the replacement has a lone surrogate itself. Different IDs would become equal.
        let other = self.search_repaired(original, br"\ufffc")?;
        (found.id == other.id).then_some(found)
    }

    fn search_repaired(&self, original: &Delivery, replacement: &[u8; 6]) -> Option<FoundId> {
        let repair = |json: Option<&Bytes>| repaired_with(json?, replacement).map(Bytes::from);
        // Only strict mode reads the JSON inside a form.
        let json = if self.strict_json { original.original_json() } else { original.payload() };
        let payload = repair(json);
        if payload.is_none() && repair(original.event()?.id_data()).is_none() {
            return None;
        }
        let delivery =
            if self.normalized { normalize::normalize_headers(original) } else { original.clone() };
        let delivery = normalize::unwrapped(&delivery.with_payload(payload.or_else(|| json.cloned())));
        for source in self.sources.iter().chain(&self.fallback) {
            // A function is called only once. The surrogate may have hidden its ID, which a later source must not replace.
            if source.is_function() {
                return None;
            }
            let (result, is_of_event) = match original.event().filter(|_| source.reads_json()) {
                Some(event) => {
                    decoded::read_json(source, original, event, self.normalized, Some(replacement))
                }
                None => (extract_id(source, &delivery, self.normalized), false),
            };
            if let Some(found) = self.qualify_id(result, source, &delivery).ok()? {
                let unwrapped = (!original.is_decoded()).then_some(delivery);
                return Some(FoundId { unwrapped, is_of_event, ..found });
            }
        }
        None
    }
}
