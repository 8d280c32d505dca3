//! Mutation tests for the store suite: a store with a deliberate bug must fail exactly the listed cases.
//!
//! The lists define what each case covers. A case that fails for an additional bug has started to test two things,
//! and a case that fails for no bug tests nothing.
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use einmal_testkit::conformance::{Bounds, Harness, cases, failing};
use einmal_testkit::mutants::{Breach, Disk, DiskHarness};

fn all_cases() -> BTreeSet<&'static str> {
    cases::<DiskHarness>().iter().map(|case| case.name).collect()
}

fn exactly(listed: &[&'static str]) -> BTreeSet<&'static str> {
    let listed: BTreeSet<&str> = listed.iter().copied().collect();
    let unknown: Vec<_> = listed.difference(&all_cases()).copied().collect();
    assert!(unknown.is_empty(), "no such cases: {unknown:?}");
    listed
}

fn all_but(listed: &[&'static str]) -> BTreeSet<&'static str> {
    all_cases().difference(&exactly(listed)).copied().collect()
}

/// Runs the suite, and returns the message of each failure by test name.
fn failures<H: Harness>(new_harness: impl Fn() -> H) -> BTreeMap<&'static str, String> {
    failing(new_harness).into_iter().collect()
}

/// Asserts that a store with the bug `breach` fails exactly the expected cases.
fn assert_failing_cases(breach: Breach, expected_failures: &BTreeSet<&'static str>) {
    let failed = failures(|| DiskHarness::new(breach));
    let names: BTreeSet<&str> = failed.keys().copied().collect();
    let missed: Vec<_> = expected_failures.difference(&names).collect();
    let unexpected: BTreeMap<_, _> =
        failed.iter().filter(|(name, _)| !expected_failures.contains(*name)).collect();
    assert!(
        missed.is_empty() && unexpected.is_empty(),
        "{breach:?}: unexpectedly passed: {missed:#?}; unexpectedly failed: {unexpected:#?}"
    );
}

macro_rules! mutants {
    ($($test:ident: $breach:ident fails $selector:ident [$($case:ident),* $(,)?];)*) => {
        const LISTED: &[Breach] = &[$(Breach::$breach),*];

        fn expected_failures(breach: Breach) -> BTreeSet<&'static str> {
            match breach {
                $(Breach::$breach => $selector(&[$(stringify!($case)),*]),)*
                Breach::None => BTreeSet::new(),
            }
        }

        $(
            #[test]
            fn $test() {
                assert_failing_cases(Breach::$breach, &expected_failures(Breach::$breach));
            }
        )*
    };
}

mutants! {
    suite_detects_missing_fencing_check: ForgetsTheFence fails exactly [
        claim_is_taken_over_after_renewal_stops, forced_key_runs_as_a_new_generation,
        forgotten_holder_is_superseded, owner_from_before_a_restart_is_stale, refused_write_stops_its_group,
        released_claim_refuses_further_writes, second_claim_by_same_worker_gets_a_new_fence,
        stale_owner_changes_nothing, stale_publisher_changes_nothing, token_and_fence_are_both_compared,
    ];
    suite_detects_completion_at_claim_time: MarksBeforeTheHandler fails all_but [
        // The simulated disk cannot list records.
        listing_continues_past_large_and_corrupt_records, listing_filters_by_exact_scope_and_id,
        listing_uses_the_store_clock, pagination_returns_every_record, records_are_listed_by_state,
        absent_key_is_acquired, group_is_durable_as_a_prefix, two_processes_share_one_claim,
        write_to_unknown_key_is_superseded,
    ];
    suite_detects_records_that_never_expire: NeverExpires fails exactly [
        expired_history_is_forgotten, expired_record_is_absent_before_purge, fence_grows_after_expiry,
        forget_and_expiry_free_capacity, full_scope_purges_its_expired_records,
        outcomes_survive_a_restart_and_still_expire, purge_is_bounded, records_expire_in_every_state,
        retention_starts_at_the_last_write, unfinished_records_expire_after_their_last_update,
    ];
    suite_detects_leases_that_never_expire: NeverLapses fails exactly [
        claim_is_taken_over_after_renewal_stops, completion_is_not_seen_before_its_sync,
        counters_survive_release, crashes_in_isolation_end_as_a_crash_loop, dropped_call_leaves_no_stuck_key,
        expired_claims_lists_only_expired_leases, expired_lease_is_taken_over,
        failure_limit_makes_dead_letter_pending, failures_and_crashes_are_counted_separately, fence_grows,
        forced_key_runs_as_a_new_generation, forget_refuses_live_claim_and_pending_dead_letter,
        forgotten_holder_is_superseded, full_store_refuses_only_new_keys, interrupted_key_can_still_complete,
        interruption_is_counted_once, lease_expiry_after_start_is_an_interruption,
        lease_expiry_before_start_is_not_counted, live_claim_returns_in_progress,
        pending_dead_letter_passes_to_the_next_claim, records_expire_in_every_state,
        refused_write_stops_its_group, rejection_makes_dead_letter_pending_with_its_reason,
        renewal_preserves_the_started_flag, retry_after_is_capped_at_the_requested_lease,
        second_claim_by_same_worker_gets_a_new_fence, stale_owner_changes_nothing,
        stale_publisher_changes_nothing, start_can_be_recorded_after_the_claim, take_over_is_atomic,
        twice_interrupted_key_runs_in_isolation, unfinished_records_expire_after_their_last_update,
        waiting_for_isolation_does_not_count_as_started, wall_clock_jump_does_not_expire_a_lease,
        zero_lease_does_not_mean_infinite,
    ];
    suite_detects_reads_of_expired_records: ServesTheExpired fails exactly [
        expired_history_is_forgotten, expired_record_is_absent_before_purge, fence_grows_after_expiry,
        outcomes_survive_a_restart_and_still_expire, records_expire_in_every_state,
        retention_starts_at_the_last_write, unfinished_records_expire_after_their_last_update,
    ];
    suite_detects_unlimited_purge: PurgesWithoutLimit fails exactly [
        purge_is_bounded,
    ];
    suite_detects_ignored_fingerprint: IgnoresTheFingerprint fails exactly [
        acknowledged_writes_survive_a_crash, batch_responses_are_in_request_order, conflict_in_every_state,
        fingerprint_survives_release_and_take_over, first_fingerprint_is_stored,
        forced_key_keeps_its_fingerprint, get_shows_the_record, outcomes_do_not_stop_a_group,
    ];
    suite_detects_non_atomic_claim: ClaimsInTwoSteps fails exactly [
        batch_claim_is_atomic, claim_is_atomic, take_over_is_atomic,
    ];
    suite_detects_response_before_sync: AnswersBeforeTheSync fails exactly [
        acknowledged_writes_survive_a_crash, completion_is_not_seen_before_its_sync,
        crash_loop_ends_across_kills, killed_claim_is_an_interruption,
    ];
    suite_detects_reads_before_sync: ShowsBeforeTheSync fails exactly [
        completion_is_not_seen_before_its_sync,
    ];
    suite_detects_out_of_order_group_writes: WritesTheLastFirst fails exactly [
        group_is_durable_as_a_prefix,
    ];
    suite_detects_dropped_completions: DropsCompletions fails exactly [
        acknowledged_writes_survive_a_crash, batch_responses_are_in_request_order,
        claim_is_taken_over_after_renewal_stops, completed_claim_refuses_further_writes,
        completed_key_replays_its_result, completed_never_runs_again, completion_is_not_seen_before_its_sync,
        concurrent_conflicting_writes_have_one_winner, distinct_keys_never_collide,
        dropped_call_leaves_no_stuck_key, ended_claim_is_not_renewed,
        expired_claims_lists_only_expired_leases, expired_record_is_absent_before_purge,
        fence_grows_after_force, fence_grows_after_forget, fingerprints_of_two_versions_are_not_compared,
        forced_key_keeps_its_fingerprint, forced_key_runs_as_a_new_generation,
        forget_and_expiry_free_capacity, forgotten_holder_is_superseded, forgotten_key_is_new,
        full_scope_does_not_affect_other_scopes, full_store_refuses_only_new_keys,
        full_store_serves_existing_keys_in_a_batch, interrupted_key_can_still_complete,
        late_write_is_applied_if_not_taken_over, limits_apply_after_a_restart,
        maximum_length_keys_are_accepted, missing_and_empty_results_differ, outcomes_do_not_stop_a_group,
        outcomes_survive_a_restart_and_still_expire, oversized_result_is_not_stored, purge_is_bounded,
        purge_skips_a_record_that_was_updated, redelivery_after_failure_runs_again, renewed_claim_stays_live,
        repeated_key_in_a_batch_is_handled_sequentially, retention_starts_at_the_last_write,
        retried_claim_returns_the_outcome_after_completion, scopes_are_isolated,
        second_completion_with_different_result_is_refused, stale_owner_changes_nothing,
        stats_count_keys_and_claims, undecodable_record_fails_only_its_own_key,
    ];
    suite_detects_non_idempotent_writes: ForgetsItsSettles fails exactly [
        concurrent_identical_writes_are_applied_once, dropped_call_leaves_no_stuck_key,
        oversized_result_is_not_stored, repeated_key_in_a_batch_is_handled_sequentially,
        retried_final_failure_is_counted_once, retried_write_is_idempotent,
    ];
    suite_detects_non_idempotent_claims: ForgetsItsClaims fails exactly [
        interruption_is_counted_once, repeated_key_in_a_batch_is_handled_sequentially,
        retried_claim_returns_the_same_claim,
    ];
    suite_detects_claims_lost_on_restart: ForgetsClaimsAtARestart fails exactly [
        crash_loop_ends_across_kills, killed_claim_is_an_interruption,
    ];
    suite_detects_reused_fencing_tokens: RestartsItsFences fails exactly [
        fence_grows_after_a_restart, fence_grows_after_expiry, fence_grows_after_forget,
        forgotten_holder_is_superseded,
    ];
    suite_detects_failure_stored_as_completion: TakesFailedForDone fails exactly [
        acknowledged_writes_survive_a_crash, back_off_is_clamped, batch_responses_are_in_request_order,
        blocked_claim_stops_its_group, claim_during_backoff_returns_not_yet,
        concurrent_identical_writes_are_applied_once, counters_survive_release,
        dead_lettered_key_returns_failed, failure_limit_makes_dead_letter_pending,
        failures_and_crashes_are_counted_separately, fence_grows, fingerprint_survives_release_and_take_over,
        forced_key_runs_as_a_new_generation, full_store_refuses_only_new_keys,
        lowered_failure_limit_applies_to_earlier_failures, not_yet_is_capped_at_the_requested_max_delay,
        redelivery_after_failure_runs_again, retried_final_failure_is_counted_once,
        retried_write_is_idempotent,
    ];
    suite_detects_counters_reset_on_release: LosesCountersAtARelease fails exactly [
        counters_survive_release, lowered_failure_limit_applies_to_earlier_failures,
    ];
    suite_detects_interruption_counted_before_start: ChargesInnocents fails exactly [
        killed_claim_is_an_interruption, lease_expiry_before_start_is_not_counted,
        waiting_for_isolation_does_not_count_as_started,
    ];
    suite_detects_lost_dead_letters: LosesDeadLetters fails exactly [
        acknowledged_writes_survive_a_crash, blocked_claim_stops_its_group, conflict_in_every_state,
        dead_letter_claim_is_renewed, fence_grows, forced_key_runs_as_a_new_generation,
        forget_refuses_live_claim_and_pending_dead_letter, full_store_refuses_only_new_keys,
        get_shows_the_record, key_is_not_failed_until_dead_letter_is_published, live_key_is_not_forced,
        pending_dead_letter_passes_to_the_next_claim, records_expire_in_every_state,
        released_dead_letter_stays_pending, retention_starts_at_the_last_write, retried_write_is_idempotent,
        stale_publisher_changes_nothing, transition_of_the_wrong_stage_is_refused,
        unfinished_records_expire_after_their_last_update,
    ];
    suite_detects_ignored_result_limit: KeepsAnyResult fails exactly [
        oversized_result_is_not_stored,
    ];
    suite_detects_ignored_groups: IgnoresGroups fails exactly [
        blocked_claim_stops_its_group, refused_write_stops_its_group,
        undecodable_record_fails_only_its_own_key,
    ];
    suite_detects_batch_failed_by_one_error: FailsAllForOne fails exactly [
        full_store_serves_existing_keys_in_a_batch, undecodable_record_fails_only_its_own_key,
    ];
    suite_detects_eviction_of_live_records: EvictsTheLiving fails exactly [
        full_store_refuses_only_new_keys, full_store_serves_existing_keys_in_a_batch,
    ];
    suite_detects_full_scope_blocking_others: LetsAScopeShutOutAll fails exactly [
        full_scope_does_not_affect_other_scopes,
    ];
    suite_detects_mixed_scopes: MixesScopes fails exactly [
        distinct_keys_never_collide, full_scope_does_not_affect_other_scopes,
        full_scope_purges_its_expired_records, scopes_are_isolated,
    ];
    suite_detects_truncated_ids: CutsLongIds fails exactly [
        maximum_length_keys_are_accepted,
    ];
    suite_detects_dropped_renewals: RenewsNothing fails exactly [
        dead_letter_claim_is_renewed, live_claim_never_expires, renewed_claim_stays_live,
    ];
    suite_detects_dropped_starts: IgnoresTheStart fails exactly [
        crash_loop_ends_across_kills, crashes_in_isolation_end_as_a_crash_loop,
        killed_claim_is_an_interruption, start_can_be_recorded_after_the_claim,
    ];
    suite_detects_missing_isolation: RunsNothingAlone fails exactly [
        crash_loop_ends_across_kills, crashes_in_isolation_end_as_a_crash_loop,
        killed_claim_is_an_interruption, twice_interrupted_key_runs_in_isolation,
    ];
    suite_detects_ignored_attempt_limits: NeverGivesUp fails exactly [
        acknowledged_writes_survive_a_crash, crash_loop_ends_across_kills,
        crashes_in_isolation_end_as_a_crash_loop, dead_lettered_key_returns_failed,
        failure_limit_makes_dead_letter_pending, lowered_failure_limit_applies_to_earlier_failures,
    ];
    suite_detects_ignored_backoff: IgnoresDelays fails exactly [
        acknowledged_writes_survive_a_crash, back_off_is_clamped, batch_responses_are_in_request_order,
        blocked_claim_stops_its_group, claim_after_delayed_release_returns_not_yet,
        claim_during_backoff_returns_not_yet, not_yet_is_capped_at_the_requested_max_delay,
    ];
    suite_detects_expiry_not_extended_by_writes: TouchesNothing fails exactly [
        retention_starts_at_the_last_write,
    ];
    suite_detects_overwritten_results: KeepsTheLastResult fails exactly [
        second_completion_with_different_result_is_refused,
    ];
    suite_detects_forget_or_force_of_live_claims: InterferesWithTheLiving fails exactly [
        forget_refuses_live_claim_and_pending_dead_letter, live_key_is_not_forced, scopes_are_isolated,
    ];
    suite_detects_dependence_on_the_wall_clock: TrustsTheWallClock fails exactly [
        wall_clock_jump_does_not_expire_a_lease,
    ];
}

#[test]
fn correct_store_passes_every_case() {
    assert_failing_cases(Breach::None, &BTreeSet::new());
}

#[test]
fn every_breach_is_listed_and_fails_something() {
    assert_eq!(LISTED, Breach::ALL);
    assert!(LISTED.iter().all(|breach| !expected_failures(*breach).is_empty()));
}

const LISTING_CASES: [&str; 5] = [
    "records_are_listed_by_state",
    "pagination_returns_every_record",
    "listing_filters_by_exact_scope_and_id",
    "listing_continues_past_large_and_corrupt_records",
    "listing_uses_the_store_clock",
];

/// A harness that requires listing, which the simulated disk does not support.
struct RequiresListing(DiskHarness);

#[async_trait::async_trait]
impl Harness for RequiresListing {
    type Store = Disk;

    async fn open(&self, bounds: Bounds) -> Disk {
        self.0.open(bounds).await
    }

    async fn advance(&self, by: Duration) {
        self.0.advance(by).await;
    }

    fn lists(&self) -> bool {
        true
    }
}

#[test]
fn store_without_required_listing_fails_the_listing_cases() {
    let failed = failures(|| RequiresListing(DiskHarness::new(Breach::None)));
    assert!(LISTING_CASES.iter().all(|case| failed[case].contains("can't list")), "{failed:#?}");
}

/// Each case detects at least one bug, apart from the exemptions that are explained below.
#[test]
fn every_case_fails_for_some_breach() {
    let covered: BTreeSet<&str> =
        LISTED.iter().flat_map(|breach| expected_failures(*breach)).chain(LISTING_CASES).collect();
    let uncovered: Vec<_> = all_cases().difference(&covered).copied().collect();
    let exempt = [
        // Every other case starts with this behaviour.
        "absent_key_is_acquired",
        // The simulated disk is not shared.
        "two_processes_share_one_claim",
        // To violate this case, a store would have to invent records.
        "write_to_unknown_key_is_superseded",
    ];
    assert_eq!(uncovered, exempt);
}
