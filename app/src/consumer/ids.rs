//! A consumer's settings that decide which messages are duplicates: their format, ID, scope and fingerprint.

use einmal::format::Format;
use einmal::{FingerprintPolicy, IdSource, Identify, InvalidSetting, MissingIdPolicy};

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
        self.ids.sources.push(IdSource::json_pointer(pointer));
        self
    }

    /// Reads the message ID from the header `name`. See [`id_at`](Self::id_at).
    pub fn id_header(mut self, name: &str) -> Self {
        self.ids.sources.push(IdSource::header(name));
        self.ids.header.get_or_insert_with(|| name.to_owned());
        self
    }

    /// Builds the message ID from [several fields](IdSource::json_fields) of the JSON or form. A message that lacks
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
        self.ids.sources.push(IdSource::json_fields(pointers));
        self
    }

    /// Identifies messages by their [content](MissingIdPolicy::Content), so that **equal messages are duplicates**.
    /// Use it if every message has something unique, such as a timestamp.
    ///
    /// **An event in a list is identified without its envelope**, so an equal event with another timestamp next to the
    /// list is dead-lettered as a conflict. Use [`id_from_fields`](Self::id_from_fields) then.
    ///
    /// This replaces the default sources. If you also set a source such as [`id_at`](Self::id_at), it applies only to
    /// messages that have no ID there. It can't be combined with [`at_least_once`](Self::at_least_once).
    #[doc(alias = "hash")]
    pub const fn id_from_content(mut self) -> Self {
        self.ids.is_from_content = true;
        self
    }

    /// Gives [each delivery its own ID](MissingIdPolicy::AtLeastOnce). Retries, order, steps and dead letters work as
    /// usual, but **duplicates are not detected**. Use it if equal messages are separate events, such as button presses.
    ///
    /// It combines with other sources as [`id_from_content`](Self::id_from_content) does.
    #[doc(alias("id_per_delivery", "no_id"))]
    pub const fn at_least_once(mut self) -> Self {
        self.ids.is_per_delivery = true;
        self
    }

    /// [Includes the topic or queue](Identify::per_topic) in each ID. Use it if IDs are unique only within a topic.
    /// Adding it later changes the IDs, so earlier messages run again if they are redelivered.
    pub const fn per_topic(mut self) -> Self {
        self.ids.is_per_topic = true;
        self
    }

    /// Declares that [equal IDs mean the same operation](Identify::shared_across_origins) in every topic, queue and
    /// cluster that feeds the scope. It changes no ID. On Kafka and RabbitMQ, a duplicate may then have another topic,
    /// record key or routing key.
    pub const fn shared_across_origins(mut self) -> Self {
        self.ids.is_shared_across_origins = true;
        self
    }

    /// [Normalizes IDs](Identify::normalized), so that different spellings of a GUID are equal. Adding it later changes
    /// the IDs that were not in normal form.
    pub const fn normalized(mut self) -> Self {
        self.ids.is_normalized = true;
        self
    }

    /// Sets any other way to find message IDs. It can't be combined with [`id_at`](Self::id_at) or the other ID settings.
    ///
    /// `identify` is used as it is, whereas the other ID settings of a consumer are [strict](Identify::strict_json).
    /// A program that moves to `Service` therefore keeps its IDs if it passes its previous value here.
    pub fn identify(self, identify: Identify) -> Self {
        self.configure(|builder| builder.identify(identify))
    }

    /// Sets the scope within which a message ID is handled once.
    ///
    /// Consumers of one service must have different scopes, because dead letters are redriven to the consumer of
    /// their scope. Changing the scope later makes all earlier messages new again. It replaces the name that was
    /// passed to `subscribe`. A second call with another scope is refused, and so is any call on a job queue.
    pub fn scope(mut self, scope: impl Into<String>) -> Self {
        self.scopes.push(scope.into());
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

/// The ID settings of a consumer, apart from `identify`.
#[derive(Default)]
pub(crate) struct IdChoices {
    pub(crate) sources: Vec<IdSource>,
    /// The first header among `sources`.
    pub(crate) header: Option<String>,
    is_from_content: bool,
    is_per_delivery: bool,
    is_per_topic: bool,
    is_shared_across_origins: bool,
    is_normalized: bool,
}

impl IdChoices {
    /// Returns `None` if there is no such setting. `has_identify` says whether the user has also called `identify`.
    pub(super) fn resolve(self, has_identify: bool) -> Result<Option<Identify>, InvalidSetting> {
        let missing = match (self.is_from_content, self.is_per_delivery) {
            (true, true) => {
                let problem = "can't be combined with `at_least_once`, because both identify the messages that have \
                               no ID: delete the earlier of the two calls, which keeps the stored IDs";
                return Err(InvalidSetting::new("id_from_content", problem));
            }
            (true, false) => Some(MissingIdPolicy::Content),
            (false, true) => Some(MissingIdPolicy::AtLeastOnce),
            (false, false) => None,
        };
        let has_sources = !self.sources.is_empty() || missing.is_some();
        let has_options = self.is_per_topic || self.is_shared_across_origins || self.is_normalized;
        if has_identify && has_sources {
            let problem = "would discard `id_at`, `id_header`, `id_from_fields`, `id_from_content` or `at_least_once`. \
                           If this consumer has run before, delete `id_at` or that other call, which keeps the stored \
                           IDs. Otherwise delete `identify`, and chain `per_topic`, `shared_across_origins` or \
                           `normalized` onto the consumer";
            return Err(InvalidSetting::new("identify", problem));
        }
        if has_identify && has_options {
            let problem = "would discard the consumer's `per_topic`, `shared_across_origins` or `normalized`: call \
                           that method on the `Identify` instead";
            return Err(InvalidSetting::new("identify", problem));
        }
        if !has_sources && !has_options {
            return Ok(None);
        }
        let mut identify = match has_sources {
            true => Identify::new(self.sources).or(missing.unwrap_or_default()),
            false => Identify::default(),
        };
        if self.is_per_topic {
            identify = identify.per_topic();
        }
        if self.is_shared_across_origins {
            identify = identify.shared_across_origins();
        }
        if self.is_normalized {
            identify = identify.normalized();
        }
        Ok(Some(identify.strict_json()))
    }
}
