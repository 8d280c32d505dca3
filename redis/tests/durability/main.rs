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
                crate::tools::run(Flavour::Redis, super::$name);
            }

            #[test]
            fn valkey() {
                crate::tools::run(Flavour::Valkey, super::$name);
            }
        }
    )+};
}

#[path = "../common/mod.rs"]
mod common;

mod again;
mod checks;
mod disk;
mod failover;
mod first;
mod keys;
mod log;
mod loss;
mod monitor;
mod proxy;
mod repeats;
mod rights;
mod tools;
mod waits;
