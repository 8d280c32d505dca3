//! The names of this crate's metrics. The worker's metrics are in [`einmal::names`].

/// Gauge: the number of currently assigned partitions.
pub const ASSIGNED: &str = "einmal_kafka_assigned_partitions";
/// Gauge: the offsets from an assigned partition's first unsettled message to the end of its log, by labels `group`,
/// `topic` and `partition`. It is 0 when only transaction markers, aborted records or compacted gaps remain, and after
/// the partition is revoked.
pub const LAG: &str = "einmal_kafka_consumer_lag";
/// Counter: replacements of the consumer's client, by label `reason`: `topic_recreated`, `join_lost`,
/// `join_refused`, `session_lost`, `fenced` or `stalled`.
pub const CLIENT_RESTARTS: &str = "einmal_kafka_client_restarts_total";
/// Counter: commits of a partition's offset, by label `result`: `ok`, `error`, or `lost` if the member no longer
/// owned the partition, which is normal in a rebalance.
pub const COMMITS: &str = "einmal_kafka_commits_total";
/// Counter: rebalances, by label `kind`: `assigned`, `revoked`, or `lost` if the partitions were already reassigned.
pub const REBALANCES: &str = "einmal_kafka_rebalances_total";
/// Counter: non-fatal errors that the client reported.
pub const CLIENT_ERRORS: &str = "einmal_kafka_client_errors_total";
/// Counter: offset resets, because a partition's log did not contain the group's offset. Messages were deleted before
/// they were read, or the log was truncated or recreated.
pub const OFFSET_RESETS: &str = "einmal_kafka_offset_resets_total";
/// Counter: attempts to read a batch that is corrupt, or whose codec this build lacks. Such a batch blocks its
/// partition.
pub const UNREADABLE: &str = "einmal_kafka_unreadable_total";
/// Counter: messages settled after their partition was revoked. Their redeliveries are recognized as duplicates.
pub const STALE_SETTLES: &str = "einmal_kafka_stale_settles_total";
/// Counter: messages that the client returned after their partition was revoked. They are not processed.
pub const UNOWNED: &str = "einmal_kafka_unowned_total";
