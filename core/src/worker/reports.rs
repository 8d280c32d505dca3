//! What a worker reports beside its deliveries: its health and its gauges.

mod broken_pool;
pub(super) mod control_report;
pub(super) mod flood;
mod full_pool;
pub(super) mod housekeeping;
pub(crate) mod missing_keys;
pub(super) mod watchdog;
