//! Resolves a worker's settings. The environment overrides the user's code, which overrides derived values and the
//! table of defaults.

use std::time::Duration;

use super::batches::BatchNeeds;
use super::{Adapter, Chosen, WorkerBuilder};
use crate::flow::admission::control::{CircuitBreaker, RateLimit};
use crate::policy::{Field, Policy};
use crate::settings::Settings;
use crate::worker::processing::ordering::OrderRule;
use crate::worker::{DurableRetries, Lanes, Limits, WorkerConfig};

/// The settings that were set through their own setters, and not as part of a [`WorkerConfig`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Explicit {
    pub(crate) lanes: Option<Lanes>,
    /// Whether `lanes` comes from `order_by_key`.
    pub(crate) orders_by_key: bool,
    pub(super) concurrency: Option<usize>,
    pub(super) limits: Limits,
    pub(super) drain: Option<Duration>,
    pub(super) stalled_after: Option<Duration>,
    pub(super) batch_needs: Option<BatchNeeds>,
    pub(super) has_breaker_choice: bool,
    /// `Some(None)` turns durable retries off.
    pub(super) retries: Option<Option<DurableRetries>>,
}

impl Explicit {
    /// `default` is the adapter's order, and `settings` are as the adapter has returned them, with their retries.
    pub(super) fn order_rule(&self, default: Lanes, lanes: Lanes, settings: &Settings) -> OrderRule {
        let is_loop_with_retries = settings.is_own_loop && settings.retries.is_some();
        match (default, lanes) {
            _ if is_loop_with_retries && self.orders_by_key => OrderRule::LoopByKey,
            (_, Lanes::Partition) if is_loop_with_retries && self.lanes.is_none() => OrderRule::LoopByDefault,
            (Lanes::Partition, _) if self.orders_by_key => OrderRule::KeyOrPartition,
            _ if self.orders_by_key => {
                OrderRule::KeyOrUnordered { ignored_key: settings.ignored_key.clone() }
            }
            (Lanes::Partition, Lanes::Partition) if self.lanes.is_none() => OrderRule::PartitionByDefault,
            _ => OrderRule::Lanes,
        }
    }
}

/// For `einmal-app`: the settings that an operator has changed through the environment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Overrides {
    /// The maximum number of concurrent handlers.
    pub concurrency: Option<usize>,
    /// `Some(None)` removes the rate limit.
    pub rate_limit: Option<Option<RateLimit>>,
    /// The retention of outcomes.
    pub retention: Option<Duration>,
}

/// For `einmal-app`: what the user's code has set, which decides the [`Overrides`] that apply.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct InCode {
    /// Whether it has set the number of concurrent handlers.
    pub has_concurrency: bool,
    /// Whether it has set a rate limit.
    pub has_rate_limit: bool,
    /// Whether it has set the retention.
    pub has_retention: bool,
    /// The lease, which is the shortest valid retention.
    pub lease: Duration,
}

impl InCode {
    /// Describes a part that has a resolved `policy` and no rate limit.
    #[must_use]
    pub fn new(policy: &Policy, limits: Limits) -> Self {
        Self {
            has_concurrency: limits.handlers != Limits::default().handlers,
            has_rate_limit: false,
            has_retention: policy.is_set(Field::Retention),
            lease: policy.rules().lease,
        }
    }
}

/// A field that has its default value counts as not set, because it usually comes from `..Default::default()`.
fn merge<T: PartialEq>(new: T, default: T, earlier: T) -> T {
    if new == default { earlier } else { new }
}

fn merge_limits(new: Limits, earlier: Limits) -> Limits {
    let default = Limits::default();
    Limits {
        deliveries: merge(new.deliveries, default.deliveries, earlier.deliveries),
        bytes: merge(new.bytes, default.bytes, earlier.bytes),
        handlers: merge(new.handlers, default.handlers, earlier.handlers),
        waiting: merge(new.waiting, default.waiting, earlier.waiting),
    }
}

impl<L> Chosen<L> {
    pub(super) fn set_limits(&mut self, limits: Limits) {
        let default = Limits::default();
        let earlier = if self.settings.defaults.merges_settings {
            self.worker.limits
        } else {
            Limits { handlers: self.explicit.concurrency.unwrap_or(default.handlers), ..default }
        };
        self.worker.limits = merge_limits(limits, earlier);
        self.explicit.limits = self.worker.limits;
    }

    pub(super) fn set_worker(&mut self, new: WorkerConfig) {
        let default = WorkerConfig::default();
        let explicit = &mut self.explicit;
        explicit.orders_by_key &= self.settings.defaults.merges_settings && new.lanes == default.lanes;
        let earlier = if self.settings.defaults.merges_settings {
            explicit.lanes = merge(Some(new.lanes), Some(default.lanes), explicit.lanes);
            // The user may need this order, so it wins over the adapter's default.
            if explicit.lanes.is_none() && self.worker.lanes != new.lanes {
                tracing::warn!(
                    "`worker` sets `Lanes::Partition`, which runs a queue's messages one at a time: call `lanes` first \
                     to choose the order"
                );
            }
            if let Some(earlier) = explicit.lanes.filter(|&lanes| lanes != new.lanes) {
                tracing::warn!(
                    ?earlier,
                    "`Lanes::Partition` in `worker` has no effect after `lanes`: choose the order with `lanes` only"
                );
            }
            WorkerConfig { lanes: explicit.lanes.unwrap_or(default.lanes), ..self.worker }
        } else {
            if let Some(earlier) = explicit.lanes.take().filter(|&lanes| lanes != new.lanes) {
                tracing::warn!(?earlier, now = ?new.lanes, "`lanes` has no effect before `worker`: call it afterwards");
            }
            WorkerConfig {
                lanes: default.lanes,
                limits: explicit.limits,
                drain: explicit.drain.unwrap_or(default.drain),
                stalled_after: explicit.stalled_after.unwrap_or(default.stalled_after),
            }
        };
        self.worker = WorkerConfig {
            lanes: merge(new.lanes, default.lanes, earlier.lanes),
            limits: merge_limits(new.limits, earlier.limits),
            drain: merge(new.drain, default.drain, earlier.drain),
            stalled_after: merge(new.stalled_after, default.stalled_after, earlier.stalled_after),
        };
    }

    /// Fills in the values that the user has not set.
    pub(super) fn resolve(&mut self) {
        let defaults = self.settings.defaults;
        self.policy = defaults.resolve(self.policy);
        self.settings.policy = self.policy;
        if !self.explicit.has_breaker_choice {
            self.settings.control.breaker = defaults.circuit_breaker.then(CircuitBreaker::default);
        }
        let stalled_after = &mut self.worker.stalled_after;
        if self.explicit.stalled_after.is_none() && *stalled_after == WorkerConfig::default().stalled_after {
            *stalled_after = (3 * self.policy.time_limit()).max(*stalled_after);
        }
    }
}

impl<A: Adapter> WorkerBuilder<A> {
    /// For `einmal-app`: resolves the policy, and returns what the user has set. Call this after the user's setters.
    #[doc(hidden)]
    pub fn resolve_code(&mut self) -> InCode {
        let chosen = &mut self.chosen;
        chosen.policy = chosen.settings.defaults.resolve(chosen.policy);
        let mut code = InCode::new(&chosen.policy, chosen.worker.limits);
        code.has_concurrency |= chosen.explicit.concurrency.is_some();
        code.has_rate_limit = chosen.settings.control.rate.is_some();
        code
    }

    /// For `einmal-app`: applies `overrides`. Call this after the user's setters.
    #[doc(hidden)]
    pub fn with_overrides(mut self, overrides: Overrides) -> Self {
        if let Some(rate) = overrides.rate_limit {
            let control = &mut self.chosen.settings.control;
            control.rate = rate.map(|rate| rate.with_burst_of(control.rate));
        }
        if let Some(retention) = overrides.retention {
            self.chosen.policy = self.chosen.policy.with_retention(retention);
        }
        overrides.concurrency.into_iter().fold(self, Self::concurrency)
    }

    /// For the test harness: lets `change` call the builder's setters on top of `settings`, and returns the result
    /// without what only a worker applies.
    #[doc(hidden)]
    pub fn apply_to(mut self, settings: Settings, change: impl FnOnce(Self) -> Self) -> Settings {
        (self.chosen.policy, self.chosen.settings) = (settings.policy, settings);
        let Chosen { mut settings, policy, explicit, .. } = change(self).chosen;
        let is_default = settings.defaults.durable_retries && explicit.lanes != Some(Lanes::Partition);
        let retries = explicit.retries.unwrap_or_else(|| is_default.then(DurableRetries::default));
        settings.retries = retries.map(|retries| retries.dead_letter_holds_key(false));
        (settings.policy, settings.control) = (policy, Default::default());
        settings
    }
}
