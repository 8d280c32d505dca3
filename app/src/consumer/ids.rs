//! A consumer's settings that decide which messages are duplicates: their format, ID, scope and fingerprint.

use einmal::format::Format;
use einmal::{FingerprintPolicy, IdSource, Identify, MissingIdPolicy};

use super::Consumer;
use crate::source::Source;

/// # Message IDs and formats
impl<K: Source> Consumer<K> {
    /// Reads the message ID from the JSON payload, at a JSON pointer such as `/id` or `/order/number`.
    ///
    /// This and [`id_header`](Self::id_header) replace the default sources. If you call them several times, the first
    /// source that has an ID is used: to combine fields, call [`id_from_fields`](Self::id_from_fields). A message
    /// without an ID is dead-lettered, unless you choose [`id_from_content`](Self::id_from_content) or
    /// [`at_least_once`](Self::at_least_once).
    pub fn id_at(mut self, pointer: &str) -> Self {
        self.id_sources.push(IdSource::json_pointer(pointer));
        self
    }

    /// Reads the message ID from the header `name`. See [`id_at`](Self::id_at).
    pub fn id_header(mut self, name: &str) -> Self {
        self.id_sources.push(IdSource::header(name));
        self.id_header.get_or_insert_with(|| name.to_owned());
        self
    }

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

    /// Sets any other way to find message IDs, overriding [`id_at`](Self::id_at) and the other ID settings.
    ///
    /// `identify` is used as it is, whereas the other ID settings of a consumer are [strict](Identify::strict_json).
    /// A program that moves to `Service` therefore keeps its IDs if it passes its previous value here.
    pub fn identify(mut self, identify: Identify) -> Self {
        self.has_identify = true;
        self.configure(|builder| builder.identify(identify))
    }

    /// Sets the scope within which a message ID is handled once.
    ///
    /// Consumers of one service must have different scopes, because dead letters are redriven to the consumer of
    /// their scope. Changing the scope later makes all earlier messages new again. It has no effect on jobs.
    pub fn scope(mut self, scope: impl Into<String>) -> Self {
        self.scope = Some(scope.into());
        self
    }

    /// Sets which parts of a message must match for it to count as a duplicate.
    pub fn fingerprint(self, fingerprint: FingerprintPolicy) -> Self {
        self.configure(|builder| builder.fingerprint(fingerprint))
    }

    /// Sets the [format](mod@crate::format) of the messages. Each message is decoded once, and its ID, fingerprint,
    /// route and extractors use the result. An ID source that you have set stays in force.
    ///
    /// ```
    /// use einmal_app::format::CloudEvents;
    ///
    /// # use einmal_app::{Consumer, Source};
    /// # fn example<K: Source>(consumer: Consumer<K>) -> Consumer<K> {
    /// consumer.format(CloudEvents)
    /// # }
    /// ```
    #[doc(alias("avro", "codec", "debezium", "decode", "deserializer", "protobuf"))]
    pub fn format(self, format: impl Format) -> Self {
        self.configure(|builder| builder.format(format))
    }
}

/// Returns `None` if the consumer uses the default sources.
pub(super) fn chosen(sources: Vec<IdSource>, missing: Option<MissingIdPolicy>) -> Option<Identify> {
    (!sources.is_empty() || missing.is_some()).then(|| Identify::new(sources).or(missing.unwrap_or_default()))
}
