//! The path that every message takes: claim its key, run the handler, store the outcome. Only then may the caller
//! settle it.
//!
//! | step | module |
//! |---|---|
//! | Decode the message, and wait until it may start. | `admission` |
//! | Decide its lane, and the ordering key that it holds. | `ordering` |
//! | 1. Claim a batch of keys. A single message is a batch of one. | `claim` |
//! | 2a. Without a claim, replay the stored outcome or wait. | `claim::unclaimed` |
//! | 2b. With a claim, run the handler. | `execution` |
//! | 3. Decide what to store. | `outcome` |
//! | 4. Store it, together with other finished outcomes. | `write` |
//!
//! The `handle` function drives one `message` through steps 2 and 3, and ends with a `disposition`. All steps call the
//! store through `store_client`. `modes` implements `Observe` and `Off`, and `reports` has the spans and health issues.
//! For the consumer of a log, `positions` saves how far it has come, and `rewind_state` holds it back on a new server.
//!
//! In this module, "settle" means letting the adapter ack a message or commit its offset, and "write" means a call to
//! the store. A "key" is the scoped ID of a message, and not its ordering key, except in `ordering`.

pub(crate) mod admission;
pub(crate) mod claim;
pub(crate) mod disposition;
pub(crate) mod execution;
mod handle;
mod message;
mod modes;
pub(crate) mod ordering;
pub(crate) mod outcome;
pub(crate) mod positions;
pub(crate) mod reports;
pub(crate) mod rewind_state;
mod store_client;
pub(crate) mod write;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};

use self::admission::control;
use self::claim::single_write;
use self::execution::batch::outage::TotalOutage;
use self::execution::batch::searches::Searches;
use self::execution::rebuild;
use self::execution::replay::ReplayGuard;
use self::ordering::OrderRule;
use self::outcome::retries;
use self::positions::Positions;
use self::rewind_state::RewindCell;
use crate::clock::Clock;
use crate::handler::{Recover, Run};
use crate::message::identify::Identifier;
use crate::mode::ModeSwitch;
use crate::outbox::OutboxMonitor;
use crate::policy::Policy;
use crate::process_state::origins::Tracker;
use crate::store::queue::QueueName;
use crate::store::tx_capacity::{TxCapacity, TxShare};

pub(crate) use admission::window::{BatchSlot, Window};
pub(crate) use claim::lease::{Lease, Write, placeholder_claim};
pub(crate) use claim::renewal::Leases;
pub(crate) use claim::unclaimed::{count_duplicate, dispose, reject};
pub(crate) use execution::attempt::AttemptError;
pub(crate) use execution::isolation::IsolationPermit;
pub(crate) use execution::start::Starter;
pub(crate) use handle::{Caller, Handled, Signals, after_conflict, decode, handle, identify};
pub(crate) use message::{LoadedMessage, Message};
pub(crate) use modes::{SHORT_TIMEOUT, count_missing_key, lease_without_key};
pub(crate) use outcome::completion::Completion;
pub(crate) use outcome::dead_letters::{Originals, Publisher, Routes};
pub(crate) use reports::Reports;
pub use reports::observed::Observed;
pub(crate) use reports::span::Spans;
pub use reports::unusable::UnusableMessages;
pub(crate) use store_client::StoreClient;
pub(crate) use write::commit::CommitResult;

/// The configuration and shared state of one handler's flow, built from [`Settings`](crate::Settings).
#[derive(Debug)]
pub(crate) struct Flow {
    // Settings.
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) policy: Policy,
    pub(crate) mode: ModeSwitch,
    /// Whether rejected and parked messages are retried like other failures, instead of being dead-lettered.
    pub(crate) retry_rejected: bool,
    /// Whether the messages come from the user's own loop, which reports no rebalances.
    pub(crate) is_own_loop: bool,
    pub(crate) order_rule: OrderRule,

    // The identity of messages.
    pub(crate) identifier: Identifier,
    /// Identifies the messages that an adapter stores as jobs, in the same way as the adapter does.
    pub(crate) intake_identifier: OnceLock<Identifier>,
    /// Says which messages need no ID. It is weak, because a handler can own its store, which a flow must not keep open.
    pub(crate) handler: Option<Weak<dyn Run>>,
    /// Detects a scope that receives messages from several origins, whose IDs could collide.
    pub(crate) origins: Tracker,

    pub(crate) reports: Reports,

    // Messages that may have been handled before.
    /// `None` unless the adapter's broker retains handled messages.
    pub(crate) log: Option<Arc<dyn rebuild::Log>>,
    pub(crate) rebuilding: Option<Arc<rebuild::Rebuilding>>,
    pub(crate) positions: Positions,
    pub(crate) replay: ReplayGuard,
    pub(crate) rewind: RewindCell,
    pub(crate) recover: Option<Recover>,

    // The store, and what is written to it.
    pub(crate) client: StoreClient,
    pub(crate) leases: Arc<Leases>,
    /// The store's queue that holds this flow's dead letters, and its jobs or redriven messages.
    pub(crate) queue: QueueName,
    pub(crate) dead_letters: Publisher,
    pub(crate) dead_letter_hook: Option<Arc<dyn outcome::hook::DeadLetterHook>>,
    pub(crate) outbox: Option<Arc<OutboxMonitor>>,

    // When a message may run.
    pub(crate) pause: control::PauseState,
    /// `None` unless a circuit breaker or a rate limit is set.
    pub(crate) control: Option<Arc<control::Control>>,
    pub(crate) retries: retries::resolve::RetrySettings,
    pub(crate) schedule: Arc<retries::schedule::Schedule>,
    pub(crate) batches: BatchState,
    pub(crate) tx: TxState,
}

/// What a flow has learnt from the calls of its batch handler.
#[derive(Debug, Default)]
pub(crate) struct BatchState {
    /// Whether the user expects batches of a certain size.
    pub(crate) has_chosen_size: bool,
    pub(crate) outage: TotalOutage,
    pub(crate) searches: Searches,
    pub(crate) window: Window,
}

/// The state of a handler that runs in transactions.
#[derive(Debug, Default)]
pub(crate) struct TxState {
    /// This flow's share of the connections.
    pub(crate) share: TxShare,
    /// Whether `shared_tx` is off, because a handler has ended a shared transaction.
    pub(crate) has_stopped_sharing: AtomicBool,
    /// The pool of the handler's transactions, once it has asked for a connection.
    pub(crate) capacity: OnceLock<TxCapacity>,
    /// `None` if every message gets an ordinary claim.
    pub(crate) single_write: Option<single_write::SingleWrite>,
}

impl Flow {
    /// Returns whether the next attempt must learn of an interrupted run, because `recover` or `OnUnknown::Park` is
    /// set.
    pub(crate) fn recovers(&self) -> bool {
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
