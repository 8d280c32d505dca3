//! Tests of what the store preserves through crashes, power cuts and failovers, and of which servers it refuses.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

/// Turns each function into two tests, one on Redis and one on Valkey.
macro_rules! on_redis_and_valkey {
    ($($name:ident),+ $(,)?) => {$(
        mod $name {
            use einmal_services::redis::Flavour;

            #[test]
            fn redis() {
                crate::helpers::run(Flavour::Redis, super::$name);
            }

            #[test]
            fn valkey() {
                crate::helpers::run(Flavour::Valkey, super::$name);
            }
        }
    )+};
}

mod advisory;
mod checks;
mod data_loss;
mod disk;
mod doctor;
mod duplicates;
mod expiry;
mod failover;
mod fast_path;
mod handovers;
mod helpers;
mod hosted;
mod keys;
mod monitor;
mod permissions;
mod pools;
mod proxy;
mod retries;
mod sentinels;
mod sync_waits;

use einmal_test_support::redis as common;
