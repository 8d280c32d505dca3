//! Tracks which values of a [`Policy`] the user has set, so that policies and defaults can be combined.

use std::time::Duration;

use super::{Policy, PolicyBuilder, YEAR};
use crate::error::InvalidSetting;
use crate::logs::early::log_early;

/// Lists each setting once, with its name and the fields that hold its value.
macro_rules! fields {
    ($($field:ident $name:literal: $($($path:ident).+),+;)+) => {
        /// A setting of a policy.
        #[derive(Clone, Copy)]
        pub(crate) enum Field {
            $($field),+
        }

        const NAMES: &[(Field, &str)] = &[$((Field::$field, $name)),+];

        impl Policy {
            /// Copies the values of `fields` from `other`.
            const fn copy_from(mut self, other: &Self, fields: u32) -> Self {
                $(if fields & Field::$field.bit() != 0 {
                    $(self.$($path).+ = other.$($path).+;)+
                })+
                self
            }
        }
    };
}

fields! {
    Lease "lease": rules.lease;
    Retention "retention": rules.retention;
    MaxAttempts "max_attempts": rules.max_failures;
    MaxCrashes "max_crashes": rules.max_crashes;
    MaxResult "max_result": rules.max_result;
    Backoff "backoff": backoff, rules.max_delay;
    TimeLimit "time_limit": time_limit;
    MaxWait "max_wait": max_wait;
    MaxAge "max_age": max_age;
    Pipeline "pipeline": pipeline;
    Batch "batch": batch;
    SharedTx "shared_tx": shared_tx;
    OnlyProcess "only_process": only_process;
    FailFast "fail_fast": fail_fast;
    OnUnknown "on_unknown": on_unknown;
    OnLate "on_late": on_late;
    OnExpired "on_expired": on_expired;
}

impl Field {
    const fn bit(self) -> u32 {
        1 << self as u32
    }
}

/// What the user has set. All values compare equal, so that policies with the same settings are equal.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Explicit {
    /// The fields that were set on this policy.
    own: u32,
    /// The fields that were set on the policies that this one [follows](Policy::after).
    inherited: u32,
    /// Whether the user called the old setters `max_run` or `max_failures`, so that errors use those names too.
    pub(super) uses_old_names: bool,
}

impl Explicit {
    const fn all(self) -> u32 {
        self.own | self.inherited
    }
}

impl PartialEq for Explicit {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl PolicyBuilder {
    pub(super) const fn mark(mut self, field: Field) -> Self {
        self.0.explicit.own |= field.bit();
        self
    }
}

impl Policy {
    pub(crate) const fn is_set(&self, field: Field) -> bool {
        self.explicit.all() & field.bit() != 0
    }

    /// For builders: inherits the values that only `earlier` sets. The table of defaults decides whether they stay.
    #[doc(hidden)]
    #[must_use]
    pub const fn after(self, earlier: Self) -> Self {
        let mut policy = self.or_defaults(earlier);
        policy.explicit.inherited |= earlier.explicit.all();
        policy
    }

    /// Undoes [`after`](Self::after), and warns of the values that are lost.
    pub(crate) fn without_inherited(mut self) -> Self {
        let lost = std::mem::take(&mut self.explicit.inherited) & !self.explicit.own;
        if lost != 0 {
            let names = NAMES.iter().filter(|(field, _)| lost & field.bit() != 0).map(|(_, name)| name);
            log_early!(
                WARN, settings = format!("{:?}", Vec::from_iter(names));
                "these settings have no effect, because a later `policy` replaces them: set them on that policy"
            );
        }
        self.copy_from(&Self::default(), lost)
    }

    /// For adapters with their own defaults: takes the values that `defaults` sets and the user has not set.
    #[doc(hidden)]
    #[must_use]
    pub const fn or_defaults(self, defaults: Self) -> Self {
        self.copy_from(&defaults, defaults.explicit.all() & !self.explicit.all())
    }

    /// For adapters whose senders retry for longer: raises the default retention, unless the user has set one.
    #[doc(hidden)]
    #[must_use]
    pub fn or_retention(mut self, retention: Duration) -> Self {
        if !self.is_set(Field::Retention) {
            self.rules.retention = retention.clamp(self.rules.retention, 10 * YEAR);
        }
        self
    }

    /// For builders: replaces the retention. It is validated when the handler is built.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_retention(self, retention: Duration) -> Self {
        PolicyBuilder(self).retention(retention).0
    }

    pub(crate) const fn with_one_attempt(mut self) -> Self {
        self.rules.max_failures = 1;
        self
    }

    /// Validates a combined policy, whose lease and retention can come from different policies.
    pub(crate) fn check(self) -> Result<(), InvalidSetting> {
        PolicyBuilder(self).build().map(drop)
    }
}
