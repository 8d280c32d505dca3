//! The names of this crate's metrics, which all have the label `prefix`. The worker's metrics are in
//! [`einmal::names`].

/// Counter: times that a server was found to have lost data of the store, by label `extent`: `all` when it was flushed or
/// came back empty, `recent` when it came back with older data.
pub const DATA_LOSSES: &str = "einmal_redis_data_losses_total";
/// Counter: keys that the servers evicted while this process was using them, including the keys of other programs.
pub const EVICTED_KEYS: &str = "einmal_redis_evicted_keys_total";
