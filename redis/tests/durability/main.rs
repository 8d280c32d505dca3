//! What the store keeps through crashes, power cuts and failovers, and which servers it refuses.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test says what is wrong by failing"
)]

/// Makes two tests of each function, one for each server.
macro_rules! on_both {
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

#[path = "../common/mod.rs"]
mod common;

mod retries;
mod checks;
mod disk;
mod failover;
mod fast_path;
mod keys;
mod log;
mod data_loss;
mod monitor;
mod proxy;
mod duplicates;
mod permissions;
mod helpers;
mod sync_waits;
