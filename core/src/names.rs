//! Every name that Einmal shows to those who watch it: metrics, their labels, and the fields of spans.
//!
//! Counters count since the start of the process; gauges say how things are now. Those of a worker carry
//! the label `scope`, those of a store (live keys, bytes, purged) none.

/// Counter: deliveries taken in by a worker.
pub const RECEIVED: &str = "einmal_received_total";
/// Counter: deliveries that came to their final answer, by label `answer`: `ran_ok`, `ran_failed`,
/// `ignored`, `duplicate`, `conflict`, `parked`, `dead_lettered_without_run`, `rejected_before_claim`,
/// `in_progress`, `not_yet`, `passed`, `unsettled`.
pub const ANSWERED: &str = "einmal_answered_total";
/// Gauge: deliveries taken in and not answered yet.
pub const IN_FLIGHT: &str = "einmal_in_flight";
/// Gauge: bytes of these.
pub const IN_FLIGHT_BYTES: &str = "einmal_in_flight_bytes";
/// Gauge: deliveries that wait for a copy that runs, or for their back-off.
pub const WAITING: &str = "einmal_waiting";
/// Counter: handler runs started.
pub const RUNS: &str = "einmal_runs_total";
/// Histogram: seconds a handler ran.
pub const HANDLER_SECONDS: &str = "einmal_handler_seconds";
/// Histogram: seconds from delivery to settle.
pub const SETTLE_SECONDS: &str = "einmal_delivery_to_settle_seconds";
/// Counter: claims of keys that another holder had let lapse.
pub const TAKEN_OVER: &str = "einmal_lease_taken_over_total";
/// Counter: leases lost while the handler ran or its outcome was stored.
pub const LEASE_LOST: &str = "einmal_lease_lost_total";
/// Counter: copies whose longest wait was over.
pub const WAIT_TIMED_OUT: &str = "einmal_wait_timed_out_total";
/// Counter: messages that were older than the retention, whatever [`OnLate`](crate::OnLate) made of them.
pub const LATE: &str = "einmal_late_total";
/// Counter: dead letters published, by label `reason`.
pub const DEAD_LETTERED: &str = "einmal_dead_lettered_total";
/// Counter: dead letters that were not confirmed.
pub const DEAD_LETTER_ERRORS: &str = "einmal_dead_letter_errors_total";
/// Counter: store calls that failed, by label `kind`.
pub const STORE_ERRORS: &str = "einmal_store_errors_total";
/// Counter: settles that were refused, by label `refusal`.
pub const REFUSED: &str = "einmal_settle_refused_total";
/// Counter: transactions that were run again because something they read had changed.
pub const TX_CONFLICTS: &str = "einmal_tx_conflicts_total";
/// Counter: what the mode `Observe` saw, by label `would`, which says what `Enforce` would have done: `run`,
/// `duplicate`, `conflict`, `in_progress`, `not_yet`, `dead_letter`, `reject`, and `unknown` where the store
/// failed, each delivery once; `fail`, `give_up`, `not_stored` for what came after.
pub const OBSERVED: &str = "einmal_observed_total";
/// Gauge: the mode of a worker: 0 `Off`, 1 `Observe`, 2 `Enforce`.
pub const MODE: &str = "einmal_mode";
/// Gauge: 1 while a health issue is reported, and 0 afterwards. Its labels are `component` (a worker's scope, `relay` or
/// `store`), `issue` and `severity` (`degraded`, `not_ready` or `fatal`).
pub const HEALTH_ISSUE: &str = "einmal_health_issue";
/// Gauge: records in the store.
pub const LIVE_KEYS: &str = "einmal_live_keys";
/// Gauge: bytes on disk.
pub const BYTES_ON_DISK: &str = "einmal_bytes_on_disk";
/// Counter: expired records taken away.
pub const PURGED: &str = "einmal_purged_total";
/// Counter: purges of expired records that failed.
pub const PURGE_ERRORS: &str = "einmal_purge_errors_total";
/// Counter: deliveries that a destination has confirmed. This and all below have the label `destination`.
pub const RELAY_SENT: &str = "einmal_relay_sent_total";
/// Counter: deliveries that were not confirmed, by label `blame`: `down`, `postponed`, `failed`, `rejected`.
pub const RELAY_FAILED: &str = "einmal_relay_failed_total";
/// Counter: messages that became dead letters, by label `reason`: `attempts`, `rejected`, `too_old`.
pub const RELAY_BURIED: &str = "einmal_relay_dead_lettered_total";
/// Histogram: seconds from a message's outcome to its confirmation.
pub const RELAY_SECONDS: &str = "einmal_relay_stored_to_confirmed_seconds";
/// Gauge: messages that wait in a queue.
pub const QUEUE_WAITING: &str = "einmal_queue_waiting";
/// Gauge: bytes of these.
pub const QUEUE_BYTES: &str = "einmal_queue_bytes";
/// Gauge: seconds that the oldest of these has waited.
pub const QUEUE_OLDEST: &str = "einmal_queue_oldest_seconds";
/// Gauge: dead letters of a queue.
pub const QUEUE_DEAD: &str = "einmal_queue_dead_letters";
/// Gauge: how much of its bound a queue of accepted work has used, from 0 to 1; up to 2 with a reserve.
pub const QUEUE_FILLED: &str = "einmal_queue_filled_ratio";
