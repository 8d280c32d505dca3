//! Backward compatibility: the names that conformance cases had up to version 0.1.1.
//!
//! Each old function name is still exported from the case's module, as a hidden alias. The old name also remains the
//! string that identifies a case in `Case::name`, `failing` and `Broker::create`, because users select and skip cases
//! by it. A new case needs no entry here.

macro_rules! released_names {
    ($($group:ident in $($segment:ident)::+ { $($released:ident => $current:ident,)+ })+) => {
        $(pub(crate) mod $group {
            #[doc(hidden)]
            pub use crate::$($segment)::+::{$($current as $released),+};
        })+

        /// Pairs of a case's name in version 0.1.1 and its current name.
        const RENAMED: &[(&str, &str)] = &[$($((stringify!($released), stringify!($current)),)+)+];
    };
}

/// Converts the stable [name](crate::conformance::Case::name) of a case to the name of its function and of its
/// generated test.
///
/// The two differ for cases whose functions were renamed after version 0.1.1.
#[must_use]
pub fn test_name(case: &str) -> &str {
    RENAMED.iter().find(|(released, _)| *released == case).map_or(case, |(_, current)| current)
}

/// Returns the stable name of the case that the function `test` implements. This is the inverse of [`test_name`].
#[doc(hidden)]
#[must_use]
pub fn case_name(test: &str) -> &str {
    RENAMED.iter().find(|(_, current)| *current == test).map_or(test, |(released, _)| released)
}

released_names! {
    claim in conformance::claim {
        live_claim_answers_in_progress => live_claim_returns_in_progress,
        retry_after_is_at_most_the_own_lease => retry_after_is_capped_at_the_requested_lease,
        same_claim_again => retried_claim_returns_the_same_claim,
        same_claim_again_after_its_end => retried_claim_returns_the_outcome_after_completion,
        lapsed_claim_is_taken_over => expired_lease_is_taken_over,
        own_second_claim_gets_a_new_fence => second_claim_by_same_worker_gets_a_new_fence,
        late_settle_without_a_take_over_is_applied => late_write_is_applied_if_not_taken_over,
        settle_of_nothing_is_superseded => write_to_unknown_key_is_superseded,
        first_fingerprint_is_kept => first_fingerprint_is_stored,
        steps_of_the_wall_clock_take_nothing_over => wall_clock_jump_does_not_expire_a_lease,
        zero_lease_is_not_for_ever => zero_lease_does_not_mean_infinite,
    }
    concurrency in conformance::concurrency {
        claim_of_a_batch_is_atomic => batch_claim_is_atomic,
        same_settle_at_once => concurrent_identical_writes_are_applied_once,
        two_settles_at_once_have_one_winner => concurrent_conflicting_writes_have_one_winner,
    }
    renew in conformance::renew {
        renewal_stopped_is_taken_over => claim_is_taken_over_after_renewal_stops,
        renewal_keeps_started => renewal_preserves_the_started_flag,
    }
    complete in conformance::complete {
        completed_answers_with_its_result => completed_key_replays_its_result,
        no_result_and_an_empty_one_differ => missing_and_empty_results_differ,
        same_settle_again => retried_write_is_idempotent,
        last_failure_again => retried_final_failure_is_counted_once,
        other_completion_is_refused => second_completion_with_different_result_is_refused,
        completed_claim_has_ended => completed_claim_refuses_further_writes,
        result_over_the_bound_is_not_kept => oversized_result_is_not_stored,
    }
    fail in conformance::fail {
        failed_attempt_is_no_duplicate => redelivery_after_failure_runs_again,
        back_off_answers_not_yet => claim_during_backoff_returns_not_yet,
        not_yet_is_at_most_the_own_delay => not_yet_is_capped_at_the_requested_max_delay,
        failures_at_the_limit_are_owed => failure_limit_makes_dead_letter_pending,
        lowered_limit_gives_up => lowered_failure_limit_applies_to_earlier_failures,
        failures_and_crashes_are_counted_apart => failures_and_crashes_are_counted_separately,
        rejected_is_owed_in_its_words => rejection_makes_dead_letter_pending_with_its_reason,
        long_words_are_cut => long_failure_reason_is_truncated,
    }
    interruption in conformance::interruption {
        lapse_before_the_start_costs_nothing => lease_expiry_before_start_is_not_counted,
        lapse_after_the_start_is_an_interruption => lease_expiry_after_start_is_an_interruption,
        started_can_be_told_later => start_can_be_recorded_after_the_claim,
        twice_interrupted_runs_alone => twice_interrupted_key_runs_in_isolation,
        waiting_to_run_alone_is_no_start => waiting_for_isolation_does_not_count_as_started,
        crashes_alone_end_in_a_crash_loop => crashes_in_isolation_end_as_a_crash_loop,
        interrupted_then_completed_is_completed => interrupted_key_can_still_complete,
    }
    dead_letter in conformance::dead_letter {
        owed_is_not_failed_before_it_is_published => key_is_not_failed_until_dead_letter_is_published,
        dead_lettered_answers_failed => dead_lettered_key_returns_failed,
        lapsed_dead_letter_is_published_by_the_next => pending_dead_letter_passes_to_the_next_claim,
        released_dead_letter_stays_owed => released_dead_letter_stays_pending,
        stages_are_kept_apart => transition_of_the_wrong_stage_is_refused,
    }
    release in conformance::release {
        release_charges_nothing => release_does_not_count_as_an_attempt,
        release_with_a_delay_answers_not_yet => claim_after_delayed_release_returns_not_yet,
        released_claim_has_ended => released_claim_refuses_further_writes,
    }
    operator in conformance::operator {
        live_and_owed_are_not_forgotten => forget_refuses_live_claim_and_pending_dead_letter,
    }
    records in conformance::records {
        pages_have_every_record => pagination_returns_every_record,
        lists_are_of_their_scope_and_id => listing_filters_by_exact_scope_and_id,
        long_and_damaged_records_do_not_end_a_list => listing_continues_past_large_and_corrupt_records,
        lists_go_by_the_stores_time => listing_uses_the_store_clock,
    }
    expiry in conformance::expiry {
        expired_is_absent_at_once => expired_record_is_absent_before_purge,
        unfinished_records_end_after_their_last_touch => unfinished_records_expire_after_their_last_update,
        scenario_29_every_record_ends => records_expire_in_every_state,
        retention_counts_from_the_settle => retention_starts_at_the_last_write,
        purge_leaves_what_was_touched => purge_skips_a_record_that_was_updated,
        expired_claims_are_the_lapsed_ones => expired_claims_lists_only_expired_leases,
        stats_count => stats_count_keys_and_claims,
    }
    batch in conformance::batch {
        batch_answers_in_order => batch_responses_are_in_request_order,
        same_key_twice_in_a_batch => repeated_key_in_a_batch_is_handled_sequentially,
        group_stops_claims => blocked_claim_stops_its_group,
        group_stops_settles => refused_write_stops_its_group,
        undecodable_record_fails_alone => undecodable_record_fails_only_its_own_key,
    }
    bounds in conformance::bounds {
        full_refuses_only_new_keys => full_store_refuses_only_new_keys,
        full_batch_serves_what_it_has => full_store_serves_existing_keys_in_a_batch,
        full_scope_refuses_only_its_own => full_scope_does_not_affect_other_scopes,
        full_scope_purges_its_own_expired => full_scope_purges_its_expired_records,
        room_comes_back => forget_and_expiry_free_capacity,
        bounds_hold_after_a_restart => limits_apply_after_a_restart,
    }
    isolation in conformance::isolation {
        scopes_are_apart => scopes_are_isolated,
        no_two_keys_are_one => distinct_keys_never_collide,
        full_lengths_are_accepted_together => maximum_length_keys_are_accepted,
    }
    durability in conformance::durability {
        answers_after_the_sync => acknowledged_writes_survive_a_crash,
        owner_of_before_a_restart_is_stale => owner_from_before_a_restart_is_stale,
        restart_keeps_outcomes_until_they_end => outcomes_survive_a_restart_and_still_expire,
    }
    queue_outcome in conformance::queue::outcome {
        a_refused_outcome_stores_no_entry => refused_outcome_stores_no_entry,
        an_outcome_sent_again_stores_its_entries_once => retried_outcome_stores_its_entries_once,
        an_entry_leaves_with_its_outcome => entry_is_removed_with_its_outcome,
        bodies_of_any_size_come_back_whole => bodies_of_any_size_round_trip,
    }
    queue_order in conformance::queue::order {
        what_is_not_finished_is_taken_again => unfinished_entries_are_taken_again,
        take_keeps_its_bounds => take_respects_count_and_byte_limits,
        a_key_waits_as_a_whole_and_alone => deferred_entry_blocks_only_its_ordering_key,
        a_key_that_is_aside_comes_in_runs => blocked_key_is_returned_in_limited_runs,
        a_delayed_entry_takes_its_place_when_due => delayed_entry_joins_the_queue_when_due,
        queues_are_apart => queues_are_isolated,
    }
    queue_shards in conformance::queue::shards {
        a_shard_has_one_holder => shard_has_one_holder_at_a_time,
        late_verdicts_change_nothing => stale_holder_changes_nothing,
        due_says_whether_there_is_work => due_flag_reports_available_work,
    }
    queue_dead in conformance::queue::dead {
        a_dead_letter_keeps_all_and_frees_its_key => dead_letter_retains_the_message_and_unblocks_its_key,
        lists_come_in_pages => queue_listing_is_paginated,
    }
    queue_accept in conformance::queue::accept {
        an_accepted_key_has_one_entry => accepted_key_has_one_entry,
        an_accepted_key_does_not_expire => accepted_key_does_not_expire,
        a_key_that_was_left_is_accepted => abandoned_key_can_be_accepted,
        a_redrive_reopens_only_its_own_failure => redrive_reopens_only_the_failed_generation,
        of_many_at_once_one_is_accepted => concurrent_accepts_of_a_key_create_one_entry,
    }
    sources in sources::cases {
        repeats_run_once_and_all_is_settled => duplicates_run_once_and_are_all_settled,
        a_lane_runs_in_the_order_of_its_source => lane_runs_in_source_order,
        scenario_10_nothing_is_settled_while_outcomes_cant_be_stored => nothing_is_settled_while_outcomes_cannot_be_stored,
        scenario_17_what_is_done_before_a_stop_is_not_delivered_again => messages_completed_before_shutdown_are_not_redelivered,
        scenario_20_time_in_a_local_buffer_uses_up_no_lease => time_in_a_local_buffer_does_not_consume_the_lease,
        scenario_23_a_message_to_be_retried_later_runs_on_its_next_delivery => delayed_retry_runs_on_redelivery,
        scenario_37_a_rejected_payload_reaches_the_dead_letters_as_it_came => rejected_payload_is_dead_lettered_unchanged,
        scenario_39_a_result_over_the_bound_is_not_kept_and_its_message_not_run_again => oversized_result_is_dropped_and_its_message_does_not_run_again,
        scenario_40_one_slow_key_holds_back_no_other => slow_key_does_not_block_other_keys,
        scenario_41_the_counters_add_up => counters_add_up,
    }
}
