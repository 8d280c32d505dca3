//! The settings of a worker whose source is the user's own loop.

use super::Chosen;
use crate::defaults::{OWN_LOOP_MAX_OPEN, own_loop};
use crate::flow::admission::control::CircuitBreaker;
use crate::settings::Settings;
use crate::worker::{Lanes, Limits};

/// For `einmal-app`: adds the defaults of the user's own loop to the settings.
pub fn own_loop_settings<L>(chosen: Chosen<L>) -> Settings {
    let mut settings = chosen.settings.or_policy(own_loop());
    settings.is_own_loop = true;
    if !chosen.explicit.has_breaker_choice {
        settings.control.breaker = Some(CircuitBreaker::default().max_open(OWN_LOOP_MAX_OPEN));
    }
    settings
}

/// For `einmal-app`: returns the concurrency that the user has set, if each partition is one lane by default.
#[must_use]
pub fn concurrency_in_default_order<L>(chosen: &Chosen<L>) -> Option<usize> {
    let handlers = chosen.worker.limits.handlers;
    let is_set = chosen.explicit.concurrency.is_some() || handlers != Limits::default().handlers;
    (is_set && chosen.explicit.lanes.is_none() && chosen.worker.lanes == Lanes::Partition).then_some(handlers)
}
