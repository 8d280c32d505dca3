//! Idempotent message consumers for at-least-once queues. The handler's effect happens once, duplicates get the
//! stored outcome, and nothing is acknowledged before its outcome is durable.
//!
//! [`Idempotent`] wraps your code, and a [`DedupStore`] records which messages it has handled.
//!
//! # Where to start
//!
//! - **To wrap one operation**, with any queue library, use [`Idempotent::call`]. If it returns `Ok`, acknowledge the
//!   message. Otherwise, its [`CallError`] says whether to requeue the message or to dead-letter it.
//! - **To write a service**, start with `einmal-app`. It runs consumers, jobs and the outbox on top of this crate.
//! - **To run a single worker**, use an adapter, such as `einmal-kafka` or `einmal-amqp`. It connects the broker
//!   to this crate's [`Worker`](worker::Worker).
//! - **To run a handler in your own loop**, pass each delivery to [`Idempotent::process`], and settle it only if the
//!   result is [`Disposition::Settle`]. `Consumer::from_loop` in `einmal-app` does the retrying for you.
//!
//! The main items of this crate are:
//!
//! | item | purpose |
//! |---|---|
//! | [`Idempotent`] | Claims each message ID, runs the handler and stores the outcome. |
//! | [`DedupStore`] | The store of claims and outcomes, such as `SledStore` or [`MemoryStore`]. |
//! | [`Handler`], [`TxHandler`] | Your code for one message, without or inside the store's transaction. |
//! | [`Context`] | The handler's argument: payload, key, attempt and outbox. |
//! | [`Steps`] | Stores the results of parts of a handler, so that a retry skips them. |
//! | [`Reply`], [`Failure`] | The handler's result, and its error: retry, reject, park or ignore. |
//! | [`Settings`], [`Policy`] | Scope, dead-letter queue, retention, retries and time limits. |
//! | [`DedupKey`], [`Scope`] | A message ID, and the consumer within which it is handled once. |
//! | [`Identify`] | Where the message ID is found. |
//! | [`Disposition`] | Tells your consumer loop whether to acknowledge a delivery. |
//!
//! The types that fewer programs need are in the modules [`handling`], [`identity`], [`options`] and [`store`].
//!
//! # Examples
//!
//! ```
//! use einmal::{CallError, Idempotent, MemoryStore};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let once = Idempotent::scoped(MemoryStore::default(), "billing")?;
//!
//! let charge = || async { Ok::<_, std::io::Error>("receipt 1".to_owned()) };
//! assert_eq!(once.call("invoice-4711", "100 cents", charge).await?, "receipt 1");
//!
//! // The duplicate gets the first run's result, and its own closure does not run.
//! let again = || async { Ok::<_, std::io::Error>("receipt 2".to_owned()) };
//! assert_eq!(once.call("invoice-4711", "100 cents", again).await?, "receipt 1");
//!
//! // The same ID with other content is an error, which no retry can repair.
//! let error = once.call("invoice-4711", "999 cents", again).await.unwrap_err();
//! assert!(matches!(error, CallError::ReusedId) && error.retry_after().is_none());
//! # Ok(())
//! # }
//! ```
//!
//! A message handler is an async function that takes a [`Context`]:
//!
//! ```
//! use bytes::Bytes;
//! use einmal::{Context, Delivery, Disposition, Failure, Idempotent, MemoryStore, Position, Scope, Settings};
//! use tokio_util::sync::CancellationToken;
//!
//! async fn book(context: Context) -> Result<(), Failure> {
//!     let amount: u64 = context.json()?; // Invalid JSON is rejected without a retry.
//!     println!("{amount} under {}", context.downstream_key("book", 64)?);
//!     Ok(())
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let idempotent = Idempotent::new(MemoryStore::default(), book, Settings::new(Scope::new("ledger")?))?;
//! let delivery = Delivery::new(Position::in_log("payments", 0, 7), Some(Bytes::from_static(b"100")))
//!     .with_headers(vec![("message-id".into(), Some(Bytes::from_static(b"evt-1")))]);
//!
//! let disposition = idempotent.process(&delivery, &CancellationToken::new()).await;
//! assert!(matches!(disposition, Disposition::Settle(_)));
//! # Ok(())
//! # }
//! ```
//!
//! # Stores
//!
//! A [`DedupStore`] records claims and outcomes. [`MemoryStore`] is the reference implementation, and `SledStore` and
//! `FjallStore` are durable embedded stores. With a [`TransactionalStore`], a [`TxHandler`] writes in the transaction
//! of its outcome, so its effect happens exactly once.
//!
//! Messages that a handler sends through the [outbox] are stored with its outcome, and a [relay] delivers them. Work
//! that does not come from a broker can be queued in the store as [jobs].
//!
//! The repository's `docs` folder explains the guarantees, how to choose a store, and how to run a worker.
//!
//! # Features
//!
//! | feature | default | provides |
//! |---|---|---|
//! | `sled` | yes | the embedded store on sled |
//! | `fjall` | no | the embedded store on fjall |
//! | `time` | no | `operator::time`, the time parser of the command and the web page |

#![cfg_attr(docsrs, feature(doc_cfg))]

// The modules by layer, lowest first. A module may only use its own layer and those before it; see ARCHITECTURE.md.

// Base
mod activity;
mod cancellation;
pub mod check;
mod clock;
mod error;
mod health;
mod logs;
mod metric;
pub mod names;
mod task;

// Model
pub mod claim;
pub mod connect;
mod dead_letter;
mod message;
mod mode;
mod outcome;
mod policy;
mod scheduler;
mod unwind;

// Storage
mod process_state;
pub mod store;

// Processing
mod defaults;
mod flow;
mod handler;
mod idempotent;
pub mod outbox;
mod queue_format;
mod settings;

// Operations
pub mod operator;

// Runtime
pub mod jobs;
pub mod relay;
pub mod worker;
mod worker_duties;

/// Items for Einmal's own crates. They are not part of the public API, and can change in any release.
#[doc(hidden)]
pub mod __private {
    pub use crate::check::advisory::advisory;
    pub use crate::check::hazard::{Confirmations, Hazard, HazardKind};
    pub use crate::clock::duration::parse_duration;
    pub use crate::clock::format_utc;
    pub use crate::clock::retry_after::parse_retry_after;
    pub use crate::connect::certificate_advice::CertificateAdvice;
    pub use crate::connect::handshake::{Dialer, Handshake, try_each_address};
    pub use crate::connect::pem::Pem;
    #[cfg(feature = "rustls")]
    pub use crate::connect::renewal::RenewingTls;
    pub use crate::connect::tls::{Roots, trust_also_pem, trust_only_pem, with_identity_pem};
    pub use crate::flow::UnusableMessages;
    pub use crate::flow::claim::stored_content::StoredJob;
    pub use crate::flow::execution::rebuild::{Log, LogBounds, LogProgress};
    pub use crate::flow::reports::ended_tx::{ENDED_TX, NO_SESSION_STATE};
    pub use crate::handler::shared_tx::REFUSED_COMMIT;
    pub use crate::handler::{Effect, UNSERIALIZABLE_RESULT, adapt, is_in_transactional_step, step_row};
    pub use crate::handler::{record_interrupted_calls, steps_in_transaction};
    pub use crate::health::{HealthIssue, IssueKind, IssueText, QueueIssueKind};
    pub use crate::idempotent::erased::ErasedIdempotent;
    pub use crate::jobs::dead_letters::identify_dead_letters;
    pub use crate::jobs::decode::{JobDecoder, MissingIds, duplicate_counter, enqueue_events};
    pub use crate::jobs::failed_message::read_failed_message;
    pub use crate::jobs::hook::{dead_letter_hook, hooked_destination, with_dead_letter_hook};
    pub use crate::jobs::intake::{declare_unattended, warn_if_store_is_too_small};
    pub use crate::logs::early::{retain_early_line, take_early_lines};
    pub use crate::logs::escape::escaped;
    pub use crate::logs::has_subscriber;
    pub use crate::logs::repeats::Repeats;
    pub use crate::message::delivery::KeptOriginal;
    pub use crate::message::delivery_id::{delivery_id_header, keep_delivery_id};
    pub use crate::message::expiry::{expiry_header, with_ttl};
    pub use crate::message::fingerprint::with_whole_path;
    pub use crate::message::format::array::{split_array, value_at};
    pub use crate::message::format::debezium::is_debezium_deletion;
    pub use crate::message::format::envelope::has_envelope;
    pub use crate::message::format::event::with_union_branches;
    pub use crate::message::identify::with_id_choices;
    pub use crate::message::marks::{
        near_delivery_limit, settled_before, sharing_missing_key, tombstone_after_gap,
    };
    pub use crate::message::order_field::string_or_number;
    pub use crate::message::origin::{with_path_prefix, with_topic_filters};
    pub use crate::message::payload::form::{form_field, read_encoded_form, read_form};
    pub use crate::message::route::{route_of, with_route};
    pub use crate::operator::audit::groups::group_actions;
    pub use crate::operator::doubts::{complete_step, remove_old_doubts};
    pub use crate::operator::endpoints::{
        endpoints_of, ignoring_pause, monitor_routes, monitor_webhook, stops_nothing,
    };
    pub use crate::operator::exclusions::Exclusions;
    pub use crate::operator::keys::{describe_decision, is_cancelled};
    pub use crate::operator::listing::without_payloads;
    pub use crate::operator::logouts::{MAX_LOGOUTS, is_logged_out, record_logout};
    pub use crate::operator::queues::content::reveal_entry;
    pub use crate::operator::queues::counts::STORED_MESSAGES;
    pub use crate::operator::queues::followers::{
        Followers, count_held_by_group, describe_held_by_redrive, describe_release_by_archive,
        describe_release_by_entry, describe_release_by_group,
    };
    pub use crate::operator::queues::held_jobs::{describe_held_jobs, warning_to_run_now};
    pub use crate::operator::queues::held_keys::{
        HeldKey, find_held_by, find_held_keys, find_holders, waits_in_store,
    };
    pub use crate::operator::queues::holders::{describe_holders, holder_key, sample_holders};
    pub use crate::operator::queues::locate::{WaitingMessages, entry_of, find_waiting, refusal_to_release};
    pub use crate::operator::queues::release::{count_held_keys, release_held};
    pub use crate::operator::queues::retire::dead_letter_stranded;
    pub use crate::operator::queues::retries::sample_all_retries;
    pub use crate::operator::queues::stranded::{check_stored_messages, stranded_remedy};
    pub use crate::operator::queues::{
        ONLY_COPY_WARNING, held_by_key, holding_dead_letter_key, is_destination, is_only_copy, shell_word,
    };
    pub use crate::operator::redrive::candidate::{old_keys, parked_again};
    pub use crate::operator::redrive::explain_redrive_wait;
    pub use crate::operator::redrive::in_flight::{
        InFlightDeadLetters, describe_overlapping_redrives, find_in_flight,
    };
    pub use crate::operator::redrive::overtaken::describe_overtaken;
    pub use crate::operator::replace::Replacement;
    pub use crate::operator::scope_names::find_scope;
    pub use crate::operator::steps::{decide_with_rerun, supports_reruns, with_warnings};
    pub use crate::operator::stopped::{StoppedConsumer, stopped_consumers};
    pub use crate::operator::waiting_ids::{refusal_to_forget, retention_of_force};
    pub use crate::process_state::closing::StoreUsers;
    pub use crate::process_state::endpoints::{Endpoint, EndpointReport};
    pub use crate::process_state::hazards::{check_confirmed, confirm};
    pub use crate::process_state::restores::{describe_rereads, report_database_identity};
    pub use crate::process_state::server::{
        ServerId, may_call_server, on_server, report_server, reported_server, required_server,
    };
    pub use crate::process_state::write_checks::{SafeWrites, WriteChecks};
    pub use crate::settings::{
        ask_for_order, clock_of, discard_dead_letters, for_harness, ignore_ordering_key,
        warn_if_offsets_are_needed,
    };
    #[cfg(any(feature = "sled", feature = "fjall"))]
    pub use crate::store::embedded::config::{WritePoint, with_test_format};
    #[cfg(any(feature = "sled", feature = "fjall"))]
    pub use crate::store::embedded::offline::rewrite_store;
    pub use crate::store::memory::snapshot::{skip_numbers, snapshot};
    pub use crate::store::queued_entry::EntryClaims;
    pub use crate::worker::backups::{BackupId, Backups};
    pub use crate::worker::builder::batches::{BatchNeeds, batch_needs, fit_to_batches};
    pub use crate::worker::builder::own_loop::{concurrency_in_default_order, own_loop_settings};
    pub use crate::worker::builder::{Overrides, build_worker, log_settings, orders_by_field, orders_by_key};
    pub use crate::worker::deployment::new_scope::{LogSource, LogStart};
    pub use crate::worker::deployment::volume::{check_volume, volatile_directory};
    pub use crate::worker::deployment::{Deployment, gaps::Gap, start_check::check_webhook};
    pub use crate::worker::follow::{EndSampler, Followed, Following, ReaderSamples, SourceEnd};
    pub use crate::worker::reader_lease::{Reader, ReaderLease};
    pub use crate::worker::rewind::{CheckProgress, CommitRecord, GroupOffset, Rewind, TrackedPartition};
    pub use crate::worker::state::counters::DuplicateCounter;
    pub use crate::{__private_log_early as log_early, __private_log_repeated as log_repeated};

    pub mod address {
        pub use crate::connect::address::*;
    }

    pub mod defaults {
        pub use crate::defaults::*;
    }

    pub mod environment {
        pub use crate::connect::environment::*;
    }

    pub mod quota {
        pub use crate::worker::quota::*;
    }

    #[cfg(feature = "rustls")]
    pub mod rustls_config {
        pub use crate::connect::rustls_config::*;
    }

    pub mod tx_capacity {
        pub use crate::store::tx_capacity::*;
    }

    /// The functions that Einmal uses to read a payload as JSON.
    pub mod json {
        pub use crate::message::fingerprint::Canonicalizer;
        pub use crate::message::payload::surrogates::repaired;
        pub use crate::message::payload::{decoded, has_mark, hidden_json, read, unparsable, without_mark};
    }
}

// The front page has only what most programs need. `cargo xtask api` limits the number of its names.
pub use clock::Timestamp;
pub use dead_letter::{DeadLetter, DeadLetters};
pub use error::{InvalidSetting, StoreError};
pub use flow::disposition::Disposition;
pub use handler::{Context, Failure, Handler, Reply, Step, Steps, TxHandler};
pub use idempotent::{Answer, CallError, Idempotent, RunError};
pub use message::delivery::{Delivery, Header, Position};
pub use message::format;
pub use message::id::{DedupKey, MessageId, Scope};
pub use message::identify::{IdSource, Identify};
pub use policy::Policy;
pub use settings::Settings;
#[cfg(feature = "fjall")]
#[doc(inline)]
pub use store::fjall::{FjallConfig, FjallStore, FjallTx};
#[cfg(feature = "sled")]
#[doc(inline)]
pub use store::sled::{SledConfig, SledStore, SledTx};
#[doc(inline)]
pub use store::{DedupStore, memory::MemoryStore, transactional::TransactionalStore};

/// Further kinds of handlers, and the details of how a message's handling has ended.
///
/// A [`BatchHandler`] handles several messages in one call, and a [`StepDatabase`] holds the transactions of steps.
/// [`Settled`] and [`Unsettled`] explain a [`Disposition`], and [`DeadLetterReason`] explains a [`DeadLetter`].
pub mod handling {
    pub use crate::dead_letter::{DeadLetterError, DeadLetterReason, FailedAttempt};
    pub use crate::error::{ErrorChain, MAX_REASON_LEN};
    pub use crate::flow::Observed;
    pub use crate::flow::disposition::{Later, Settled, Unsettled};
    pub use crate::handler::{
        Answers, BatchHandler, BatchTxHandler, Batched, BatchedInTx, InTx, Recovered, Run, StepDatabase,
        StepError, StepRow, StepTx,
    };
}

/// The details of how a duplicate is recognized: custom IDs, missing or invalid IDs, and fingerprints.
///
/// Start with [`Identify`], which says where the message ID is found.
pub mod identity {
    pub use crate::message::fingerprint::{CustomFingerprint, Fingerprint, FingerprintPolicy};
    pub use crate::message::id::{InvalidId, MAX_LEN, MAX_PREFIX_LEN};
    pub use crate::message::identify::{
        CustomId, Decode, LookupId, MissingIdPolicy, NoId, NotNow, Tombstones,
    };
    pub use crate::message::origin::Origin;
}

/// The values that [`Settings`] and [`Policy`] take, such as the backoff, the mode and the clock.
pub mod options {
    pub use crate::clock::{Clock, SystemClock};
    pub use crate::flow::claim::single_write::InboxMode;
    pub use crate::mode::{Mode, ModeSwitch};
    pub use crate::policy::{Backoff, OnExpired, OnLate, OnUnknown, PolicyBuilder};
}

// Short paths that the manual or an example imports. The reference lists each with a link to its module.
#[doc(no_inline)]
pub use handling::{DeadLetterError, Settled};
#[doc(no_inline)]
pub use options::Backoff;
#[cfg(any(feature = "sled", feature = "fjall"))]
#[doc(no_inline)]
pub use store::embedded::Durability;
#[cfg(feature = "sled")]
#[doc(no_inline)]
pub use store::sled::SledView;
#[doc(no_inline)]
pub use store::{Capabilities, Purged, Stats, StoreErrorKind};

// Further short paths, which released programs may use. Move one to the list above before the manual imports it.
#[doc(hidden)]
pub use claim::{FailReason, Failed, Outcome, StoredResult};
#[doc(hidden)]
pub use connect::{Password, Tls};
#[doc(hidden)]
pub use handling::{
    Answers, BatchHandler, BatchTxHandler, Batched, BatchedInTx, DeadLetterReason, ErrorChain, FailedAttempt,
    InTx, Later, MAX_REASON_LEN, Observed, Recovered, Run, StepDatabase, StepError, StepRow, StepTx,
    Unsettled,
};
#[doc(hidden)]
pub use identity::{
    CustomFingerprint, CustomId, Decode, Fingerprint, FingerprintPolicy, InvalidId, LookupId, MAX_LEN,
    MAX_PREFIX_LEN, MissingIdPolicy, NoId, NotNow, Origin, Tombstones,
};
#[doc(hidden)]
pub use message::format::Undecoded;
#[doc(hidden)]
pub use options::{
    Clock, InboxMode, Mode, ModeSwitch, OnExpired, OnLate, OnUnknown, PolicyBuilder, SystemClock,
};
#[cfg(any(feature = "sled", feature = "fjall"))]
#[doc(hidden)]
pub use store::embedded::{Exported, Imported, Incomplete, Reset, StoreFormat, Verified};
#[cfg(feature = "fjall")]
#[doc(hidden)]
pub use store::fjall::{FjallConfigBuilder, FjallView};
#[cfg(feature = "sled")]
#[doc(hidden)]
pub use store::sled::SledConfigBuilder;
#[doc(hidden)]
pub use store::{DedupStoreExt, memory::MemoryConfig, steps::StepState, transactional::TxAnswer};
