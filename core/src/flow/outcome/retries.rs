//! The settings of durable retries, in which a message that must wait moves into the store's queue.

pub(in crate::flow) mod first_attempt;
pub(crate) mod held_job;
pub(crate) mod inputs;
pub(in crate::flow) mod other_sources;
pub(crate) mod placeholder;
pub(crate) mod placement;
pub(crate) mod plan;
pub(crate) mod recent;
pub(crate) mod resolve;
pub(crate) mod schedule;

use crate::outbox::Bound;

/// Moves a message that must wait into the store, so that it delays only the later messages of its own key. By default,
/// it stays at its broker instead if the store is not durable, and follows the same delays without the early retries.
///
/// The delays grow from about a second to ten minutes, or to an hour when thousands of keys fail. For 15 minutes after
/// a key has begun to fail, a worker also starts one retry early whenever none with its error has started for ten
/// seconds. Each successful retry starts two more early, and a restart starts them all.
///
/// Retries use about half of the concurrency at most. The messages behind a successful retry share all of it with new
/// messages.
///
/// A message that waits at its broker and blocks a whole partition or queue is retried at least every 30 seconds for
/// its first 15 minutes.
///
/// The retries end at the policy's [deadline](crate::PolicyBuilder::max_age).
///
/// If you set `max_attempts` or `backoff`, those 30 seconds don't apply, and only a restart starts retries early, and
/// only with ten attempts or more. Let the retries of a topic or queue finish before you stop consuming it, or they end
/// as dead letters.
///
/// Without durable retries, `Failure::retry_after` waits at most five minutes by default.
///
/// # Examples
///
/// ```
/// let retries = einmal::worker::DurableRetries::default().overtake(true);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct DurableRetries {
    overtake: Option<bool>,
    dead_letter_holds_key: Option<bool>,
    limit: Option<Bound>,
}

impl DurableRetries {
    /// Lets later messages of a key run while an earlier one waits.
    ///
    /// Messages that are already held stay held, so that one canary can't reorder a backlog. When all workers have this
    /// setting, `einmal queue release SCOPE` releases them.
    ///
    /// Messages then wait in any store. If that is not durable, a restart can lose them, and the worker warns of that.
    pub const fn overtake(mut self, overtake: bool) -> Self {
        self.overtake = Some(overtake);
        self
    }

    /// Makes a dead letter hold the later messages of its key until its redrive has succeeded, or it is archived or
    /// discarded. A redrive or archiving wakes the key. After anything else, such as a crash in between, the key continues
    /// about two seconds later, or 50 ms for each held key if that is longer.
    ///
    /// This is on by default if the program asks for order and its store can hold waiting messages. It asks with
    /// `order_by_key`, `order_by_field`, `order_by_header`, or the ordering key of a job or a webhook.
    ///
    /// Such dead letters always go to the store, and their IDs stay marked as failed for ten years. A message without
    /// a key, a conflicting duplicate, an expired message, and one that an operator has skipped hold no key. Without
    /// `order_by_key`, the messages that a batch handler has already run can't be held.
    ///
    /// Passing `false` alone does not move messages into a store that is not durable. To do that, also set
    /// [`limit`](Self::limit).
    pub const fn dead_letter_holds_key(mut self, holds: bool) -> Self {
        self.dead_letter_holds_key = Some(holds);
        self
    }

    /// Limits the messages that wait in the store. At the limit, the consumer applies backpressure. Messages that
    /// fail at the same time can exceed the limit, because each is checked before the others are stored.
    ///
    /// The default is a million messages, and a quarter of an embedded store's `max_bytes` or 1 GiB on other stores. On
    /// Redis, it is also at most a quarter of `maxmemory`, and one message for each KiB of that quarter.
    /// A job queue has its own limit instead.
    pub const fn limit(mut self, limit: Bound) -> Self {
        self.limit = Some(limit);
        self
    }

    const fn overtakes(self) -> bool {
        matches!(self.overtake, Some(true))
    }

    /// Returns whether the program asks that messages wait in any store. One that only turns holding off does not.
    const fn asks_for_store(self) -> bool {
        !matches!(
            self,
            Self { overtake: None | Some(false), dead_letter_holds_key: Some(false), limit: None }
        )
    }

    /// Names a value that `self` sets and `later` does not.
    pub(crate) fn dropped_by(self, later: Option<Self>) -> Option<&'static str> {
        let later = later.unwrap_or_default();
        let fields = [
            ("overtake", self.overtake.is_some() && later.overtake.is_none()),
            (
                "dead_letter_holds_key",
                self.dead_letter_holds_key.is_some() && later.dead_letter_holds_key.is_none(),
            ),
            ("limit", self.limit.is_some() && later.limit.is_none()),
        ];
        fields.into_iter().find_map(|(name, is_dropped)| is_dropped.then_some(name))
    }
}
