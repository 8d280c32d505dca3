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
            repeats_run_once_and_all_is_settled
            a_lane_runs_in_the_order_of_its_source
            scenario_10_nothing_is_settled_while_outcomes_cant_be_stored
            scenario_17_what_is_done_before_a_stop_is_not_delivered_again
            scenario_20_time_in_a_local_buffer_uses_up_no_lease
            scenario_23_a_message_to_be_retried_later_runs_on_its_next_delivery
            scenario_37_a_rejected_payload_reaches_the_dead_letters_as_it_came
            scenario_39_a_result_over_the_bound_is_not_kept_and_its_message_not_run_again
            scenario_40_one_slow_key_holds_back_no_other
            scenario_41_the_counters_add_up
        );
    };
    ($broker:ty; $($case:ident)*) => {$(
        #[test]
        fn $case() {
            $crate::conformance::block_on($crate::sources::cases::$case::<$broker>(stringify!($case)));
        }
    )*};
}
