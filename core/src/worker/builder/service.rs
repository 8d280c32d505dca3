//! The calls through which `einmal-app` reads a builder's settings, and overrides them from the environment.

use std::time::Duration;

use super::{Adapter, WorkerBuilder};
use crate::error::InvalidSetting;
use crate::flow::admission::control::{ControlSettings, RateLimit};
use crate::message::id::Scope;
use crate::settings::Settings;
use crate::worker::Lanes;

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

#[doc(hidden)]
impl<A: Adapter> WorkerBuilder<A> {
    /// Sets a scope that [`scope`](Self::scope) may replace.
    pub fn with_default_scope(mut self, scope: Scope) -> Self {
        self.scope = Some(scope);
        self
    }

    /// Returns the scope, unless it is the adapter's.
    pub const fn explicit_scope(&self) -> Option<&Scope> {
        self.scope.as_ref()
    }

    /// Returns what was set with [`drain`](Self::drain) or [`worker`](Self::worker).
    pub const fn explicit_drain(&self) -> Option<Duration> {
        self.chosen.choices.drain
    }

    /// Returns whether [`identify`](Self::identify) was called.
    pub const fn has_identify(&self) -> bool {
        self.chosen.choices.has_identify
    }

    /// Orders by key with one lane for each, unless [`order_by_key`](Self::order_by_key) has done so already.
    pub fn with_key_lanes(self) -> Self {
        if self.chosen.choices.orders_by_key() { self } else { self.lanes(Lanes::Key) }
    }

    /// Returns the lease, which is the shortest valid retention.
    pub fn lease(&self) -> Duration {
        self.chosen.policy.rules().lease
    }

    /// Applies `overrides`. Call this after the user's setters.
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

    /// For the test harness: makes the setters apply on top of `settings`.
    pub fn with_settings(mut self, settings: Settings) -> Self {
        self.chosen.policy = settings.policy;
        self.chosen.settings = settings;
        self
    }

    /// For the test harness: returns the settings, without what only a worker applies.
    ///
    /// # Errors
    /// When a call has discarded an earlier setting.
    pub fn into_settings(self) -> Result<Settings, InvalidSetting> {
        self.chosen.choices.check()?;
        let mut settings = self.chosen.settings;
        settings.policy = self.chosen.policy;
        settings.retry_setup = self.chosen.choices.retries;
        settings.control = ControlSettings::default();
        Ok(settings)
    }
}
