//! The conformance suite for sources: what every adapter must do with its broker.
//!
//! Implement [`Broker`], and call [`source_conformance!`](crate::source_conformance) in a test file. Time is real here, for
//! a broker's is.

#![allow(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    reason = "cases are tests that live in a library: to panic is how they fail"
)]

pub mod cases;
mod fixture;

use std::fmt::Debug;
use std::time::Duration;

use einmal::worker::{Adapter, Summary, WorkerBuilder};
use tokio_util::sync::CancellationToken;

/// A message for a broker.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Message {
    /// To be put where the adapter's worker finds ids by default.
    pub id: Option<String>,
    /// To become the delivery's [key](einmal::Delivery::key).
    pub key: String,
    /// Its bytes.
    pub payload: Vec<u8>,
}

/// The worker of a broker's adapter.
pub type WorkerOf<B> = <<B as Broker>::Adapter as Adapter>::Worker;

/// One queue, or a topic of one partition, with a place for its dead letters. Its methods panic when they fail.
pub trait Broker: Sized {
    /// What is tested.
    type Adapter: Adapter<Error: Debug>;

    /// For how long its counts may lag behind what has happened.
    const LAG: Duration = Duration::from_secs(120);

    /// A new and empty one; `None` skips the case.
    fn create(case: &str) -> impl Future<Output = Option<Self>>;

    /// Publishes these in their order, and waits until the broker has them.
    fn publish(&self, messages: &[Message]) -> impl Future<Output = ()>;

    /// How many messages the next consumer would get. Asked only while there is none.
    fn unsettled(&self) -> impl Future<Output = usize>;

    /// The payloads of the dead letters. Asked once.
    fn dead_letters(&self) -> impl Future<Output = Vec<Vec<u8>>>;

    /// Of a worker that consumes it.
    fn builder(&self) -> WorkerBuilder<Self::Adapter>;

    /// Runs `worker` until `shutdown`, and closes its consumer.
    fn run(worker: &WorkerOf<Self>, shutdown: CancellationToken) -> impl Future<Output = ()>;

    /// What `worker` has answered so far.
    fn summary(worker: &WorkerOf<Self>) -> Summary;
}

/// Makes a test of each [case](crate::sources::cases) for a type that is a [`Broker`](crate::sources::Broker):
/// `source_conformance!(MyQueue);`.
#[macro_export]
macro_rules! source_conformance {
    ($broker:ty) => {
        $crate::source_conformance!($broker;
            duplicates_run_once_and_are_all_settled
            lane_runs_in_source_order
            nothing_is_settled_while_outcomes_cannot_be_stored
            messages_completed_before_shutdown_are_not_redelivered
            time_in_a_local_buffer_does_not_consume_the_lease
            delayed_retry_runs_on_redelivery
            rejected_payload_is_dead_lettered_unchanged
            oversized_result_is_dropped_and_its_message_does_not_run_again
            slow_key_does_not_block_other_keys
            counters_add_up
        );
    };
    ($broker:ty; $($case:ident)*) => {$(
        #[test]
        fn $case() {
            $crate::conformance::block_on($crate::sources::cases::$case::<$broker>(stringify!($case)));
        }
    )*};
}
