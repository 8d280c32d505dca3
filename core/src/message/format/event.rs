//! [`Event`], the decoded content of a message.

use std::fmt;

use bytes::Bytes;
use serde::Serialize;
use sha2::{Digest, Sha256};

use super::Undecoded;
use super::envelope::Envelope;
use crate::message::id::{MAX_LEN, check};

/// An event that a [`Format`](super::Format) has decoded. `Debug` shows only its size.
///
/// # Examples
///
/// ```
/// use einmal::format::Event;
///
/// let event = Event::new(r#"{"cents": 100}"#).with_id("payment-1").with_type("paid");
/// assert_eq!((event.id(), event.event_type()), (Some("payment-1"), Some("paid")));
/// ```
#[derive(Clone)]
pub struct Event(Box<Parts>);

#[derive(Clone, Default)]
struct Parts {
    data: Option<Bytes>,
    id: Option<String>,
    event_type: Option<String>,
    ordering_key: Option<Bytes>,
    compared: Option<Bytes>,
    id_data: Option<Bytes>,
    with_branches: Option<Bytes>,
    root_branch: Option<String>,
    envelope: Envelope,
}

/// Adds the branches of an event's unions, which its data does not show. `compared` is the compared JSON with their
/// names. `root` becomes the event's type.
#[must_use]
pub fn with_union_branches(mut event: Event, compared: Bytes, root: Option<String>) -> Event {
    event.0.with_branches = Some(compared);
    event.0.root_branch = root;
    event
}

impl Event {
    /// Creates an event with the data that the handler reads, which is usually JSON.
    #[must_use]
    pub fn new(data: impl Into<Bytes>) -> Self {
        Self(Box::new(Parts { data: Some(data.into()), ..Parts::default() }))
    }

    /// Creates an event without data, to which the [tombstone policy](crate::Tombstones) applies.
    #[must_use]
    pub fn tombstone() -> Self {
        Self(Box::default())
    }

    /// Creates an event whose data is `value` as JSON.
    ///
    /// # Errors
    /// Fails if JSON cannot represent `value`, such as a map whose keys are lists.
    pub fn json<T: Serialize + ?Sized>(value: &T) -> Result<Self, Undecoded> {
        let unreadable = |error| Undecoded::Unreadable(format!("it can't be converted to JSON: {error}"));
        serde_json::to_vec(value).map(Self::new).map_err(unreadable)
    }

    /// Sets the message ID, for consumers that set no ID source. The [default sources](crate::Identify::default) take
    /// precedence, unless the event is part of a [list](super::Decoded::Many).
    ///
    /// An ID that is longer than 255 bytes or has control characters is replaced by its hash.
    #[must_use]
    pub fn with_id(mut self, id: impl Into<String>) -> Self {
        let id = id.into();
        // A blank ID must stay unusable, because unrelated events would share its hash.
        let is_kept = id.trim().is_empty() || check("message id", &id, MAX_LEN).is_ok();
        self.0.id = Some(if is_kept { id } else { format!("sha256:{}", hex::encode(Sha256::digest(id))) });
        self
    }

    /// Sets the type by which the event is routed. Duplicates must have the same type.
    #[must_use]
    pub fn with_type(mut self, name: impl Into<String>) -> Self {
        self.0.event_type = Some(name.into());
        self
    }

    /// Sets the ordering key. The default is the message's key.
    #[must_use]
    pub fn with_ordering_key(mut self, key: impl Into<Bytes>) -> Self {
        self.0.ordering_key = Some(key.into());
        self
    }

    /// Sets the content that duplicates must share. The default is the data. In JSON, whitespace, the order of members
    /// and members that are null do not matter.
    #[must_use]
    pub fn compared_by(mut self, content: impl Into<Bytes>) -> Self {
        self.0.compared = Some(content.into());
        self.0.with_branches = None;
        self
    }

    /// For formats that fill in defaults: sets the JSON that ID pointers read, so that a default never becomes an ID.
    #[doc(hidden)]
    #[must_use]
    pub fn with_id_data(mut self, json: Bytes) -> Self {
        self.0.id_data = Some(json);
        self
    }

    /// Returns the data, or `None` for a tombstone.
    #[must_use]
    pub fn data(&self) -> Option<&Bytes> {
        self.0.data.as_ref()
    }

    /// Returns the ID that the format has set. The consumer may use [another one](Self::with_id).
    #[must_use]
    pub fn id(&self) -> Option<&str> {
        self.0.id.as_deref()
    }

    /// Returns the type, if the format has set one.
    #[must_use]
    pub fn event_type(&self) -> Option<&str> {
        self.type_without_branch().or(self.0.root_branch.as_deref())
    }

    pub(crate) fn type_without_branch(&self) -> Option<&str> {
        self.0.event_type.as_deref()
    }

    pub(crate) fn compared_with_branches(&self) -> Option<&Bytes> {
        self.0.with_branches.as_ref()
    }

    pub(crate) fn ordering_key(&self) -> Option<&Bytes> {
        self.0.ordering_key.as_ref()
    }

    pub(crate) fn compared(&self) -> Option<&Bytes> {
        self.0.compared.as_ref().or(self.data())
    }

    pub(crate) fn id_data(&self) -> Option<&Bytes> {
        self.0.id_data.as_ref().or(self.data())
    }

    /// Returns whether the event is from a list in a message that has more than that list.
    pub(crate) fn is_in_envelope(&self) -> bool {
        !matches!(self.0.envelope, Envelope::None)
    }

    /// Returns the event's message without its list of events, if the two can be separated.
    pub(crate) fn envelope(&self) -> Option<Vec<u8>> {
        let Envelope::Around(before, after) = &self.0.envelope else { return None };
        Some([before.as_ref(), after.as_ref()].concat())
    }

    pub(super) fn with_envelope(mut self, envelope: Envelope) -> Self {
        self.0.envelope = envelope;
        self
    }

    pub(super) fn size(&self) -> usize {
        let Parts { data, ordering_key, compared, id_data, with_branches, .. } = &*self.0;
        [data, ordering_key, compared, id_data, with_branches].into_iter().flatten().map(Bytes::len).sum()
    }

    /// Copies the content, which may be a slice of a buffer that holds all events of the message.
    pub(super) fn detached(mut self) -> Self {
        let Parts { data, ordering_key, compared, id_data, with_branches, .. } = &mut *self.0;
        for bytes in [data, ordering_key, compared, id_data, with_branches].into_iter().flatten() {
            *bytes = Bytes::copy_from_slice(bytes);
        }
        self
    }
}

impl fmt::Debug for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Event").field("data_len", &self.data().map(Bytes::len)).finish_non_exhaustive()
    }
}
