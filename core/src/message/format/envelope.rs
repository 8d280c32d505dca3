//! Finds the envelope around a list of events, whose fields may be all that tells two events apart.

use bytes::Bytes;

use super::Event;
use crate::message::payload;

/// What a message has besides its list of events.
#[derive(Clone, Default)]
pub(crate) enum Envelope {
    #[default]
    None,
    /// The text before the first event, and the text after the last.
    Around(Bytes, Bytes),
    /// It can't be separated from the events.
    Unknown,
}

impl Envelope {
    pub(super) fn new(message: &Bytes, events: &[Event]) -> Self {
        let [first, last] = [events.first(), events.last()]
            .map(|event| event.and_then(Event::data).map(Bytes::as_ref).unwrap_or_default());
        if !has_envelope(message, first, last) {
            return Self::None;
        }
        // Such events can have envelopes of their own, which would change with the order of the list.
        if events.iter().any(|event| event.id().is_some()) {
            return Self::Unknown;
        }
        let start = offset_in(message, first).or_else(|| windows(message, first)?.position(|at| at == first));
        let last_start =
            offset_in(message, last).or_else(|| windows(message, last)?.rposition(|at| at == last));
        match start.zip(last_start).filter(|(start, last_start)| start <= last_start) {
            Some((start, last_start)) => {
                Self::Around(message.slice(..start), message.slice(last_start + last.len()..))
            }
            None => Self::Unknown,
        }
    }
}

/// Returns where `part` starts, if it is a slice of `message`.
fn offset_in(message: &[u8], part: &[u8]) -> Option<usize> {
    let offset = part.as_ptr().addr().checked_sub(message.as_ptr().addr())?;
    (offset.checked_add(part.len())? <= message.len()).then_some(offset)
}

fn windows<'a>(message: &'a [u8], part: &[u8]) -> Option<std::slice::Windows<'a, u8>> {
    (!part.is_empty()).then(|| message.windows(part.len()))
}

/// Returns whether `message` is more than a plain list of events from `first` to `last`, as a JSON array or lines are.
/// That is also assumed if the events are not verbatim in it, as in a compressed message.
#[must_use]
pub fn has_envelope(message: &[u8], first: &[u8], last: &[u8]) -> bool {
    let (first, last) = (payload::without_mark(first).trim_ascii(), last.trim_ascii());
    let is_plain = |list: &[u8]| !first.is_empty() && list.starts_with(first) && list.ends_with(last);
    let text = payload::without_mark(message).trim_ascii();
    let elements = text.strip_prefix(b"[").and_then(|rest| rest.strip_suffix(b"]"));
    !is_plain(text) && !elements.map(<[u8]>::trim_ascii).is_some_and(is_plain)
}
