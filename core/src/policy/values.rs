//! The values of a [`Policy`]: those that the user has set, and the defaults for the rest.

use std::time::Duration;

use super::{Backoff, HOUR, OnExpired, OnLate, OnUnknown, Policy, PolicyBuilder, RETENTION, SECOND, YEAR};
use crate::error::{InvalidSetting, within};

/// Lists each setting once, with its type and its default.
macro_rules! values {
    ($($name:ident: $type:ty = $default:expr;)+) => {
        /// The values that the user has set. A value counts as set even if it equals its default.
        #[derive(Clone, Copy, Debug, Default, PartialEq)]
        pub(crate) struct Set {
            $(pub(crate) $name: Option<$type>,)+
        }

        /// A value for every setting.
        #[derive(Clone, Copy, Debug, PartialEq)]
        pub(super) struct Values {
            $(pub(super) $name: $type,)+
        }

        impl Default for Values {
            fn default() -> Self {
                Self { $($name: $default,)+ }
            }
        }

        impl Set {
            fn or(self, earlier: Self) -> Self {
                Self { $($name: self.$name.or(earlier.$name),)+ }
            }

            pub(super) fn unwrap_or(self, defaults: Values) -> Values {
                Values { $($name: self.$name.unwrap_or(defaults.$name),)+ }
            }
        }
    };
}

values! {
    lease: Duration = Duration::from_secs(30);
    retention: Duration = RETENTION;
    max_attempts: u32 = 5;
    max_crashes: u32 = 5;
    max_result: usize = 8 * 1024;
    backoff: Backoff = Backoff::default();
    time_limit: Duration = Duration::from_secs(300);
    max_wait: Duration = Duration::from_secs(5);
    max_age: Duration = 24 * HOUR;
    key_lifetime: Duration = 23 * HOUR;
    pipeline: usize = 64;
    batch: (usize, Duration) = (100, Duration::from_millis(10));
    shared_tx: usize = 1;
    only_process: bool = false;
    on_unknown: OnUnknown = OnUnknown::RunAgain;
    on_late: OnLate = OnLate::Run;
    on_expired: OnExpired = OnExpired::DeadLetter;
}

impl Policy {
    fn new(set: Set, defaults: Values) -> Self {
        Self { set, values: set.unwrap_or(defaults) }
    }

    /// For builders: inherits the values that only `earlier` sets.
    #[doc(hidden)]
    #[must_use]
    pub fn after(self, earlier: Self) -> Self {
        Self::new(self.set.or(earlier.set), self.values)
    }

    /// For adapters with their own defaults: takes the values that `defaults` sets and the user has not set.
    #[doc(hidden)]
    #[must_use]
    pub fn or_defaults(self, defaults: Self) -> Self {
        Self::new(self.set, defaults.set.unwrap_or(self.values))
    }

    /// For adapters whose senders retry for longer: raises the default retention, unless the user has set one.
    #[doc(hidden)]
    #[must_use]
    pub fn or_retention(self, retention: Duration) -> Self {
        let retention = retention.max(self.values.retention).min(10 * YEAR);
        Self::new(self.set, Values { retention, ..self.values })
    }

    /// For builders: replaces the retention. It is validated when the handler is built.
    #[doc(hidden)]
    #[must_use]
    pub fn with_retention(self, retention: Duration) -> Self {
        Self::new(Set { retention: Some(retention), ..self.set }, self.values)
    }

    /// Applies the default for a handler that has a `recover` function. If even that can't tell, a run is not safe.
    pub(crate) fn with_recovery(self) -> Self {
        Self::new(self.set, Values { on_unknown: OnUnknown::Park, ..self.values })
    }

    pub(crate) fn with_one_attempt(self) -> Self {
        Self::new(Set { max_attempts: Some(1), ..self.set }, self.values)
    }

    /// Validates a combined policy, whose lease and retention can come from different policies.
    pub(crate) fn check(&self) -> Result<(), InvalidSetting> {
        self.values.check()
    }
}

impl PolicyBuilder {
    /// Validates the settings and returns the policy.
    ///
    /// # Errors
    /// Names the first setting that is out of range, and its range.
    pub fn build(self) -> Result<Policy, InvalidSetting> {
        let policy = Policy::new(self.0, Values::default());
        policy.check()?;
        Ok(policy)
    }
}

impl Values {
    fn check(&self) -> Result<(), InvalidSetting> {
        within("lease", &self.lease, SECOND..=12 * HOUR)?;
        within("retention", &self.retention, self.lease..=10 * YEAR)?;
        within("max_attempts", &self.max_attempts, 1..=1000)?;
        within("max_crashes", &self.max_crashes, 1..=1000)?;
        within("time_limit", &self.time_limit, Duration::from_millis(1)..=12 * HOUR)?;
        within("backoff.initial", &self.backoff.initial, Duration::ZERO..=24 * HOUR)?;
        within("backoff.factor", &self.backoff.factor, 1.0..=100.0)?;
        within("backoff.max", &self.backoff.max, self.backoff.initial..=24 * HOUR)?;
        within("max_wait", &self.max_wait, Duration::ZERO..=Duration::from_secs(300))?;
        within("max_age", &self.max_age, SECOND..=10 * YEAR)?;
        within("key_lifetime", &self.key_lifetime, SECOND..=10 * YEAR)?;
        within("pipeline", &self.pipeline, 1..=4096)?;
        within("batch.max", &self.batch.0, 1..=10_000)?;
        within("batch.wait", &self.batch.1, Duration::ZERO..=60 * SECOND)?;
        within("shared_tx", &self.shared_tx, 1..=32)
    }
}
