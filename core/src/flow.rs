//! The path that every message takes: claim its key, run the handler, store the outcome. Only then may the caller
//! settle it.
//!
//! | step | module |
//! |---|---|
//! | 1. Claim a batch of keys. A single message is a batch of one. | `claim` |
//! | 2a. Without a claim, replay the stored outcome or wait. | `unclaimed` |
//! | 2b. With a claim, run the handler. | `start`, `attempt`, `batch`, `recover`, `late_messages`, `expiry` |
//! | 3. Decide what to store. | `completion`, `end`, `failure`, `dead_letters` |
//! | 4. Store it, together with other finished outcomes. | `commit`, `writer`, `background` |
//!
//! The `handle` function drives one message through steps 2 and 3. These modules support the steps:
//!
//! | module | purpose |
//! |---|---|
//! | `lease`, `renewal` | Hold claims and renew them. |
//! | `control` | Holds messages back for a pause, an open circuit breaker or a rate limit. |
//! | `decode` | Applies the consumer's format before the claim. |
//! | `deferral` | Delays a message that snoozes, or whose dependency is unavailable. |
//! | `isolation` | Runs a message that may have crashed the process while no other handler runs. |
//! | `modes`, `observed` | Implement the `Observe` and `Off` modes. |
//! | `rebuild`, `rewind` | Suppress the sends of a rebuild, and report a rewind that runs nothing. |
//! | `single_write` | Lets an inbox skip the claim's write for a new message. |
//! | `store_client` | Calls the store, with timeouts. |
//! | `takeovers` | Counts the takeover of an expired lease once. |
//! | `unusable` | Reports a consumer that skips or rejects nearly everything. |
//!
//! In this module, "settle" means an ack or offset commit to the broker, and "write" means a call to the store.

mod attempt;
pub(crate) mod background;
pub(crate) mod batch;
pub(crate) mod claim;
mod commit;
mod completion;
pub(crate) mod control;
mod dead_letters;
pub(crate) mod decode;
mod deferral;
pub(crate) mod disposition;
mod end;
mod expiry;
mod failed_attempts;
mod failure;
mod handle;
mod isolation;
mod late_messages;
mod lease;
mod message;
mod modes;
mod observed;
pub(crate) mod rebuild;
mod recover;
mod renewal;
pub(crate) mod retries;
pub(crate) mod rewind;
pub(crate) mod single_write;
mod span;
mod start;
mod store_client;
pub(crate) mod stored_content;
mod takeovers;
mod unclaimed;
mod unusable;
pub(crate) mod writer;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use crate::clock::Clock;
use crate::defaults::Defaults;
use crate::handler::Recover;
use crate::message::identify::Identifier;
use crate::metric::Metric;
use crate::mode::ModeSwitch;
use crate::outbox::OutboxMonitor;
use crate::policy::Policy;
use crate::store::local::origins::Tracker;
use crate::store::queue::QueueName;
use crate::store::tx_capacity::TxShare;

pub(crate) use attempt::AttemptError;
pub(crate) use commit::CommitResult;
pub(crate) use completion::Completion;
pub(crate) use dead_letters::{Originals, Publisher, Routes};
pub(crate) use deferral::Outage;
pub(crate) use expiry::ExpiredRuns;
pub(crate) use handle::{Caller, Handled, after_conflict, handle, identify};
pub(crate) use isolation::RunPermit;
pub(crate) use lease::{Lease, Write, placeholder_claim};
pub(crate) use message::Message;
pub(crate) use modes::{SHORT_TIMEOUT, count_missing_key, lease_without_key};
pub use observed::Observed;
pub(crate) use observed::Observer;
pub(crate) use renewal::Leases;
pub(crate) use span::Spans;
pub(crate) use start::Starter;
pub(crate) use store_client::StoreClient;
pub(crate) use takeovers::Takeovers;
pub(crate) use unclaimed::{dispose, reject, settle_duplicate};
pub use unusable::UnusableMessages;

/// The configuration and shared state of one handler's flow, built from [`Settings`](crate::Settings).
#[derive(Debug)]
pub(crate) struct Flow {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) policy: Policy,
    pub(crate) defaults: &'static Defaults,
    pub(crate) mode: ModeSwitch,
    /// Whether rejected and parked messages are retried like other failures, instead of being dead-lettered.
    pub(crate) retry_rejected: bool,
    pub(crate) identifier: Identifier,
    /// Identifies the messages that an adapter stores as jobs, in the same way as the adapter does.
    pub(crate) intake_identifier: std::sync::OnceLock<Identifier>,
    /// The store's queue that holds this flow's dead letters, and its jobs or redriven messages.
    pub(crate) queue: QueueName,
    /// Detects a scope that receives messages from several origins, whose IDs could collide.
    pub(crate) origins: Tracker,
    pub(crate) unusable: Arc<UnusableMessages>,
    /// Set for a webhook in `wait` mode, whose failures no worker reports.
    pub(crate) endpoint: std::sync::OnceLock<Arc<crate::store::local::endpoints::Endpoint>>,
    /// `None` unless the adapter's broker retains handled messages.
    pub(crate) log: Option<Arc<dyn rebuild::Log>>,
    pub(crate) rebuilding: Option<Arc<rebuild::Rebuilding>>,
    pub(crate) rewind: rewind::RewindWatch,
    pub(crate) recover: Option<Recover>,
    pub(crate) client: StoreClient,
    pub(crate) leases: Arc<Leases>,
    pub(crate) takeovers: Takeovers,
    pub(crate) observer: Observer,
    pub(crate) dead_letters: Publisher,
    pub(crate) outbox: Option<Arc<OutboxMonitor>>,
    pub(crate) spans: Spans,
    pub(crate) pause: control::PauseState,
    /// `None` unless a circuit breaker or a rate limit is set.
    pub(crate) control: Option<Arc<control::Control>>,
    /// `Some` if messages that must wait do so in the store.
    pub(crate) retries: Option<retries::DurableRetries>,
    /// Whether the messages come from the user's own loop, which reports no rebalances.
    pub(crate) is_own_loop: bool,
    pub(crate) schedule: Arc<retries::schedule::Schedule>,
    pub(crate) outage: Outage,
    pub(crate) expired_runs: ExpiredRuns,
    pub(crate) tx_share: TxShare,
    /// `None` if every message gets an ordinary claim.
    pub(crate) single_write: Option<single_write::SingleWrite>,
    /// Counts the runs of the handler.
    pub(crate) runs: Metric,
    /// The failed runs that no worker has added to its report yet.
    pub(crate) unreported_failures: AtomicU64,
    /// The number of messages that were dead-lettered because they had no attempt left.
    pub(crate) exhausted_messages: AtomicU64,
    pub(crate) handler_seconds: Metric,
}

impl Flow {
    pub(crate) fn defers_commits(&self) -> bool {
        self.single_write.as_ref().is_some_and(single_write::SingleWrite::defers)
    }

    /// Returns whether the next attempt must learn of an interrupted run, because `recover` or `OnUnknown::Park` is
    /// set.
    fn recovers(&self) -> bool {
        self.leases.tracks_interruptions
    }
}

/// Whether the messages of a batch are processed in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// If a message can't be claimed or its outcome can't be stored, the same applies to the messages after it.
    Strict,
    /// Each message succeeds or fails independently.
    Any,
}

impl Order {
    /// Returns the `group` of a store request. The store applies the requests of a group in order, and stops at the
    /// first that it can't apply.
    fn group(self) -> Option<u32> {
        (self == Self::Strict).then_some(0)
    }
}
