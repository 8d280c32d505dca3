//! The conformance suite for sources, which tests an adapter against its broker.
//!
//! Implement [`Broker`], and call [`source_conformance!`](crate::source_conformance) in a test file. The suite runs
//! in real time, because a broker does.

#![allow(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    reason = "the cases are tests, which report failures by panicking"
)]

pub mod cases;
mod fixture;

use std::fmt::Debug;
use std::time::Duration;

use einmal::worker::{Adapter, Summary, WorkerBuilder};
use tokio_util::sync::CancellationToken;

/// A message for the suite to publish.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Message {
    /// The message ID. Put it where the adapter's worker reads IDs by default.
    pub id: Option<String>,
    /// The value that must become the delivery's [key](einmal::Delivery::key).
    pub key: String,
    /// The payload.
    pub payload: Vec<u8>,
}

/// The worker type of a broker's adapter.
pub type WorkerOf<B> = <<B as Broker>::Adapter as Adapter>::Worker;

/// A test fixture for one queue or single-partition topic, with its dead-letter queue. Its methods should panic on
/// failure.
pub trait Broker: Sized {
    /// The adapter under test.
    type Adapter: Adapter<Error: Debug>;

    /// How long the broker's message counts may lag behind its actual state.
    const LAG: Duration = Duration::from_secs(120);

    /// Whether the broker accepts only text as a payload.
    const TEXT_ONLY: bool = false;

    /// The number of messages in the largest case. Lower it for a slow broker.
    const BACKLOG: usize = 5000;

    /// Creates an empty queue or topic. Return `None` to skip the case. `case` is the name of its test.
    fn create(case: &str) -> impl Future<Output = Option<Self>>;

    /// Publishes `messages` in order, and waits until the broker has confirmed them.
    fn publish(&self, messages: &[Message]) -> impl Future<Output = ()>;

    /// Returns how many messages the next consumer would receive. It is called only while there is no consumer.
    fn unsettled(&self) -> impl Future<Output = usize>;

    /// Returns the payloads of the dead letters. It is called at most once.
    fn dead_letters(&self) -> impl Future<Output = Vec<Vec<u8>>>;

    /// Returns a builder for a worker that consumes this queue or topic.
    fn builder(&self) -> WorkerBuilder<Self::Adapter>;

    /// Runs `worker` until `shutdown`, and closes its consumer.
    fn run(worker: &WorkerOf<Self>, shutdown: CancellationToken) -> impl Future<Output = ()>;

    /// Returns the current counters of `worker`.
    fn summary(worker: &WorkerOf<Self>) -> Summary;
}

/// Generates a test for each [case](crate::sources::cases) of the source suite. The argument is a type that
/// implements [`Broker`](crate::sources::Broker), as in `source_conformance!(MyQueue);`. To select cases, list
/// them after a semicolon: `source_conformance!(MyQueue; counters_add_up lane_runs_in_source_order);`.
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
            let name = stringify!($case);
            $crate::conformance::block_on($crate::sources::cases::$case::<$broker>(name));
        }
    )*};
}
