//! What a worker reports beside its deliveries: its health, its counters and its status for operators.

pub(super) mod blocked_partitions;
pub(super) mod control_report;
pub(crate) mod deployment;
pub(super) mod flood;
mod full_pool;
pub(super) mod housekeeping;
pub(super) mod missing_keys;
pub(super) mod operator_agent;
pub(super) mod summary;
pub(super) mod watchdog;
