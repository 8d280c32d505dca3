//! The values of public constants. The API listing records only their types.

#[test]
fn limits_and_header_names_keep_their_values() {
    assert_eq!(einmal::MAX_LEN, 255);
    assert_eq!(einmal::MAX_PREFIX_LEN, 32);
    assert_eq!(einmal::MAX_REASON_LEN, 512);
    assert_eq!(einmal_http::REPLAYED, "idempotent-replayed");
}

#[test]
fn metric_names_keep_their_values() {
    assert_eq!(einmal::names::RECEIVED, "einmal_received_total");
    assert_eq!(einmal::names::ANSWERED, "einmal_answered_total");
    assert_eq!(einmal::names::IN_FLIGHT, "einmal_in_flight");
    assert_eq!(einmal::names::IN_FLIGHT_BYTES, "einmal_in_flight_bytes");
    assert_eq!(einmal::names::WAITING, "einmal_waiting");
    assert_eq!(einmal::names::RUNS, "einmal_runs_total");
    assert_eq!(einmal::names::HANDLER_SECONDS, "einmal_handler_seconds");
    assert_eq!(einmal::names::SETTLE_SECONDS, "einmal_delivery_to_settle_seconds");
    assert_eq!(einmal::names::TAKEN_OVER, "einmal_lease_taken_over_total");
    assert_eq!(einmal::names::LEASE_LOST, "einmal_lease_lost_total");
    assert_eq!(einmal::names::WAIT_TIMED_OUT, "einmal_wait_timed_out_total");
    assert_eq!(einmal::names::DEAD_LETTERED, "einmal_dead_lettered_total");
    assert_eq!(einmal::names::DEAD_LETTER_ERRORS, "einmal_dead_letter_errors_total");
    assert_eq!(einmal::names::STORE_ERRORS, "einmal_store_errors_total");
    assert_eq!(einmal::names::REFUSED, "einmal_settle_refused_total");
    assert_eq!(einmal::names::TX_CONFLICTS, "einmal_tx_conflicts_total");
    assert_eq!(einmal::names::OBSERVED, "einmal_observed_total");
    assert_eq!(einmal::names::MODE, "einmal_mode");
    assert_eq!(einmal::names::LIVE_KEYS, "einmal_live_keys");
    assert_eq!(einmal::names::BYTES_ON_DISK, "einmal_bytes_on_disk");
    assert_eq!(einmal::names::PURGED, "einmal_purged_total");
    assert_eq!(einmal_amqp::names::CONSUMING, "einmal_amqp_consuming");
    assert_eq!(einmal_amqp::names::RECONNECTS, "einmal_amqp_reconnects_total");
    assert_eq!(einmal_amqp::names::ACKS, "einmal_amqp_acks_total");
    assert_eq!(einmal_amqp::names::STALE_SETTLES, "einmal_amqp_stale_settles_total");
    assert_eq!(einmal_amqp::names::READY, "einmal_amqp_queue_ready");
    assert_eq!(einmal_amqp::names::REPLIES, "einmal_amqp_replies_total");
    assert_eq!(einmal_amqp::names::RETURNS, "einmal_amqp_returns_total");
    assert_eq!(einmal_amqp::names::UNREADABLE, "einmal_amqp_unreadable_total");
    assert_eq!(einmal_http::names::REQUESTS, "einmal_http_requests_total");
    assert_eq!(einmal_kafka::names::ASSIGNED, "einmal_kafka_assigned_partitions");
    assert_eq!(einmal_kafka::names::COMMITS, "einmal_kafka_commits_total");
    assert_eq!(einmal_kafka::names::REBALANCES, "einmal_kafka_rebalances_total");
    assert_eq!(einmal_kafka::names::CLIENT_ERRORS, "einmal_kafka_client_errors_total");
    assert_eq!(einmal_kafka::names::OFFSET_RESETS, "einmal_kafka_offset_resets_total");
    assert_eq!(einmal_kafka::names::UNREADABLE, "einmal_kafka_unreadable_total");
    assert_eq!(einmal_kafka::names::STALE_SETTLES, "einmal_kafka_stale_settles_total");
    assert_eq!(einmal_kafka::names::UNOWNED, "einmal_kafka_unowned_total");
}
