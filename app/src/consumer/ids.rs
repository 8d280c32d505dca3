//! A consumer's settings for messages that have no single ID field.

use einmal::{IdSource, Identify, MissingIdPolicy};

use super::Consumer;
use crate::source::Source;

impl<K: Source> Consumer<K> {
    /// Builds the message ID from [several fields](IdSource::json_fields) of the JSON payload. A message that lacks
    /// one of them is dead-lettered. Like [`id_at`](Self::id_at), this replaces the default sources.
    ///
    /// If a format splits the message, each field is read from the event, or else from the whole message.
    ///
    /// ```
    /// # use einmal_app::{Consumer, Source};
    /// # fn example<K: Source>(consumer: Consumer<K>) -> Consumer<K> {
    /// // `{"order": 42, "event": "shipped"}` has the ID `42/shipped`.
    /// consumer.id_from_fields(["/order", "/event"])
    /// # }
    /// ```
    #[doc(alias("composite", "compound"))]
    pub fn id_from_fields(mut self, pointers: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.id_sources.push(IdSource::json_fields(pointers));
        self
    }

    /// Identifies messages by their [content](MissingIdPolicy::Content), so that **equal messages are duplicates**.
    /// Use it if every message has something unique, such as a timestamp.
    ///
    /// **An event in a list is identified without its envelope**, so a timestamp next to the list does not count, and
    /// the consumer warns. Use [`id_from_fields`](Self::id_from_fields) then.
    ///
    /// This replaces the default sources. If you also set a source such as [`id_at`](Self::id_at), it applies only to
    /// messages that have no ID there. Of this and [`at_least_once`](Self::at_least_once), the last call applies.
    #[doc(alias = "hash")]
    pub const fn id_from_content(mut self) -> Self {
        self.missing_id = Some(MissingIdPolicy::Content);
        self
    }

    /// Gives [each delivery its own ID](MissingIdPolicy::AtLeastOnce). Retries, order, steps and dead letters work as
    /// usual, but **duplicates are not detected**. Use it if equal messages are separate events, such as button presses.
    ///
    /// It combines with other sources as [`id_from_content`](Self::id_from_content) does.
    #[doc(alias("id_per_delivery", "no_id"))]
    pub const fn at_least_once(mut self) -> Self {
        self.missing_id = Some(MissingIdPolicy::AtLeastOnce);
        self
    }
}

/// Returns `None` if the consumer uses the default sources.
pub(super) fn chosen(sources: Vec<IdSource>, missing: Option<MissingIdPolicy>) -> Option<Identify> {
    (!sources.is_empty() || missing.is_some()).then(|| Identify::new(sources).or(missing.unwrap_or_default()))
}
