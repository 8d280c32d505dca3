//! The one path of every message: claim, run, store the outcome. Only after that may the caller settle.
//!
//! | step | file |
//! |---|---|
//! | 1. claim a batch; one message is a batch of one | `claim`, if there is `room` to send |
//! | 2. without a claim: the stored outcome answers, or the message waits | `answer` |
//! | 2. with one: run the handler | `attempt`; `batch` for many at once; `recover` around it; `late_messages` for what is too old |
//! | 3. say what is to be stored | `completion`, or `failure` and `dead_letters` |
//! | 4. store it, with whatever else is done | `writer`; `background` once the delivery or caller is gone |
//!
//! `path` takes a message from its claim to the writer. Beneath the steps lie `lease` (a held claim), `isolation` (who
//! runs alone), `modes` (the modes that obey no answer), `client` (calls of the store) and `activity` (progress, for
//! stall detection).
//!
//! Here "settle" is what a broker is told. What the store is told is a "write".

mod attempt;
pub(crate) mod background;
pub(crate) mod batch;
pub(crate) mod claim;
mod completion;
mod dead_letters;
pub(crate) mod disposition;
mod failure;
mod handle;
mod isolation;
mod late_messages;
mod lease;
mod message;
mod modes;
mod observed;
mod recover;
mod renewal;
mod span;
mod store_client;
mod unclaimed;
pub(crate) mod writer;

use std::sync::Arc;

use crate::clock::Clock;
use crate::handler::Recover;
use crate::message::identify::Identifier;
use crate::metric::Metric;
use crate::mode::ModeSwitch;
use crate::outbox::OutboxMonitor;
use crate::policy::Policy;
use crate::store::local::origins::Tracker;
use crate::store::queue::QueueName;

pub(crate) use attempt::AttemptError;
pub(crate) use completion::{CommitResult, Completion};
pub(crate) use dead_letters::{Originals, Publisher, Routes};
pub(crate) use handle::{Caller, Handled, after_conflict, handle, identify};
pub(crate) use isolation::RunPermit;
pub(crate) use lease::{Lease, Write, placeholder_claim};
pub(crate) use message::Message;
pub(crate) use modes::{SHORT_TIMEOUT, count_missing_key, without_key};
pub use observed::Observed;
pub(crate) use observed::Observer;
pub(crate) use renewal::Leases;
pub(crate) use span::Spans;
pub(crate) use store_client::StoreClient;
pub(crate) use unclaimed::settle_duplicate;

/// What the steps work with. [`Settings`](crate::Settings) make it.
#[derive(Debug)]
pub(crate) struct Flow {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) policy: Policy,
    pub(crate) mode: ModeSwitch,
    pub(crate) retry_rejected: bool,
    pub(crate) identifier: Identifier,
    /// The store's queue that holds this flow's dead letters, and its jobs or redriven messages.
    pub(crate) queue: QueueName,
    pub(crate) origins: Tracker,
    pub(crate) recover: Option<Recover>,
    pub(crate) client: StoreClient,
    pub(crate) leases: Arc<Leases>,
    pub(crate) observer: Observer,
    pub(crate) dead_letters: Publisher,
    pub(crate) outbox: Option<Arc<OutboxMonitor>>,
    pub(crate) spans: Spans,
    pub(crate) runs: Metric,
    pub(crate) handler_seconds: Metric,
}

impl Flow {
    /// Whether anything depends on what became of a run that was cut off.
    fn recovers(&self) -> bool {
        self.leases.tracks_interruptions
    }
}

/// Whether the messages of a batch wait for each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// Nothing is claimed or stored behind the first that is not.
    Strict,
    Any,
}

impl Order {
    fn group(self) -> Option<u32> {
        (self == Self::Strict).then_some(0)
    }
}
