//! What the user has set on a worker's builder, and how that becomes a [`WorkerConfig`].

use std::fmt;
use std::time::Duration;

use crate::error::InvalidSetting;
use crate::flow::ordering::KeyChoice;
use crate::flow::outcome::retries::inputs::{AskedOrder, RetryChoices, Runner};
use crate::message::id::Scope;
use crate::message::order_field::OrderField;
use crate::policy::Policy;
use crate::settings::Settings;
use crate::worker::{DurableRetries, Lanes, Limits, WorkerConfig};

/// The order that the user has asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OrderChoice {
    Lanes(Lanes),
    ByKey,
    StrictPartition,
}

impl OrderChoice {
    /// Returns whether this order still holds if `later` replaces it.
    fn is_kept_by(self, later: Self) -> bool {
        self.lanes() == later.lanes() && (self != Self::ByKey || later == Self::ByKey)
    }

    const fn lanes(self) -> Lanes {
        match self {
            Self::Lanes(lanes) => lanes,
            Self::ByKey => Lanes::Key,
            Self::StrictPartition => Lanes::Partition,
        }
    }
}

/// Names the call that makes this choice.
impl fmt::Display for OrderChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Lanes(Lanes::Partition) => "`Lanes::Partition`",
            Self::Lanes(Lanes::Key) => "`Lanes::Key` or `order_by_header`",
            Self::Lanes(Lanes::None) => "`Lanes::None` or `unordered`",
            Self::ByKey => "`order_by_key` or `order_by_field`",
            Self::StrictPartition => "`strict_partition_order`",
        })
    }
}

/// The values that the user has set. A value from its own setter counts as set even if it equals its default.
#[derive(Clone, Debug, Default)]
pub(crate) struct Choices {
    pub(crate) order: Option<OrderChoice>,
    pub(crate) scope: Option<Scope>,
    pub(crate) has_identify: bool,
    pub(super) handlers: Option<usize>,
    pub(super) deliveries: Option<usize>,
    pub(super) bytes: Option<usize>,
    pub(super) waiting: Option<usize>,
    pub(super) drain: Option<Duration>,
    pub(super) stalled_after: Option<Duration>,
    pub(super) retries: RetryChoices,
    /// The first setting that a later call has discarded. Setters can't fail, so the build does.
    discarded: Option<InvalidSetting>,
}

/// In a struct, a field with its default value counts as not set, because it usually comes from `..Default::default()`.
fn set_field<T: PartialEq>(choice: &mut Option<T>, value: T, default: &T) {
    if value != *default {
        *choice = Some(value);
    }
}

impl Choices {
    pub(super) fn set_order(&mut self, order: OrderChoice) {
        if let Some(earlier) = self.order.filter(|earlier| !earlier.is_kept_by(order)) {
            let problem = format!(
                "is set twice, by {earlier} and then by {order}: remove one call. Removing the first keeps the current order"
            );
            self.discarded.get_or_insert(InvalidSetting::new("order", problem));
        }
        match order {
            OrderChoice::ByKey => self.retries.order = AskedOrder::Keys,
            OrderChoice::StrictPartition => self.retries.order = AskedOrder::Strict,
            OrderChoice::Lanes(_) => {}
        }
        self.order = Some(order);
    }

    pub(super) fn set_order_field(&mut self, earlier: Option<&OrderField>, field: &OrderField) {
        if earlier.is_some_and(|earlier| earlier != field) {
            let problem =
                "is called for several fields, but a message has one ordering key: remove the earlier calls";
            self.discarded.get_or_insert(InvalidSetting::new("order_by_field", problem));
        }
        self.set_order(OrderChoice::ByKey);
    }

    pub(super) fn set_scope(&mut self, scope: &Scope) {
        if let Some(earlier) = self.scope.replace(scope.clone()).filter(|earlier| earlier != scope) {
            let problem = format!(
                "is set twice, to {:?} and then to {:?}: remove the first call, which keeps the stored IDs",
                earlier.as_str(),
                scope.as_str()
            );
            self.discarded.get_or_insert(InvalidSetting::new("scope", problem));
        }
    }

    pub(super) fn set_identify(&mut self) {
        if self.has_identify {
            let problem = "is called twice, and the second call discards the first: remove the first, which keeps the \
                           stored IDs";
            self.discarded.get_or_insert(InvalidSetting::new("identify", problem));
        }
        self.has_identify = true;
    }

    pub(super) fn set_durable_retries(&mut self, retries: Option<DurableRetries>) {
        let earlier = self.retries.durable.flatten();
        if let Some(field) = earlier.and_then(|earlier| earlier.dropped_by(retries)) {
            let problem = format!(
                "is called twice, and the second call drops `{field}` from the first: pass all values in one call"
            );
            self.discarded.get_or_insert(InvalidSetting::new("durable_retries", problem));
        }
        self.retries.durable = Some(retries);
    }

    pub(super) fn set_limits(&mut self, limits: Limits) {
        let default = Limits::default();
        set_field(&mut self.handlers, limits.handlers, &default.handlers);
        set_field(&mut self.deliveries, limits.deliveries, &default.deliveries);
        set_field(&mut self.bytes, limits.bytes, &default.bytes);
        set_field(&mut self.waiting, limits.waiting, &default.waiting);
    }

    pub(super) fn set_config(&mut self, config: WorkerConfig) {
        let default = WorkerConfig::default();
        if config.lanes != default.lanes {
            self.set_order(OrderChoice::Lanes(config.lanes));
        }
        self.set_limits(config.limits);
        set_field(&mut self.drain, config.drain, &default.drain);
        set_field(&mut self.stalled_after, config.stalled_after, &default.stalled_after);
    }

    /// Fails if a call has discarded an earlier setting that decides the IDs, the order or the retries.
    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        self.discarded.clone().map_or(Ok(()), Err)
    }

    pub(super) fn orders_by_key(&self) -> bool {
        self.order == Some(OrderChoice::ByKey)
    }

    /// Completes the choices with the adapter's `default` configuration.
    pub(super) fn config(&self, default: &WorkerConfig, policy: &Policy) -> WorkerConfig {
        WorkerConfig {
            lanes: self.order.map_or(default.lanes, OrderChoice::lanes),
            limits: Limits {
                deliveries: self.deliveries.unwrap_or(default.limits.deliveries),
                bytes: self.bytes.unwrap_or(default.limits.bytes),
                handlers: self.handlers.unwrap_or(default.limits.handlers),
                waiting: self.waiting.unwrap_or(default.limits.waiting),
            },
            drain: self.drain.unwrap_or(default.drain),
            stalled_after: self.stalled_after.unwrap_or((3 * policy.time_limit()).max(default.stalled_after)),
        }
    }

    /// `default` is the adapter's order, and `lanes` the resolved one.
    pub(super) fn key_choice(&self, default: Lanes, lanes: Lanes, settings: &Settings) -> KeyChoice {
        let is_own_loop = settings.runner == Runner::OwnLoop;
        match self.order {
            Some(OrderChoice::ByKey) if is_own_loop => KeyChoice::LoopByKey,
            Some(OrderChoice::ByKey) if default == Lanes::Partition => KeyChoice::KeyOrPartition,
            Some(OrderChoice::ByKey) => {
                KeyChoice::KeyOrUnordered { ignored_key: settings.ignored_key.clone() }
            }
            None if lanes == Lanes::Partition && is_own_loop => KeyChoice::LoopByDefault,
            None if lanes == Lanes::Partition && default == Lanes::Partition => KeyChoice::PartitionByDefault,
            _ => KeyChoice::Lanes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An SQS FIFO queue is ordered by key unless the user chooses otherwise.
    #[test]
    fn configuration_that_sets_no_order_keeps_that_of_the_adapter() {
        let adapter = WorkerConfig { lanes: Lanes::Key, ..WorkerConfig::default() };
        let drain = Duration::from_secs(3);
        let mut choices = Choices::default();
        choices.set_config(WorkerConfig { drain, ..WorkerConfig::default() });
        let config = choices.config(&adapter, &Policy::default());
        assert_eq!((config.lanes, config.drain), (Lanes::Key, drain));
    }
}
