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
use crate::process_state::LocalState;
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
    /// Whether the program has asked for the order of each key, as opposed to an order that its source keeps unasked.
    pub(crate) asks_for_order: bool,
    /// Whether a dead letter may leave the store, or never reach it, without an operator's decision.
    pub(crate) may_lose_dead_letters: bool,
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
    /// A consumer that replies to requests, which stay at their broker until they have a result.
    ReplyingConsumer,
    OwnLoop,
    Jobs,
}

/// What a store offers to durable retries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreSupport {
    pub(crate) name: &'static str,
    pub(crate) has_queue: bool,
    /// Whether an acknowledged message in it survives a restart of the machine, and the replacement of a container.
    pub(crate) is_persistent: bool,
    pub(crate) is_shared: bool,
    /// Whether it is sled or fjall, which may be on a device where nobody can redrive a dead letter.
    pub(crate) is_embedded: bool,
}

impl StoreSupport {
    pub(crate) fn new(store: &dyn DedupStore) -> Self {
        let capabilities = store.capabilities();
        let disk = store.local_state().and_then(|local| local.disk());
        // The acknowledgements then wait for the sync.
        let syncs_late = store.local_state().is_some_and(LocalState::syncs_late);
        Self {
            name: capabilities.name,
            has_queue: store.queue().is_some(),
            is_persistent: (capabilities.durable || syncs_late)
                && disk.is_none_or(|disk| disk.volatile_directory.is_none()),
            is_shared: capabilities.shared,
            is_embedded: store.local_state().is_some_and(|local| local.timeline().is_some()),
        }
    }
}

/// The resolved settings for retries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetrySettings {
    /// `Some` if durable retries are on.
    pub(crate) durable: Option<Durable>,
    pub(crate) breaker: Option<CircuitBreaker>,
    /// Whether the program has asked for the order of each key, and has not given it up with `overtake`.
    pub(crate) keeps_key_order: bool,
    pub(crate) is_strict: bool,
    /// Why a message stays at its broker, if it does.
    pub(crate) at_broker: AtBroker,
    /// Whether a broker's messages wait in a store that can lose them, although `overtake` does not say so.
    pub(crate) overtakes_in_volatile_store: bool,
    /// The limits of a message with durable retries. A message that is in the store already has them in any case.
    pub(crate) durable_limits: RetryLimits,
    /// The limits of any other message.
    pub(crate) plain_limits: RetryLimits,
    /// Whether the policy's backoff replaces that of durable retries.
    pub(crate) has_own_backoff: bool,
    /// Whether the start of a worker makes failed messages due.
    pub(crate) wakes_at_start: bool,
    /// Whether failed messages are retried ahead of their backoff: by probes, after successful retries, and while they
    /// block a partition.
    pub(crate) wakes_early: bool,
}

/// The resolved form of [`DurableRetries`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Durable {
    pub(crate) overtake: bool,
    pub(crate) dead_letter_holds_key: bool,
    /// `None` leaves the limit to the store's size.
    pub(crate) limit: Option<Bound>,
    pub(crate) storing: Storing,
}

/// When a broker's message that must wait moves into the store. Otherwise it stays at its broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Storing {
    Always,
    /// Only if the broker may soon stop delivering it.
    NearLimit,
    Never,
}

/// Why a message that must wait stays at its broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AtBroker {
    StrictOrder,
    Fifo,
    Reply,
    NoQueue,
    VolatileStore,
}

/// When a failing message is dead-lettered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RetryLimits {
    pub(crate) max_attempts: u32,
    /// The age at which errors end. It is `Duration::MAX` if only the attempts end them.
    pub(crate) deadline: Duration,
    /// Whether that age includes the time that a message has spent behind others. The default deadline does, so that a
    /// key whose messages all fail can't fill the store. This does not apply to a key that a dead letter can hold.
    pub(crate) includes_time_behind: bool,
    /// Whether a message waits for an unavailable dependency without a limit.
    pub(crate) outlasts_outages: bool,
}

impl RetrySettings {
    /// Returns the limits of a message that fails for the first time.
    pub(crate) const fn limits(&self) -> RetryLimits {
        if self.durable.is_some() { self.durable_limits } else { self.plain_limits }
    }

    pub(crate) fn storing(&self) -> Storing {
        self.durable.map_or(Storing::Never, |durable| durable.storing)
    }

    /// Returns whether every message that must wait does so in the store, if it can.
    pub(crate) fn waits_in_store(&self) -> bool {
        self.storing() == Storing::Always
    }
}

/// Resolves the settings, or refuses those that contradict each other or the store.
pub(crate) fn resolve(
    policy: &Policy,
    choices: &RetryChoices,
    runner: Runner,
    store: &StoreSupport,
) -> Result<RetrySettings, InvalidSetting> {
    let durable = match choices.durable {
        Some(Some(_)) if !store.has_queue && runner != Runner::Harness => {
            let problem = format!("needs a store with a queue, which the {} store lacks", store.name);
            return Err(InvalidSetting::new("durable_retries", problem));
        }
        Some(chosen) => chosen,
        None => (runner != Runner::Caller).then(DurableRetries::default),
    };
    let durable = durable.map(|chosen| resolve_durable(chosen, choices, runner, store)).transpose()?;
    let breaker = match runner {
        Runner::Caller | Runner::Harness => None,
        _ => choices.breaker.unwrap_or_else(|| default_breaker(runner, durable)),
    };
    let set = &policy.set;
    let overtakes = durable.is_some_and(|durable| durable.overtake);
    Ok(RetrySettings {
        durable,
        breaker,
        keeps_key_order: choices.asks_for_order && !overtakes,
        is_strict: choices.is_strict,
        at_broker: why_at_broker(choices, runner, store),
        overtakes_in_volatile_store: overtakes
            && !store.is_persistent
            && !matches!(runner, Runner::Jobs | Runner::Harness),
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

fn storing(overtake: bool, choices: &RetryChoices, runner: Runner, store: &StoreSupport) -> Storing {
    // The restarts that use up a message's deliveries would also empty a store that ends with its process or container.
    let outlives_worker = store.is_persistent || store.is_shared;
    let at_broker = if store.has_queue && outlives_worker { Storing::NearLimit } else { Storing::Never };
    match runner {
        Runner::Jobs => Storing::Always,
        // Another worker, or the next one, could get the later messages of a key, and would not know that it is held.
        Runner::FifoConsumer if (store.is_shared || !store.is_persistent) && !overtake => Storing::Never,
        _ if choices.is_strict => at_broker,
        _ if choices.durable.flatten().is_some_and(DurableRetries::asks_for_store) => Storing::Always,
        Runner::ReplyingConsumer => at_broker,
        _ if store.has_queue && store.is_persistent => Storing::Always,
        _ => at_broker,
    }
}

const fn why_at_broker(choices: &RetryChoices, runner: Runner, store: &StoreSupport) -> AtBroker {
    match runner {
        _ if choices.is_strict => AtBroker::StrictOrder,
        Runner::FifoConsumer => AtBroker::Fifo,
        Runner::ReplyingConsumer => AtBroker::Reply,
        _ if store.has_queue => AtBroker::VolatileStore,
        _ => AtBroker::NoQueue,
    }
}

fn resolve_durable(
    chosen: DurableRetries,
    choices: &RetryChoices,
    runner: Runner,
    store: &StoreSupport,
) -> Result<Durable, InvalidSetting> {
    let overtake = chosen.overtake.unwrap_or(false);
    let storing = storing(overtake, choices, runner, store);
    let can_hold = storing == Storing::Always && store.has_queue && runner != Runner::ReplyingConsumer;
    let holds_by_default = choices.asks_for_order && can_hold && !overtake && !choices.may_lose_dead_letters;
    let dead_letter_holds_key = chosen.dead_letter_holds_key.unwrap_or(holds_by_default);
    if let Some(limit) = chosen.limit {
        within("durable_retries.limit.messages", &limit.messages, 1..=u64::MAX)?;
        within("durable_retries.limit.bytes", &limit.bytes, 1..=u64::MAX)?;
    }
    if choices.is_strict && overtake {
        let problem = "lets later messages pass a failed one, which `strict_partition_order` forbids: remove one of \
                       the two settings";
        return Err(InvalidSetting::new("overtake", problem));
    }
    if storing != Storing::Always && dead_letter_holds_key {
        let problem = "needs messages to wait in the store, which they don't with `strict_partition_order` or a FIFO queue";
        return Err(InvalidSetting::new("dead_letter_holds_key", problem));
    }
    if overtake && dead_letter_holds_key {
        let problem = "can't be combined with `overtake`, which holds no key";
        return Err(InvalidSetting::new("dead_letter_holds_key", problem));
    }
    let dead_letter_holds_key = dead_letter_holds_key && runner != Runner::Harness;
    Ok(Durable { overtake, dead_letter_holds_key, limit: chosen.limit, storing })
}

/// Durable retries replace the breaker, unless a message that waits in place blocks the user's own loop.
fn default_breaker(runner: Runner, durable: Option<Durable>) -> Option<CircuitBreaker> {
    match runner {
        Runner::OwnLoop => durable
            .is_none_or(|durable| durable.storing != Storing::Always)
            .then(|| CircuitBreaker::default().max_open(OWN_LOOP_MAX_OPEN)),
        _ => durable.is_none().then(CircuitBreaker::default),
    }
}
