//! The list of all store cases. Both the `conformance!` macro and [`cases`] are generated from it.

use std::sync::Arc;

use futures_util::future::LocalBoxFuture;

use super::Harness;
use super::erased::ErasedHarness;

/// A test case for the stores that the harness `H` opens.
#[derive(Debug)]
pub struct Case<H> {
    /// The name of the case's function, and of its generated test.
    pub name: &'static str,
    /// Runs the case, and panics if the store violates the contract.
    pub run: fn(Arc<H>) -> LocalBoxFuture<'static, ()>,
}

/// Invokes another macro with the given arguments, followed by the list of all cases.
#[doc(hidden)]
#[macro_export]
macro_rules! __conformance_cases {
    ($($to:ident)::+, $($given:tt)*) => {
        $($to)::+! {
            [$($given)*]
            claim::absent_key_is_acquired,
            claim::live_claim_returns_in_progress,
            claim::retry_after_is_capped_at_the_requested_lease,
            claim::retried_claim_returns_the_same_claim,
            claim::retried_claim_returns_the_outcome_after_completion,
            claim::expired_lease_is_taken_over,
            claim::second_claim_by_same_worker_gets_a_new_fence,
            claim::stale_owner_changes_nothing,
            claim::token_and_fence_are_both_compared,
            claim::late_write_is_applied_if_not_taken_over,
            claim::write_to_unknown_key_is_superseded,
            claim::conflict_in_every_state,
            claim::first_fingerprint_is_stored,
            claim::fingerprint_survives_release_and_take_over,
            claim::fingerprints_of_two_versions_are_not_compared,
            claim::wall_clock_jump_does_not_expire_a_lease [step_wall],
            claim::zero_lease_does_not_mean_infinite,
            concurrency::claim_is_atomic,
            concurrency::batch_claim_is_atomic,
            concurrency::take_over_is_atomic,
            concurrency::concurrent_identical_writes_are_applied_once,
            concurrency::concurrent_conflicting_writes_have_one_winner,
            concurrency::two_processes_share_one_claim [sharing],
            concurrency::dropped_call_leaves_no_stuck_key,
            fence::fence_grows,
            fence::fence_grows_after_forget,
            fence::fence_grows_after_expiry,
            fence::fence_grows_after_force,
            fence::fence_grows_after_a_restart [durability],
            renew::renewed_claim_stays_live,
            renew::claim_is_taken_over_after_renewal_stops,
            renew::renewal_preserves_the_started_flag,
            renew::ended_claim_is_not_renewed,
            complete::completed_key_replays_its_result,
            complete::missing_and_empty_results_differ,
            complete::completed_never_runs_again,
            complete::retried_write_is_idempotent,
            complete::retried_final_failure_is_counted_once,
            complete::second_completion_with_different_result_is_refused,
            complete::completed_claim_refuses_further_writes,
            complete::oversized_result_is_not_stored,
            fail::redelivery_after_failure_runs_again,
            fail::claim_during_backoff_returns_not_yet,
            fail::back_off_is_clamped,
            fail::not_yet_is_capped_at_the_requested_max_delay,
            fail::failure_limit_makes_dead_letter_pending,
            fail::lowered_failure_limit_applies_to_earlier_failures,
            fail::failures_and_crashes_are_counted_separately,
            fail::rejection_makes_dead_letter_pending_with_its_reason,
            fail::long_failure_reason_is_truncated,
            interruption::lease_expiry_before_start_is_not_counted,
            interruption::lease_expiry_after_start_is_an_interruption,
            interruption::start_can_be_recorded_after_the_claim,
            interruption::interruption_is_counted_once,
            interruption::twice_interrupted_key_runs_in_isolation,
            interruption::waiting_for_isolation_does_not_count_as_started,
            interruption::crashes_in_isolation_end_as_a_crash_loop,
            interruption::interrupted_key_can_still_complete,
            dead_letter::key_is_not_failed_until_dead_letter_is_published,
            dead_letter::dead_lettered_key_returns_failed,
            dead_letter::pending_dead_letter_passes_to_the_next_claim,
            dead_letter::released_dead_letter_stays_pending,
            dead_letter::dead_letter_claim_is_renewed,
            dead_letter::transition_of_the_wrong_stage_is_refused,
            dead_letter::stale_publisher_changes_nothing,
            release::release_does_not_count_as_an_attempt,
            release::claim_after_delayed_release_returns_not_yet,
            release::counters_survive_release,
            release::released_claim_refuses_further_writes,
            operator::get_shows_the_record,
            operator::forgotten_key_is_new,
            operator::forget_refuses_live_claim_and_pending_dead_letter,
            operator::forgotten_holder_is_superseded,
            operator::forced_key_runs_as_a_new_generation,
            operator::live_key_is_not_forced,
            operator::forced_key_keeps_its_fingerprint,
            records::records_are_listed_by_state [listing],
            records::pagination_returns_every_record [listing],
            records::listing_filters_by_exact_scope_and_id [listing],
            records::listing_continues_past_large_and_corrupt_records [listing],
            records::listing_uses_the_store_clock [listing],
            expiry::expired_record_is_absent_before_purge,
            expiry::expired_history_is_forgotten,
            expiry::live_claim_never_expires,
            expiry::unfinished_records_expire_after_their_last_update,
            expiry::records_expire_in_every_state,
            expiry::purge_is_bounded [key_counts],
            expiry::retention_starts_at_the_last_write,
            expiry::purge_skips_a_record_that_was_updated,
            expiry::expired_claims_lists_only_expired_leases,
            expiry::stats_count_keys_and_claims [key_counts],
            batch::batch_responses_are_in_request_order,
            batch::repeated_key_in_a_batch_is_handled_sequentially,
            batch::blocked_claim_stops_its_group,
            batch::outcomes_do_not_stop_a_group,
            batch::refused_write_stops_its_group,
            batch::undecodable_record_fails_only_its_own_key [damage],
            bounds::full_store_refuses_only_new_keys [key_counts],
            bounds::full_store_serves_existing_keys_in_a_batch [key_counts],
            bounds::full_scope_does_not_affect_other_scopes [key_counts],
            bounds::full_scope_purges_its_expired_records [key_counts],
            bounds::forget_and_expiry_free_capacity [key_counts],
            bounds::limits_apply_after_a_restart [key_counts durability],
            isolation::scopes_are_isolated,
            isolation::distinct_keys_never_collide,
            isolation::maximum_length_keys_are_accepted,
            durability::acknowledged_writes_survive_a_crash [durability],
            durability::killed_claim_is_an_interruption [durability],
            durability::crash_loop_ends_across_kills [durability],
            durability::owner_from_before_a_restart_is_stale [durability],
            durability::outcomes_survive_a_restart_and_still_expire [durability],
            durability::completion_is_not_seen_before_its_sync [hold_sync],
            durability::group_is_durable_as_a_prefix [durability],
        }
    };
}

/// Generates a test for each case of the [store suite](mod@crate::conformance).
///
/// The argument is an expression that creates a harness. It is evaluated once per test, inside an async block. The
/// tests are generated in the current module, so use a separate module for each harness.
///
/// List what the store or its harness lacks, as in `conformance!(harness, without = [sharing, damage])`. Cases that
/// need it then get no test, and the suite fails if the list is too short or too long. If there is no list, such
/// cases pass without checking anything.
///
/// | name | what is missing |
/// |---|---|
/// | `durability`, `sharing`, `key_counts` | the [capability](einmal::Capabilities) `durable`, `shared` or `counts_keys` |
/// | `listing` | [`list_records`](einmal::DedupStore::list_records) |
/// | `step_wall`, `hold_sync`, `damage` | that method of the [`Harness`] |
#[macro_export]
macro_rules! conformance {
    ($harness:expr $(,)?) => {
        $crate::__conformance_cases! { $crate::__conformance_tests, $harness }
    };
    ($harness:expr, without = [$($missing:ident),* $(,)?] $(,)?) => {
        $crate::__conformance_cases! {
            $crate::__conformance_tests, $harness; store omitted_store_cases_do_not_apply [$($missing)*]
        }
    };
}

macro_rules! listed {
    ([] $($group:ident::$case:ident $([$($need:ident)+])?,)*) => {
        vec![$(Case {
            name: stringify!($case),
            run: |harness: Arc<H>| ErasedHarness::new(harness).run(|harness| Box::pin(super::$group::$case(harness))),
        }),*]
    };
}

/// Returns all cases of the store suite.
#[must_use]
pub fn cases<H: Harness>() -> Vec<Case<H>> {
    crate::__conformance_cases! { listed, }
}
