//! The names of Einmal's metrics, with their types and labels.
//!
//! Counters start at zero when the process starts. A worker's metrics have the label `scope`, and relay and queue
//! metrics have the label `destination`. A store's metrics (live keys, bytes on disk, purged records) have no label.

/// Counter: deliveries received by a worker.
pub const RECEIVED: &str = "einmal_received_total";
/// Counter: deliveries that reached a final result. The label `answer` is `ran_ok`, `ran_failed`, `ignored`,
/// `duplicate`, `conflict`, `parked`, `dead_lettered_without_run`, `rejected_before_claim`, `in_progress`, `not_yet`,
/// `passed` or `unsettled`.
pub const ANSWERED: &str = "einmal_answered_total";
/// Gauge: deliveries that were received and have no final result yet.
pub const IN_FLIGHT: &str = "einmal_in_flight";
/// Gauge: the total size of the deliveries in flight, in bytes.
pub const IN_FLIGHT_BYTES: &str = "einmal_in_flight_bytes";
/// Counter: outcomes that an inbox committed with a [single write](crate::InboxMode::SingleWrite).
pub const SINGLE_WRITES: &str = "einmal_single_writes_total";
/// Gauge: deliveries that are waiting for their backoff, or for another delivery with the same key to finish.
pub const WAITING: &str = "einmal_waiting";
/// Gauge: messages that have failed, and wait in the store for their next attempt. It includes [`HOLDING`].
pub const RETRYING: &str = "einmal_retrying";
/// Gauge: the age of the oldest of those messages, in seconds.
pub const RETRYING_OLDEST: &str = "einmal_retrying_oldest_seconds";
/// Gauge: dead letters that hold their ordering keys.
pub const HOLDING: &str = "einmal_holding";
/// Gauge: messages that wait in the store because their handler postponed them without an error.
pub const POSTPONED: &str = "einmal_postponed";
/// Gauge: messages that wait in the store behind an earlier message of their ordering key.
pub const HELD: &str = "einmal_held";
/// Gauge: the age of the oldest message that blocks its ordering key, in seconds. No held message is older.
pub const BLOCKED_OLDEST: &str = "einmal_blocked_oldest_seconds";
/// Gauge: messages that wait in the store, by the `reason` for which they wait now.
pub const STORED: &str = "einmal_stored";
/// Gauge: the age of the oldest of those messages, in seconds, by `reason`.
pub const STORED_OLDEST: &str = "einmal_stored_oldest_seconds";
/// Gauge: messages that a consumer could run now, in the broker and in the store. Add up the maximum of each `part`.
pub const BACKLOG: &str = "einmal_backlog";
/// Counter: handler runs started.
pub const RUNS: &str = "einmal_runs_total";
/// Histogram: the duration of a handler run, in seconds.
pub const HANDLER_SECONDS: &str = "einmal_handler_seconds";
/// Histogram: the time from receiving a delivery to settling it, in seconds.
pub const SETTLE_SECONDS: &str = "einmal_delivery_to_settle_seconds";
/// Counter: keys that were taken over after another owner's lease had expired.
pub const TAKEN_OVER: &str = "einmal_lease_taken_over_total";
/// Counter: leases that were lost while the handler was running or its outcome was being stored.
pub const LEASE_LOST: &str = "einmal_lease_lost_total";
/// Counter: duplicates that reached the maximum waiting time.
pub const WAIT_TIMED_OUT: &str = "einmal_wait_timed_out_total";
/// Counter: messages that were older than the retention, regardless of the [`OnLate`](crate::OnLate) policy.
pub const LATE: &str = "einmal_late_total";
/// Counter: runs of a handler that started after their message had [expired](crate::OnExpired).
pub const EXPIRED_RUNS: &str = "einmal_expired_runs_total";
/// Counter: dead letters published, by label `reason`.
pub const DEAD_LETTERED: &str = "einmal_dead_lettered_total";
/// Counter: dead letters that were not confirmed.
pub const DEAD_LETTER_ERRORS: &str = "einmal_dead_letter_errors_total";
/// Counter: store calls that failed, by label `kind`.
pub const STORE_ERRORS: &str = "einmal_store_errors_total";
/// Counter: writes that the store refused, by label `refusal`.
pub const REFUSED: &str = "einmal_settle_refused_total";
/// Counter: transactions that were retried because data that they had read was changed.
pub const TX_CONFLICTS: &str = "einmal_tx_conflicts_total";
/// Counter: events in `Observe` mode. The label `would` says what `Enforce` would have done. Each delivery is counted
/// once as `run`, `duplicate`, `conflict`, `in_progress`, `not_yet`, `dead_letter`, `reject`, or `unknown` if the
/// store failed. After its handler has run, a delivery can also be counted as `fail`, `give_up` or `not_stored`.
pub const OBSERVED: &str = "einmal_observed_total";
/// Gauge: the mode of a worker, which is 0 for `Off`, 1 for `Observe` and 2 for `Enforce`.
pub const MODE: &str = "einmal_mode";
/// Gauge: the Unix time, in seconds, at which a worker's circuit breaker opened, or 0 while it is closed.
pub const BREAKER_OPEN_SINCE: &str = "einmal_breaker_open_since_seconds";
/// Gauge: 1 while a worker is paused, and 0 otherwise.
pub const PAUSED: &str = "einmal_paused";
/// Gauge: 1 while a health issue is reported, and 0 afterwards. Its labels are `component` (a worker's scope, `relay` or
/// `store`), `issue` and `severity` (`degraded`, `not_ready` or `fatal`).
pub const HEALTH_ISSUE: &str = "einmal_health_issue";
/// Gauge: records in the store.
pub const LIVE_KEYS: &str = "einmal_live_keys";
/// Gauge: bytes on disk.
pub const BYTES_ON_DISK: &str = "einmal_bytes_on_disk";
/// Gauge: the number of records at which the store is projected to level off.
pub const PROJECTED_KEYS: &str = "einmal_projected_keys";
/// Gauge: the size at which the store is projected to level off, or 0 if that is unknown.
pub const PROJECTED_BYTES: &str = "einmal_projected_bytes";
/// Gauge: the projected number of records divided by the store's capacity. Above 1, the store will fill up.
pub const PROJECTED_FILL: &str = "einmal_projected_fill_ratio";
/// Counter: calls to the store that waited because purging was behind.
pub const PURGE_WAITS: &str = "einmal_purge_waits_total";
/// Counter: expired records that were deleted.
pub const PURGED: &str = "einmal_purged_total";
/// Counter: purges of expired records that failed.
pub const PURGE_ERRORS: &str = "einmal_purge_errors_total";
/// Counter: relay deliveries that a destination confirmed.
pub const RELAY_SENT: &str = "einmal_relay_sent_total";
/// Counter: relay deliveries that were not confirmed. The label `blame` is the [error
/// class](crate::relay::ErrorClass): `down`, `postponed`, `failed` or `rejected`.
pub const RELAY_FAILED: &str = "einmal_relay_failed_total";
/// Counter: messages that a relay dead-lettered, by label `reason`: `attempts`, `rejected`, `too_old`.
#[doc(alias = "RELAY_DEAD_LETTERED")]
pub const RELAY_BURIED: &str = "einmal_relay_dead_lettered_total";
/// Gauge: how long a relay has been stalled, in seconds. It equals [`QUEUE_OLDEST`], except for a destination with
/// [independent addresses](crate::relay::Destination::max_per_address), where it ignores the failures of single
/// addresses. It is infinite after the relay has stopped.
pub const RELAY_STALLED: &str = "einmal_relay_stalled_seconds";
/// Histogram: the time from storing an outgoing message to its confirmation, in seconds.
pub const RELAY_SECONDS: &str = "einmal_relay_stored_to_confirmed_seconds";
/// Gauge: messages waiting in a queue.
pub const QUEUE_WAITING: &str = "einmal_queue_waiting";
/// Gauge: the total size of the waiting messages, in bytes.
pub const QUEUE_BYTES: &str = "einmal_queue_bytes";
/// Gauge: the age of the oldest waiting message, in seconds.
pub const QUEUE_OLDEST: &str = "einmal_queue_oldest_seconds";
/// Gauge: dead letters in a queue.
pub const QUEUE_DEAD: &str = "einmal_queue_dead_letters";
/// Gauge: the used fraction of the capacity of a queue of accepted work. It ranges from 0 to 1, or up to 2 with a
/// reserve.
pub const QUEUE_FILLED: &str = "einmal_queue_filled_ratio";
/// Gauge: 1 while a [pull worker](crate::worker::pull) is subscribed, and 0 otherwise. All `PULL_` metrics have the
/// labels `broker` and `queue`.
pub const PULL_CONSUMING: &str = "einmal_pull_consuming";
/// Gauge: messages in the broker's queue that wait for a consumer.
pub const PULL_READY: &str = "einmal_pull_queue_ready";
/// Gauge: messages in the broker's queue that are not acknowledged, whether or not they were delivered.
pub const PULL_LAG: &str = "einmal_pull_consumer_lag";
/// Counter: calls to the broker, by label `call`: `subscribe`, `fetch`, `extend`, `ack`, `requeue`, `lag` or `discards`.
/// The label `result` is `ok`, or that of the first failed entry: `expired` or `error`.
pub const PULL_CALLS: &str = "einmal_pull_calls_total";
/// Counter: unread messages that the broker removed because of a limit, their age or a purge. It is a lower bound, and
/// every worker of a queue counts the same messages.
pub const PULL_DISCARDED: &str = "einmal_pull_discarded_total";
/// Counter: deliveries whose acknowledgement deadline passed while the worker held them.
pub const PULL_EXPIRED: &str = "einmal_pull_expired_total";
