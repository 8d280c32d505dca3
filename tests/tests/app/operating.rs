//! What the manual promises of operators' actions and of warnings, as one table of scenarios over all sources.

mod actions;
mod deployment;
mod erasure;
mod reused_ids;
mod warnings;

use self::deployment::{Deployment, Source};

async fn run(source: Source, scenario: impl AsyncFnOnce(&mut Deployment)) {
    let Some(mut deployment) = Deployment::new(source) else { return };
    Box::pin(deployment.deploy()).await;
    Box::pin(scenario(&mut deployment)).await;
    deployment.stop().await;
}

macro_rules! scenarios {
    ($($module:ident::$scenario:ident: $($source:ident)+;)+) => {$(
        #[allow(non_snake_case, reason = "the tests are named after the variants")]
        mod $scenario {$(
            #[tokio::test]
            async fn $source() {
                super::run(super::Source::$source, super::$module::$scenario).await;
            }
        )+}
    )+};
}

// A job gets its ID from its producer, which is also told of a conflict, so it has no ID setting to get wrong.
scenarios! {
    actions::redrive_runs_a_dead_letter_once: Broker Mqtt Jobs Webhook;
    actions::redrive_finds_missing_ids_with_the_fixed_setting: Broker Mqtt Webhook;
    actions::redrive_resolves_conflicts_with_the_fixed_setting: Broker Mqtt Webhook;
    actions::redrive_assigns_an_id: Broker Mqtt Webhook;
    actions::redrive_splits_a_message_with_the_added_format: Broker Mqtt Webhook;
    actions::archived_dead_letter_is_restored_or_deleted: Broker Mqtt Jobs Webhook;
    actions::collected_dead_letter_reaches_its_worker: Mqtt Jobs Webhook;
    actions::pause_holds_messages_and_is_reported: Broker Mqtt Jobs Webhook;
    actions::waiting_message_is_retried_or_dead_lettered_by_scope: Broker Mqtt Jobs Webhook;
    actions::waiting_message_is_shown_released_and_failed_by_id: Broker Mqtt Jobs Webhook;
    actions::forced_forgotten_or_expired_id_runs_again: Broker Mqtt Jobs Webhook;
    actions::erased_message_does_not_return: Broker Mqtt Jobs Webhook;
    reused_ids::dead_letter_stays_if_other_content_completed_its_id: Broker Mqtt Jobs Webhook;
    reused_ids::dead_letter_stays_under_a_custom_fingerprint: Broker Mqtt Jobs Webhook;
    reused_ids::dead_letter_of_a_completed_message_is_removed: Broker Mqtt Jobs Webhook;
    reused_ids::worker_compares_by_its_custom_fingerprint: Broker Mqtt Webhook;
    reused_ids::event_is_compared_by_its_format: Broker Mqtt Webhook;
    reused_ids::redrive_of_an_expired_id_stores_its_fingerprint: Broker Mqtt Jobs Webhook;
    reused_ids::forced_id_runs_the_dead_letter_that_it_belongs_to: Broker Mqtt Jobs Webhook;
    reused_ids::waiting_message_is_a_conflict_if_other_content_completed_its_id: Broker Mqtt Jobs Webhook;
    reused_ids::forget_loses_neither_of_two_waiting_messages: Broker Mqtt Webhook;
    reused_ids::expired_force_loses_neither_of_two_waiting_messages: Broker;
    reused_ids::waiting_message_is_forgotten_only_after_it_has_failed: Broker Mqtt Jobs Webhook;
    reused_ids::job_redrive_keeps_a_job_that_never_ran: Jobs;
    reused_ids::dead_letters_of_a_recreated_topic_are_no_duplicates: Broker;
    warnings::failing_message_is_reported_until_it_succeeds: Broker Mqtt Jobs Webhook;
    warnings::rejections_are_reported: Broker Mqtt Jobs Webhook;
    warnings::missing_ids_are_reported: Broker Mqtt Webhook;
    warnings::conflicts_are_reported: Broker Mqtt Webhook;
    warnings::renamed_consumer_is_reported: Broker Mqtt Webhook;
}
