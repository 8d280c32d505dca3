//! Turns the user's settings for retries into plain values, once, when a handler or a worker is built.
//!
//! Invariant: Nothing that runs a message asks whether the user has set a value.

#[cfg(test)]
mod tests;

use std::time::Duration;

use super::DurableRetries;
use crate::defaults::{OWN_LOOP_MAX_OPEN, RETRY_DEADLINE};
use crate::error::{InvalidSetting, within};
use crate::flow::admission::control::CircuitBreaker;
use crate::outbox::Bound;
use crate::policy::Policy;
use crate::store::DedupStore;

/// With a lower `max_attempts`, the starts of one deployment could use up a message's attempts.
const MIN_ATTEMPTS_TO_WAKE: u32 = 10;
/// The highest limit that every store can represent.
pub(crate) const UNLIMITED: u32 = i32::MAX.cast_unsigned();

/// What the user has set on a worker's builder, besides the policy. `Some(None)` turns a mechanism off.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RetryChoices {
    pub(crate) durable: Option<Option<DurableRetries>>,
    pub(crate) breaker: Option<Option<CircuitBreaker>>,
    /// Whether a failed message must block its whole partition.
    pub(crate) is_strict: bool,
}

/// What passes the messages to the handler.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Runner {
    /// The user's code or an HTTP server, without a worker's builder.
    #[default]
    Caller,
    /// The test harness, which limits the attempts as a consumer does, but stores no message.
    Harness,
    Consumer,
    /// A consumer whose broker moves ordering keys between workers without notice.
    FifoConsumer,
    /// A consumer that replies to requests, whose senders don't wait for hours.
    ReplyingConsumer,
    OwnLoop,
    Jobs,
}

/// What a store offers to durable retries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreSupport {
    pub(crate) name: &'static str,
    pub(crate) has_ordered_queue: bool,
    pub(crate) is_durable: bool,
    /// Whether it is durable and serves one process.
    pub(crate) is_local: bool,
    /// Whether it is sled or fjall, which may be on a device where nobody can redrive a dead letter.
    pub(crate) is_embedded: bool,
}

impl StoreSupport {
    pub(crate) fn new(store: &dyn DedupStore) -> Self {
        let capabilities = store.capabilities();
        Self {
            name: capabilities.name,
            has_ordered_queue: store.queue().is_some_and(|queue| queue.in_order().is_some()),
            is_durable: capabilities.durable,
            is_local: capabilities.durable && !capabilities.shared,
            is_embedded: store.local_state().is_some_and(|local| local.timeline().is_some()),
        }
    }
}

/// The resolved settings for retries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetrySettings {
    /// `Some` if durable retries are on.
    pub(crate) durable: Option<Durable>,
    /// Why durable retries are off, if the store is the cause.
    pub(crate) obstacle: Option<Obstacle>,
    pub(crate) breaker: Option<CircuitBreaker>,
    /// The limits of a message with durable retries. A message that is in the store already has them in any case.
    pub(crate) durable_limits: RetryLimits,
    /// The limits of any other message.
    pub(crate) plain_limits: RetryLimits,
    /// Whether the policy's backoff replaces that of durable retries.
    pub(crate) has_own_backoff: bool,
    /// Whether the start of a worker makes failed messages due.
    pub(crate) wakes_at_start: bool,
    /// Whether probes and successful retries make failed messages due.
    pub(crate) wakes_early: bool,
}

/// The resolved form of [`DurableRetries`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Durable {
    pub(crate) overtake: bool,
    pub(crate) dead_letter_holds_key: bool,
    /// `None` leaves the limit to the store's size.
    pub(crate) limit: Option<Bound>,
    /// Whether the broker's messages are never handed over, and only follow the schedule.
    pub(crate) waits_in_place: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    NoOrderedQueue,
    VolatileStore,
}

/// When a failing message is dead-lettered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RetryLimits {
    pub(crate) max_attempts: u32,
    /// The age at which errors end. It is `Duration::MAX` if only the attempts end them.
    pub(crate) deadline: Duration,
    /// Whether that age includes the time that a message has spent behind others. The default deadline does, so that a
    /// key whose messages all fail can't fill the store.
    pub(crate) includes_time_behind: bool,
    /// Whether a message waits for an unavailable dependency without a limit.
    pub(crate) outlasts_outages: bool,
}

impl RetrySettings {
    /// Returns the limits of a message that fails for the first time.
    pub(crate) const fn limits(&self) -> RetryLimits {
        if self.durable.is_some() { self.durable_limits } else { self.plain_limits }
    }
}

/// Resolves the settings, or refuses those that contradict each other or the store.
pub(crate) fn resolve(
    policy: &Policy,
    choices: &RetryChoices,
    runner: Runner,
    store: &StoreSupport,
) -> Result<RetrySettings, InvalidSetting> {
    // A local store has one process, so no other worker can get the later messages of a held key.
    let must_wait_in_place = choices.is_strict || (runner == Runner::FifoConsumer && !store.is_local);
    let (chosen, obstacle) = match choices.durable {
        Some(Some(_)) if !store.has_ordered_queue && runner != Runner::Harness => {
            let problem =
                format!("needs a store with an ordered queue, which the {} store lacks", store.name);
            return Err(InvalidSetting::new("durable_retries", problem));
        }
        Some(chosen) => (chosen, None),
        None if choices.is_strict => (None, None),
        None => default_retries(runner, store),
    };
    let mut durable =
        chosen.map(|chosen| durable(chosen, choices.is_strict, must_wait_in_place)).transpose()?;
    if let Some(durable) = durable.as_mut().filter(|_| runner == Runner::Harness) {
        durable.dead_letter_holds_key = false;
    }
    let breaker = match runner {
        Runner::Caller | Runner::Harness => None,
        _ => choices.breaker.unwrap_or_else(|| default_breaker(runner, durable)),
    };
    let set = &policy.set;
    Ok(RetrySettings {
        durable,
        obstacle,
        breaker,
        durable_limits: RetryLimits {
            max_attempts: set.max_attempts.unwrap_or(UNLIMITED),
            deadline: set.max_age.unwrap_or(RETRY_DEADLINE),
            includes_time_behind: set.max_age.is_none(),
            outlasts_outages: set.max_age.is_none() && store.is_embedded,
        },
        plain_limits: RetryLimits {
            max_attempts: policy.rules().max_failures,
            deadline: set.max_age.unwrap_or(Duration::MAX),
            includes_time_behind: false,
            outlasts_outages: false,
        },
        has_own_backoff: set.backoff.is_some(),
        wakes_at_start: set.max_attempts.is_none_or(|attempts| attempts >= MIN_ATTEMPTS_TO_WAKE),
        wakes_early: set.max_attempts.is_none() && set.backoff.is_none(),
    })
}

fn default_retries(runner: Runner, store: &StoreSupport) -> (Option<DurableRetries>, Option<Obstacle>) {
    match runner {
        Runner::Caller | Runner::ReplyingConsumer | Runner::OwnLoop => (None, None),
        Runner::Harness => (Some(DurableRetries::default()), None),
        _ if !store.has_ordered_queue => (None, Some(Obstacle::NoOrderedQueue)),
        // Jobs are in the store anyway, and the messages of a FIFO queue stay at their broker.
        Runner::Consumer if !store.is_durable => (None, Some(Obstacle::VolatileStore)),
        Runner::Consumer | Runner::FifoConsumer | Runner::Jobs => (Some(DurableRetries::default()), None),
    }
}

fn durable(
    chosen: DurableRetries,
    is_strict: bool,
    must_wait_in_place: bool,
) -> Result<Durable, InvalidSetting> {
    let overtake = chosen.overtake.unwrap_or(false);
    let dead_letter_holds_key = chosen.dead_letter_holds_key.unwrap_or(false);
    let waits_in_place = must_wait_in_place && !overtake;
    if let Some(limit) = chosen.limit {
        within("durable_retries.limit.messages", &limit.messages, 1..=u64::MAX)?;
        within("durable_retries.limit.bytes", &limit.bytes, 1..=u64::MAX)?;
    }
    if is_strict && overtake {
        let problem = "lets later messages pass a failed one, which `strict_partition_order` forbids: remove one of \
                       the two settings";
        return Err(InvalidSetting::new("overtake", problem));
    }
    if waits_in_place && dead_letter_holds_key {
        let problem = "needs messages to wait in the store, which they don't with `strict_partition_order` or a FIFO queue";
        return Err(InvalidSetting::new("dead_letter_holds_key", problem));
    }
    if overtake && dead_letter_holds_key {
        let problem = "can't be combined with `overtake`, which holds no key";
        return Err(InvalidSetting::new("dead_letter_holds_key", problem));
    }
    Ok(Durable { overtake, dead_letter_holds_key, limit: chosen.limit, waits_in_place })
}

/// Durable retries replace the breaker, unless a message that waits in place blocks the user's own loop.
fn default_breaker(runner: Runner, durable: Option<Durable>) -> Option<CircuitBreaker> {
    match runner {
        Runner::OwnLoop => durable
            .is_none_or(|durable| durable.waits_in_place)
            .then(|| CircuitBreaker::default().max_open(OWN_LOOP_MAX_OPEN)),
        _ => durable.is_none().then(CircuitBreaker::default),
    }
}
