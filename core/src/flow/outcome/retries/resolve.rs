//! Turns the user's settings for retries into plain values, once, when a handler or a worker is built.
//!
//! Invariant: Nothing that runs a message asks whether the user has set a value.

#[cfg(test)]
mod tests;

use std::time::Duration;

use super::DurableRetries;
use super::inputs::{AskedOrder, QueueSupport, RetryChoices, Runner, StoreSupport};
use super::placement::{AtBroker, Placement, Storing};
use crate::defaults::{OWN_LOOP_MAX_OPEN, RETRY_DEADLINE};
use crate::error::{InvalidSetting, within};
use crate::flow::admission::control::CircuitBreaker;
use crate::outbox::Bound;
use crate::policy::Policy;

/// With a lower `max_attempts`, the starts of one deployment could use up a message's attempts.
const MIN_ATTEMPTS_TO_WAKE: u32 = 10;
/// The highest limit that every store can represent.
pub(crate) const UNLIMITED: u32 = i32::MAX.cast_unsigned();

/// The resolved settings for retries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetrySettings {
    /// `Some` if durable retries are on.
    pub(crate) durable: Option<Durable>,
    pub(crate) breaker: Option<CircuitBreaker>,
    /// The order that the program has asked for, and has not given up with `overtake`.
    pub(crate) order: AskedOrder,
    /// Why a message stays at its broker, if it does.
    pub(crate) at_broker: AtBroker,
    /// Why dead letters hold no keys, if the program relies on that and only its store prevents it.
    pub(crate) unheld_keys: Option<AtBroker>,
    /// Whether a broker's messages wait in a store that can lose them, although `overtake` does not say so.
    pub(crate) overtakes_in_volatile_store: bool,
    /// The limits of a message with durable retries. A message that is in the store already has them in any case.
    pub(crate) durable_limits: RetryLimits,
    /// The limits of any other message.
    pub(crate) plain_limits: RetryLimits,
    /// Whether the policy's backoff replaces that of durable retries.
    pub(crate) has_own_backoff: bool,
    pub(crate) early_retries: EarlyRetries,
}

/// When failed messages are retried ahead of their backoff.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EarlyRetries {
    Never,
    /// Only when a worker starts.
    AtStart,
    /// Also by probes, after successful retries, and while they block a partition.
    Always,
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

    /// Returns whether the worker relies on the store's queue, if only for the followers of dead letters.
    pub(crate) fn relies_on_queue(&self) -> bool {
        matches!(self.storing(), Storing::Always | Storing::BehindHolders)
    }
}

/// Resolves the settings, or refuses those that contradict each other or the store.
pub(crate) fn resolve(
    policy: &Policy,
    choices: &RetryChoices,
    runner: Runner,
    store: &StoreSupport,
) -> Result<RetrySettings, InvalidSetting> {
    let chosen = match choices.durable {
        Some(Some(_)) if store.queue == QueueSupport::None && runner != Runner::Harness => {
            let problem = format!("needs a store with a queue, which the {} store lacks", store.name);
            return Err(InvalidSetting::new("durable_retries", problem));
        }
        Some(chosen) => chosen,
        None => (runner != Runner::Caller).then(DurableRetries::default),
    };
    let placement = Placement { choices, runner, store };
    let durable = chosen.map(|chosen| resolve_durable(chosen, &placement)).transpose()?;
    let breaker = match runner {
        Runner::Caller | Runner::Harness => None,
        _ => choices.breaker.unwrap_or_else(|| default_breaker(runner, durable)),
    };
    let set = &policy.set;
    let overtakes = durable.is_some_and(|durable| durable.overtake);
    let has_broker = !matches!(runner, Runner::Jobs | Runner::Harness);
    Ok(RetrySettings {
        durable,
        breaker,
        order: if overtakes { AskedOrder::None } else { choices.order },
        // Without a rule, only the harness leaves its messages where they are, if its store has no queue.
        at_broker: placement.at_broker().unwrap_or(AtBroker::NoQueue),
        unheld_keys: placement
            .store_obstacle()
            .filter(|_| chosen.is_some_and(|chosen| expects_holds(chosen, choices))),
        overtakes_in_volatile_store: overtakes && has_broker && store.queue == QueueSupport::Volatile,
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
        early_retries: early_retries(policy),
    })
}

const fn early_retries(policy: &Policy) -> EarlyRetries {
    match policy.set.max_attempts {
        None if policy.set.backoff.is_none() => EarlyRetries::Always,
        None | Some(MIN_ATTEMPTS_TO_WAKE..) => EarlyRetries::AtStart,
        Some(_) => EarlyRetries::Never,
    }
}

fn resolve_durable(chosen: DurableRetries, placement: &Placement<'_>) -> Result<Durable, InvalidSetting> {
    check_durable(chosen, placement)?;
    let holds_key = chosen.dead_letter_holds_key.unwrap_or_else(|| holds_key_by_default(chosen, placement));
    Ok(Durable {
        overtake: chosen.overtakes(),
        dead_letter_holds_key: holds_key && placement.runner != Runner::Harness,
        limit: chosen.limit,
        storing: placement.storing(holds_key),
    })
}

/// Returns whether the program has asked for the order of each key, and has not given up any part of it.
fn expects_holds(chosen: DurableRetries, choices: &RetryChoices) -> bool {
    choices.order == AskedOrder::Keys && !chosen.overtakes() && chosen.dead_letter_holds_key != Some(false)
}

fn holds_key_by_default(chosen: DurableRetries, placement: &Placement<'_>) -> bool {
    let Placement { choices, runner, store } = *placement;
    let followers_wait_in_store =
        placement.can_hold_keys() && store.queue != QueueSupport::None && runner != Runner::ReplyingConsumer;
    expects_holds(chosen, choices) && followers_wait_in_store && !choices.may_lose_dead_letters
}

/// Refuses values that are out of range, or contradict each other.
fn check_durable(chosen: DurableRetries, placement: &Placement<'_>) -> Result<(), InvalidSetting> {
    if let Some(limit) = chosen.limit {
        within("durable_retries.limit.messages", &limit.messages, 1..=u64::MAX)?;
        within("durable_retries.limit.bytes", &limit.bytes, 1..=u64::MAX)?;
    }
    if placement.choices.order == AskedOrder::Strict && chosen.overtakes() {
        let problem = "lets later messages pass a failed one, which `strict_partition_order` forbids: remove one of \
                       the two settings";
        return Err(InvalidSetting::new("overtake", problem));
    }
    let asks_to_hold = chosen.dead_letter_holds_key == Some(true);
    if asks_to_hold && !placement.can_hold_keys() {
        let problem = "needs messages to wait in the store, which they don't with `strict_partition_order`, or with a FIFO \
                       queue and a store that is not durable";
        return Err(InvalidSetting::new("dead_letter_holds_key", problem));
    }
    if asks_to_hold && chosen.overtakes() {
        let problem = "can't be combined with `overtake`, which holds no key";
        return Err(InvalidSetting::new("dead_letter_holds_key", problem));
    }
    Ok(())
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
