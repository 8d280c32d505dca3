//! What is public, one line for each: a function with its arguments, a struct with its fields, an enum with its variants,
//! a type with its traits. To compile is the test; only names of metrics and headers are compared as well.

mod amqp;
mod awaited;
mod claim;
mod client;
mod core;
mod http;
mod kafka;
mod postgres;
mod store;
mod testkit;
mod webhook;
mod worker;

use std::future::Ready;

use einmal::{Context, Failure};

use crate::own::{InTree, Letters, Own, OwnAck, OwnHarness, OwnWorker};

/// A handler.
type Job = fn(Context) -> Ready<Result<(), Failure>>;

/// A setting of a builder, or another change of a value.
type With<B, T> = fn(B, T) -> B;

/// These traits.
macro_rules! has {
    ($type:ty: $($bound:path),+) => {{
        fn has<T: $($bound +)+>() {}
        has::<$type>();
    }};
}
use has;

/// Items that can be reached at a second place.
#[allow(unused_imports, reason = "to find them is the test")]
mod elsewhere {
    pub use einmal::store::embedded::{Durability, Exported, Imported, Incomplete, Reset, Verified};
    pub use einmal::store::fjall::{
        Durability as _, FjallConfig, FjallConfigBuilder, FjallStore, FjallTx, FjallView, WritePoint,
    };
    pub use einmal::store::memory::{MemoryConfig, MemoryStore};
    pub use einmal::store::sled::{
        Durability as _, SledConfig, SledConfigBuilder, SledStore, SledTx, SledView, WritePoint as _,
    };
    pub use einmal::store::transactional::{TransactionalStore, TxAnswer};
    pub use einmal::store::{Capabilities, DedupStore, DedupStoreExt, Purged, Stats};
}

#[test]
fn what_was_public_is_public() {
    amqp::amqp();
    claim::claim();
    client::client();
    core::core();
    http::http();
    kafka::kafka();
    postgres::postgres();
    store::store();
    testkit::testkit();
    webhook::webhook();
    worker::worker();
}
