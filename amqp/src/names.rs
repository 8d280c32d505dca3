//! The names of this crate's metrics, which all have the label `queue`. The worker's metrics are in
//! [`einmal::names`].

/// Gauge: 1 while the consumer is subscribed to its queue, and 0 otherwise.
pub const CONSUMING: &str = "einmal_amqp_consuming";
/// Counter: reconnects after the consumer lost its channel or connection.
pub const RECONNECTS: &str = "einmal_amqp_reconnects_total";
/// Counter: acks written, by label `result`: `ok`, or `lost` if the channel had ended. One ack can cover many
/// messages. The messages of a lost ack are redelivered and recognized as duplicates.
pub const ACKS: &str = "einmal_amqp_acks_total";
/// Counter: messages settled after their channel had ended. They are redelivered and recognized as duplicates.
pub const STALE_SETTLES: &str = "einmal_amqp_stale_settles_total";
/// Gauge: ready messages in the queue, which have not been delivered to any consumer.
pub const READY: &str = "einmal_amqp_queue_ready";
/// Gauge: the messages that are ready in the queue, wait in its delay queues, or are unsettled in this worker. AMQP
/// does not show the messages that other consumers hold.
pub const LAG: &str = "einmal_amqp_consumer_lag";
/// Counter: replies, by label `result`: `ok`, `unroutable` if the reply queue no longer exists, or `error`, after
/// which the reply is retried.
pub const REPLIES: &str = "einmal_amqp_replies_total";
/// Counter: messages republished to a delay queue or to the end of their queue, by label `result`: `ok` or `error`.
pub const RETURNS: &str = "einmal_amqp_returns_total";
/// Counter: messages that lapin can't parse, and that were dead-lettered unchanged.
pub const UNREADABLE: &str = "einmal_amqp_unreadable_total";
/// Counter: times that a queue which the consumer had declared was found deleted.
pub const QUEUE_DELETIONS: &str = "einmal_amqp_queue_deletions_total";
