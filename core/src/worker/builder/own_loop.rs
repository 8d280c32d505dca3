//! The settings of a worker whose source is the user's own loop.

use super::Chosen;
use crate::defaults::own_loop;
use crate::flow::outcome::retries::inputs::Runner;
use crate::settings::Settings;
use crate::worker::Lanes;

/// For `einmal-app`: adds the defaults of the user's own loop to the settings.
pub fn own_loop_settings<L>(chosen: Chosen<L>) -> Settings {
    let mut settings = chosen.settings.or_policy(own_loop());
    settings.runner = Runner::OwnLoop;
    settings
}

/// For `einmal-app`: returns the concurrency that the user has set, if each partition is one lane by default.
#[must_use]
pub fn concurrency_in_default_order<L>(chosen: &Chosen<L>) -> Option<usize> {
    chosen
        .choices
        .handlers
        .filter(|_| chosen.choices.order.is_none() && chosen.worker.lanes == Lanes::Partition)
}
