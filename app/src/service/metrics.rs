//! The descriptions of Einmal's metrics, and the recorders that a service can install.

#[cfg(feature = "metrics-0_25")]
pub(super) mod forwarder;
#[cfg(feature = "ops")]
pub(super) mod prometheus;

use einmal::names;
use metrics::{describe_counter, describe_gauge, describe_histogram};

pub(super) fn describe_all() {
    describe_histogram!(names::HANDLER_SECONDS, "Duration of a handler run");
    describe_histogram!(names::SETTLE_SECONDS, "Time from receiving a delivery to settling it");
    describe_histogram!(names::RELAY_SECONDS, "Time from storing an outgoing message to its confirmation");
    describe(CORE);
    #[cfg(feature = "kafka")]
    describe(KAFKA);
    #[cfg(feature = "amqp")]
    describe(AMQP);
    #[cfg(feature = "webhook")]
    describe(&[
        (einmal_http::names::REQUESTS, "Requests whose method requires an idempotency key, by result"),
        (einmal_http::names::WEBHOOKS_VERIFIED, "Webhooks that passed verification"),
        (einmal_http::names::WEBHOOKS_REFUSED, "Webhooks that could not be verified or read, by reason"),
        (einmal_http::names::WEBHOOKS_LOST, "Refused webhooks that their sender does not redeliver"),
    ]);
}

/// Describes counters and gauges. By Prometheus's convention, the name of a counter ends with `_total`.
fn describe(metrics: &[(&'static str, &'static str)]) {
    for &(name, description) in metrics {
        if name.ends_with("_total") {
            describe_counter!(name, description);
        } else {
            describe_gauge!(name, description);
        }
    }
}

const CORE: &[(&str, &str)] = &[
    (names::RECEIVED, "Deliveries received"),
    (names::ANSWERED, "Deliveries that reached a final result, by result"),
    (names::IN_FLIGHT, "Deliveries that were received and have no final result yet"),
    (names::IN_FLIGHT_BYTES, "Size of the deliveries in flight"),
    (names::WAITING, "Deliveries that wait for their backoff or for a running duplicate"),
    (names::RETRYING, "Failed messages that wait in the store, including holding dead letters"),
    (names::RETRYING_OLDEST, "Age of the oldest failed message that waits in the store"),
    (names::POSTPONED, "Stored messages that their handler postponed without an error"),
    (names::HOLDING, "Dead letters that hold their ordering keys"),
    (names::HELD, "Stored messages behind a failed or postponed message of their key"),
    (names::BLOCKED_OLDEST, "Age of the oldest message that blocks its ordering key"),
    (names::STORED, "Messages that wait in the store, by reason"),
    (names::STORED_OLDEST, "Age of the oldest message that waits in the store, by reason"),
    (names::BACKLOG, "Messages that could run now, in the broker and in the store"),
    (names::RUNS, "Handler runs started"),
    (names::SINGLE_WRITES, "Outcomes that an inbox committed with a single write"),
    (names::TAKEN_OVER, "Claims taken over after another owner's lease expired"),
    (names::LEASE_LOST, "Leases lost while the handler ran or its outcome was stored"),
    (names::WAIT_TIMED_OUT, "Duplicates that reached the maximum waiting time"),
    (names::LATE, "Messages that were older than the retention"),
    (names::EXPIRED_RUNS, "Handler runs that started after their message had expired"),
    (names::DEAD_LETTERED, "Dead letters published, by reason"),
    (names::DEAD_LETTER_ERRORS, "Dead letters that were not confirmed"),
    (names::STORE_ERRORS, "Store calls that failed, by kind"),
    (names::REFUSED, "Writes that the store refused"),
    (names::TX_CONFLICTS, "Transactions retried because data that they read had changed"),
    (names::OBSERVED, "Events in Observe mode, by what Enforce would have done"),
    (names::MODE, "The mode of a worker: 0 is Off, 1 is Observe, 2 is Enforce"),
    (names::BREAKER_OPEN_SINCE, "Unix time at which a circuit breaker opened, or 0 while it is closed"),
    (names::PAUSED, "1 while a worker is paused"),
    (names::HEALTH_ISSUE, "1 while a health issue is reported"),
    (names::LIVE_KEYS, "Records in the store"),
    (names::BYTES_ON_DISK, "Size of the store on disk"),
    (names::PROJECTED_KEYS, "Records at which the store is projected to level off"),
    (names::PROJECTED_BYTES, "Size at which the store is projected to level off"),
    (names::PROJECTED_FILL, "Projected records divided by the store's capacity"),
    (names::PURGE_WAITS, "Store calls that waited because purging was behind"),
    (names::PURGED, "Expired records deleted"),
    (names::PURGE_ERRORS, "Purges of expired records that failed"),
    (names::RELAY_SENT, "Relay deliveries that a destination confirmed"),
    (names::RELAY_FAILED, "Relay deliveries that were not confirmed, by error class"),
    (names::RELAY_BURIED, "Messages that a relay dead-lettered, by reason"),
    (names::QUEUE_WAITING, "Messages waiting in a queue of the store"),
    (names::QUEUE_BYTES, "Size of the messages waiting in a queue of the store"),
    (names::RELAY_STALLED, "Time for which a relay has been stalled, ignoring failures of single addresses"),
    (names::QUEUE_OLDEST, "Age of the oldest message waiting in a queue of the store"),
    (names::QUEUE_DEAD, "Dead letters in a queue of the store"),
    (names::QUEUE_FILLED, "Used fraction of the capacity of a queue of accepted work"),
    (names::PULL_CONSUMING, "1 while a NATS or SQS consumer is subscribed"),
    (names::PULL_LAG, "Messages in NATS or SQS that are not acknowledged, including delivered ones"),
    (names::PULL_READY, "Messages in NATS or SQS that have not been delivered to any worker"),
    (names::PULL_CALLS, "Calls to NATS or SQS, by call and result"),
    (names::PULL_DISCARDED, "Unread messages that the broker removed"),
    (names::PULL_EXPIRED, "Deliveries whose acknowledgement deadline passed while the worker held them"),
];

#[cfg(feature = "kafka")]
const KAFKA: &[(&str, &str)] = {
    use einmal_kafka::names;
    &[
        (names::ASSIGNED, "Partitions currently assigned"),
        (names::LAG, "Offsets from a partition's first unsettled message to the end of its log"),
        (names::CLIENT_RESTARTS, "Replacements of the consumer's client, by reason"),
        (names::COMMITS, "Offset commits, by result"),
        (names::REBALANCES, "Rebalances, by kind"),
        (names::CLIENT_ERRORS, "Non-fatal errors that the client reported"),
        (names::OFFSET_RESETS, "Offset resets, because a log did not contain the group's offset"),
        (names::UNREADABLE, "Attempts to read a batch that is corrupt or has an unsupported codec"),
        (names::STALE_SETTLES, "Messages settled after their partition was revoked"),
        (names::UNOWNED, "Messages that the client returned after their partition was revoked"),
    ]
};

#[cfg(feature = "amqp")]
const AMQP: &[(&str, &str)] = {
    use einmal_amqp::names;
    &[
        (names::CONSUMING, "1 while the consumer is subscribed to its queue"),
        (names::RECONNECTS, "Reconnects after the consumer lost its channel or connection"),
        (names::QUEUE_DELETIONS, "Times that the declared queue was found deleted"),
        (names::ACKS, "Acks written, by result"),
        (names::STALE_SETTLES, "Messages settled after their channel had ended"),
        (names::READY, "Messages in the queue that have not been delivered to any consumer"),
        (names::LAG, "Messages in the queue, in its delay queues, or unsettled in this worker"),
        (names::REPLIES, "Replies, by result"),
        (names::RETURNS, "Messages republished to a delay queue or to the end of their queue, by result"),
        (names::UNREADABLE, "Messages that could not be parsed, and were dead-lettered unchanged"),
    ]
};
