//! The one path of every message: claim, run, store the outcome. Only after that may the caller settle.
//!
//! | step | file |
//! |---|---|
//! | 1. claim a batch; one message is a batch of one | `claim`, if there is `room` to send |
//! | 2. without a claim: the stored outcome answers, or the message waits | `answer` |
//! | 2. with one: run the handler | `attempt`; `batch` for many at once; `recover` around it; `late` for what is too old |
//! | 3. say what is to be stored | `completion`, or `failure` and `dead_letters` |
//! | 4. store it, with whatever else is done | `writer`; `background` once the delivery or caller is gone |
//!
//! `path` takes a message from its claim to the writer. Beneath the steps lie `lease` (a held claim), `isolation` (who
//! runs alone), `observe` (the modes that obey no answer), `client` (calls of the store) and `activity` (progress, for
//! stall detection).
//!
//! Here "settle" is what a broker is told. What the store is told is a "write".

pub(crate) mod activity;
mod answer;
mod attempt;
pub(crate) mod background;
pub(crate) mod batch;
pub(crate) mod claim;
mod client;
mod completion;
mod dead_letters;
pub(crate) mod disposition;
mod failure;
mod isolation;
mod late;
mod lease;
mod observe;
mod path;
mod recover;
mod room;
mod span;
pub(crate) mod writer;

use std::sync::Arc;

use crate::clock::Clock;
use crate::handler::Recover;
use crate::message::identify::Identifier;
use crate::metric::Metric;
use crate::mode::ModeSwitch;
use crate::outbox::Open;
use crate::policy::Policy;

pub(crate) use answer::repeat;
pub(crate) use attempt::NotDone;
pub(crate) use client::Client;
pub(crate) use completion::Completion;
pub(crate) use dead_letters::{Originals, Publisher};
pub(crate) use isolation::RunPermit;
pub(crate) use lease::{Lease, Leases};
pub use observe::Observed;
pub(crate) use observe::{Observer, SHORT_TIMEOUT, Seen, without_key};
pub(crate) use path::{Caller, Handled, after_conflict, handle, identify};
pub(crate) use span::Spans;

/// What the steps work with. [`Settings`](crate::Settings) make it.
#[derive(Debug)]
pub(crate) struct Flow {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) policy: Policy,
    pub(crate) mode: ModeSwitch,
    pub(crate) retry_rejected: bool,
    pub(crate) identifier: Identifier,
    /// All its deliveries come from the store.
    pub(crate) of_jobs: bool,
    pub(crate) recover: Option<Recover>,
    pub(crate) client: Client,
    pub(crate) leases: Arc<Leases>,
    pub(crate) observer: Observer,
    pub(crate) dead_letters: Publisher,
    pub(crate) outbox: Option<Arc<Open>>,
    pub(crate) spans: Spans,
    pub(crate) runs: Metric,
    pub(crate) handler_seconds: Metric,
}

impl Flow {
    /// Whether anything depends on what became of a run that was cut off.
    fn recovers(&self) -> bool {
        self.leases.keeps_open_effects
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
