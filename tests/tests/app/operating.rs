//! What the manual promises to operators, as two tables of scenarios over the sources of a service.
//!
//! The table in this file covers operators' actions and warnings, and the one in `incidents` covers incidents. A source
//! with a server runs in real time, in which a test skips the waits. All others run on Tokio's paused clock.

mod actions;
mod application;
mod deployment;
mod erasure;
mod incidents;
mod process;
mod reused_ids;
mod senders;
mod servers;
mod sources;
mod time;
mod warnings;

use einmal_test_support::logs::Logs;
use tracing_subscriber::fmt::writer::{MakeWriterExt, TestWriter};

use self::deployment::Deployment;
use self::sources::Source;

fn run(source: Source, scenario: impl AsyncFnOnce(&mut Deployment)) {
    let (logs, format) = (Logs::default(), tracing_subscriber::fmt().with_max_level(tracing::Level::WARN));
    let captured = logs.clone();
    let format = format.with_ansi(false).with_writer(TestWriter::new().and(move || captured.clone()));
    // With a single subscriber in the process, `tracing` disables an event that another thread reaches first.
    let _second = Logs::default().subscriber(tracing::Level::WARN);
    let _logs = tracing::subscriber::set_default(format.finish());
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().start_paused(!source.has_server()).build().unwrap().block_on(Box::pin(async {
        let Some(mut deployment) = Deployment::new(source).await else { return };
        deployment.logs = logs;
        deployment.deploy().await;
        scenario(&mut deployment).await;
        deployment.stop().await;
    }));
}

macro_rules! scenarios {
    ($($module:ident::$scenario:ident: $($source:ident)+;)+) => {$(
        #[allow(non_snake_case, reason = "the tests are named after the variants")]
        mod $scenario {$(
            #[test]
            fn $source() {
                super::run(super::Source::$source, super::$module::$scenario);
            }
        )+}
    )+};
}

// A job gets its ID from its producer, which is also told of a conflict, so it has no ID setting to get wrong.
scenarios! {
    actions::redrive_finds_missing_ids_with_the_fixed_setting: Broker Mqtt Accept;
    actions::fixed_id_setting_frees_a_key_with_one_redrive: Broker Accept;
    actions::redrive_resolves_conflicts_with_the_fixed_setting: Broker Mqtt Accept;
    actions::redrive_assigns_an_id: Broker Mqtt Accept;
    actions::redrive_splits_a_message_with_the_added_format: Broker Mqtt Accept;
    actions::archived_dead_letter_is_restored_or_deleted: Broker Mqtt Jobs Accept;
    actions::collected_dead_letter_reaches_its_worker: Mqtt Jobs Accept;
    actions::pause_holds_messages_and_is_reported: Broker Mqtt Jobs Accept;
    actions::waiting_message_is_retried_or_dead_lettered_by_scope: Broker Mqtt Jobs Accept;
    actions::waiting_message_is_shown_released_and_failed_by_id: Broker Mqtt Jobs Accept;
    actions::forced_forgotten_or_expired_id_runs_again: Broker Mqtt Jobs Accept;
    actions::erased_message_does_not_return: Broker Mqtt Jobs Accept;
    reused_ids::dead_letter_stays_if_other_content_completed_its_id: Broker Mqtt Jobs Accept;
    reused_ids::dead_letter_stays_under_a_custom_fingerprint: Broker Mqtt Jobs Accept;
    reused_ids::dead_letter_of_a_completed_message_is_removed: Broker Mqtt Jobs Accept;
    reused_ids::worker_compares_by_its_custom_fingerprint: Broker Mqtt Accept;
    reused_ids::event_is_compared_by_its_format: Broker Mqtt Accept;
    reused_ids::redrive_of_an_expired_id_stores_its_fingerprint: Broker Mqtt Jobs Accept;
    reused_ids::forced_id_runs_the_dead_letter_that_it_belongs_to: Broker Mqtt Jobs Accept;
    reused_ids::waiting_message_is_a_conflict_if_other_content_completed_its_id: Broker Mqtt Jobs Accept;
    reused_ids::forget_loses_neither_of_two_waiting_messages: Broker Mqtt Accept;
    reused_ids::expired_force_loses_neither_of_two_waiting_messages: Broker;
    reused_ids::waiting_message_is_forgotten_only_after_it_has_failed: Broker Mqtt Jobs Accept;
    reused_ids::job_redrive_keeps_a_job_that_never_ran: Jobs;
    reused_ids::dead_letters_of_a_recreated_topic_are_no_duplicates: Broker;
    warnings::rejections_are_reported: Broker Mqtt Jobs Accept;
    warnings::missing_ids_are_reported: Broker Mqtt Accept;
    warnings::conflicts_are_reported: Broker Mqtt Accept;
    warnings::renamed_consumer_is_reported: Broker Mqtt Accept;
}
