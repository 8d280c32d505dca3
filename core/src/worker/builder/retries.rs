//! Decides whether a worker has durable retries.

use std::time::Duration;

use super::resolve::Explicit;
use crate::error::{InvalidSetting, within};
use crate::flow::outcome::retries::DurableRetries;
use crate::policy::{Field, Policy};
use crate::settings::Settings;
use crate::store::DedupStore;
use crate::worker::{Lanes, Worker};

/// What a worker's store offers to durable retries.
pub(super) struct StoreSupport {
    name: &'static str,
    has_queue: bool,
    /// Whether the store may hold the only copy of a message, without the user accepting that risk.
    is_safe: bool,
    is_embedded: bool,
    is_on_volatile_disk: bool,
}

impl StoreSupport {
    /// `is_inbox` says whether the handler writes in the store's transactions.
    pub(super) fn new(store: &dyn DedupStore, is_inbox: bool) -> Self {
        let capabilities = store.capabilities();
        Self {
            name: capabilities.name,
            has_queue: store.queue().is_some_and(|queue| queue.in_order().is_some()),
            is_embedded: capabilities.durable && !capabilities.shared,
            is_safe: capabilities.durable
                && (is_inbox || !capabilities.shared || capabilities.durable_in_failover),
            is_on_volatile_disk: store
                .local_state()
                .and_then(|local| local.disk())
                .is_some_and(|disk| disk.is_volatile),
        }
    }
}

/// Sets the durable retries of `settings`, which replace the default circuit breaker.
pub(super) fn resolve(
    settings: &mut Settings,
    explicit: &Explicit,
    store: &StoreSupport,
) -> Result<(), InvalidSetting> {
    let has_broker = settings.job_queue.is_none();
    // An embedded store has one process, so no other worker can get the later messages of a held key.
    settings.waits_in_place &= !store.is_embedded;
    let is_strict = has_broker && explicit.lanes == Some(Lanes::Partition);
    let scope = settings.scope.as_ref().map(tracing::field::display);
    let mut retries = match explicit.retries {
        Some(None) => return Ok(()),
        Some(Some(_)) if !store.has_queue => {
            let problem =
                format!("needs a store with an ordered queue, which the {} store lacks", store.name);
            return Err(InvalidSetting::new("durable_retries", problem));
        }
        Some(Some(retries)) => retries,
        None if !settings.defaults.durable_retries || is_strict || settings.sends_replies => return Ok(()),
        None if !store.has_queue => {
            tracing::info!(
                scope,
                store = store.name,
                "durable retries are off, because the store has no ordered queue"
            );
            return Ok(());
        }
        None if has_broker && !store.is_safe && !settings.waits_in_place => {
            tracing::warn!(
                scope,
                store = store.name,
                "durable retries are off, so a failing message can delay others, and with the default settings an \
                 outage of more than about five minutes dead-letters good messages. They are off because the store \
                 would hold the only copy of a waiting message, and may lose it in a restart or a failover; set \
                 `durable_retries(DurableRetries::default())` to accept that risk, or `durable_retries(None)` to \
                 silence this warning"
            );
            return Ok(());
        }
        None => DurableRetries::default(),
    };
    if let Some(limit) = retries.limit {
        within("durable_retries.limit.messages", &limit.messages, 1..=u64::MAX)?;
        within("durable_retries.limit.bytes", &limit.bytes, 1..=u64::MAX)?;
    }
    retries.waits_in_place = (is_strict || settings.waits_in_place) && !retries.overtake;
    if retries.waits_in_place && retries.dead_letter_holds_key {
        let problem = "needs messages to wait in the store, which they don't with `strict_partition_order`, \
             `Lanes::Partition` or a FIFO queue";
        return Err(InvalidSetting::new("dead_letter_holds_key", problem));
    }
    if retries.overtake && retries.dead_letter_holds_key {
        return Err(InvalidSetting::new(
            "dead_letter_holds_key",
            "can't be combined with `overtake`, which holds no key",
        ));
    }
    if is_strict && retries.overtake {
        tracing::warn!(
            scope,
            "the order is not strict, because `overtake` lets later messages pass a failed one in spite of \
             `strict_partition_order` or `Lanes::Partition`: remove one of the two settings"
        );
    }
    settings.stores_dead_letters |= retries.dead_letter_holds_key;
    if has_broker && !retries.waits_in_place && store.is_on_volatile_disk {
        tracing::warn!(
            scope,
            "the store holds the only copy of each message that waits for a retry, but is in memory or on an \
             overlay file system, so replacing the container or restarting the device can lose those messages: move the \
             store to a persistent volume, or set `durable_retries(None)`"
        );
    }
    let keeps_breaker = explicit.has_breaker_choice || (settings.is_own_loop && retries.waits_in_place);
    if !keeps_breaker {
        settings.control.breaker = None;
    }
    settings.retries = Some(retries);
    Ok(())
}

impl Worker {
    /// For an adapter's checks: returns the policy as the broker experiences it. A message that moves into the store
    /// has only its first attempt there.
    #[doc(hidden)]
    #[must_use]
    pub fn policy_at_broker(&self) -> Policy {
        let flow = self.flow();
        let hands_over = flow.retries.is_some_and(|retries| !retries.waits_in_place);
        if hands_over { flow.policy.with_one_attempt() } else { flow.policy }
    }

    /// For an adapter's checks: returns how long a message is retried, unless `max_attempts` determines that.
    #[doc(hidden)]
    #[must_use]
    pub fn retry_period(&self) -> Option<Duration> {
        let flow = self.flow();
        flow.retries.filter(|_| !flow.policy.is_set(Field::MaxAttempts)).map(|retries| retries.period)
    }
}
