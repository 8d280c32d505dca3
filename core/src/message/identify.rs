//! Where a message's id is found.

mod event_id;
mod identity;
mod lookup;
mod no_id;
mod qualify;
mod payload_reader;
mod search;
mod source;
mod normalize;
mod frameworks;

use futures_util::FutureExt;

pub(crate) use self::identity::{Identified, Identifier, Identity};
pub use self::lookup::{Decode, LookupId, NotNow, Undecoded};
pub(crate) use self::no_id::IdError;
pub use self::no_id::NoId;
pub use self::source::{CustomId, IdSource};
pub(crate) use self::frameworks::is_envelope;
use crate::error::InvalidSetting;
use crate::message::delivery::Delivery;
use crate::message::fingerprint::{INVALID_POINTER, is_pointer};
use crate::message::id::MessageId;

/// What to do with a record that has no value, by which Kafka deletes its key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Tombstones {
    /// It runs if it has an id, and else goes to the [policy for missing ids](MissingIdPolicy). The default.
    #[default]
    RunWithId,
    /// It runs. Where it has no id, its position is it.
    Run,
    /// It is settled without a run, and counted as passed.
    PassOver,
    /// It becomes a dead letter, without a run.
    DeadLetter,
}

/// What to do with a message that has no id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum MissingIdPolicy {
    /// It becomes a dead letter, without a run. The default.
    #[default]
    DeadLetter,
    /// Its position is its id: see [`IdSource::Position`] for what that can't do.
    Position,
    /// The worker stops with an error, and the message stays unsettled.
    Fail,
}

/// Finds message ids: the first place that holds one decides.
///
/// A place that holds something which is no usable id decides as well: the message then has none. The next
/// place could make another operation of it, and so could a default that many messages share. Where the id is
/// there and empty, the policy for missing ids decides.
#[derive(Clone, Debug)]
pub struct Identify {
    sources: Vec<IdSource>,
    /// Only for the [second look](search).
    fallback: Option<IdSource>,
    missing: MissingIdPolicy,
    per_topic: bool,
    shared_across_origins: bool,
    normalized: bool,
    strict_json: bool,
}

/// The places where producers put an id without being asked to, and nothing else:
///
/// 1. [CloudEvents](IdSource::cloud_events): a standard says that these two are the identity.
/// 2. The header `message-id`: a name that means nothing else.
/// 3. [MassTransit](IdSource::mass_transit), which means the same by its own name.
/// 4. [Debezium's outbox](IdSource::debezium_outbox): last, for a header called `id` can be anything. Should it
///    name a customer rather than a message, the second message of that customer is a conflict, which is loud.
///    Celery has its task's id there. A task that it tries again is another operation: `<id>#retry-1`.
/// 5. The header `NServiceBus.MessageId`, unless the position stands in for missing ids.
///
/// A record's key and position are never taken: the one orders messages, and the other is new when a producer
/// sends again. Nor is `idempotency-key`: services pass a request's key on to every message that it causes.
/// A message with none of these becomes a dead letter ([`MissingIdPolicy::DeadLetter`]).
impl Default for Identify {
    fn default() -> Self {
        let defaults = Self::new([
            IdSource::cloud_events(),
            IdSource::header("message-id"),
            IdSource::mass_transit(),
            IdSource::debezium_outbox(),
        ]);
        Self { fallback: Some(IdSource::header("NServiceBus.MessageId")), ..defaults }
    }
}

impl Identify {
    /// Looks in `sources`, in their order.
    #[must_use]
    pub fn new(sources: impl IntoIterator<Item = IdSource>) -> Self {
        Self {
            sources: sources.into_iter().collect(),
            fallback: None,
            missing: MissingIdPolicy::default(),
            per_topic: false,
            shared_across_origins: false,
            normalized: false,
            strict_json: false,
        }
    }

    /// With a policy for messages that have none.
    #[must_use]
    pub const fn or(mut self, missing: MissingIdPolicy) -> Self {
        self.missing = missing;
        self
    }

    /// Makes the topic, or the queue, a part of each id: for ids that are counted in each, as order 1 and customer 1.
    ///
    /// The id is then `topic:6:orders:1` or `queue:6:orders:1`, with the length of the name; `sha256:` and the hash of
    /// that where it is too long. These are new ids: what was done before this was set runs again if it is delivered
    /// again.
    #[must_use]
    pub const fn per_topic(mut self) -> Self {
        self.per_topic = true;
        self
    }

    /// Declares that an ID means the same operation in every topic, queue and cluster that feeds the scope, as UUIDs do.
    ///
    /// Without it, Einmal warns when it sees two such [origins](crate::Origin) in one scope. It changes no key. To separate
    /// the origins instead, see [`per_topic`](Self::per_topic).
    #[must_use]
    pub const fn shared_across_origins(mut self) -> Self {
        self.shared_across_origins = true;
        self
    }

    /// Makes one id of its spellings: quotes and white space around it are taken off, and a GUID in braces, in
    /// capitals or without dashes is written in small letters with dashes.
    ///
    /// Ids that were spelled otherwise are new ids: what was done under them before this was set runs again if it is
    /// delivered again.
    #[must_use]
    pub const fn normalized(mut self) -> Self {
        self.normalized = true;
        self
    }

    /// Never passes over a payload that might hold the ID. JSON behind a byte order mark is read wherever JSON is, and a
    /// message whose payload can't be read has no ID, instead of the ID from the next source.
    ///
    /// Without it, such a message keeps the ID that earlier releases gave it, and a warning is logged. With it, a message
    /// that was handled under that ID runs again if it is delivered again. Set it in new programs.
    #[must_use]
    pub const fn strict_json(mut self) -> Self {
        self.strict_json = true;
        self
    }

    pub(crate) const fn is_shared_across_origins(&self) -> bool {
        self.shared_across_origins
    }

    pub(crate) const fn is_per_topic(&self) -> bool {
        self.per_topic
    }

    /// What to do with a message that has none.
    #[must_use]
    pub const fn missing(&self) -> MissingIdPolicy {
        self.missing
    }

    /// Finds places where no message can have an id: each message would become a dead letter.
    pub(crate) fn check(&self) -> Result<(), InvalidSetting> {
        let problem = |problem: String| Err(InvalidSetting::new("identify", problem));
        if self.sources.is_empty() && self.missing != MissingIdPolicy::Position {
            return problem("must have a place to look for message ids in".to_owned());
        }
        for source in &self.sources {
            match source {
                IdSource::Header(name) | IdSource::DebeziumOutbox(name) if name.is_empty() => {
                    return problem("must name the header that holds the message id".to_owned());
                }
                IdSource::JsonPointer(pointer) | IdSource::Decoded(pointer, _)
                    if !pointer.is_empty() && !is_pointer(pointer) =>
                {
                    return problem(format!("{INVALID_POINTER}, not {pointer:?}"));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// The id of `delivery`.
    ///
    /// # Errors
    /// When no place holds one and the policy is not the position, or when a place holds one that can't be
    /// used; also when a [look-up](IdSource::lookup) does not answer at once.
    pub fn identify(&self, delivery: &Delivery) -> Result<MessageId, NoId> {
        match self.find(delivery, self.missing).now_or_never() {
            Some(Ok(found)) => found.map(|found| found.id),
            Some(Err(not_now)) => Err(NoId::NotNow(not_now)),
            None => Err(NoId::NotNow(NotNow::new("it takes its time"))),
        }
    }
}

#[cfg(test)]
mod tests;
