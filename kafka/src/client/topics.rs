//! The thread that logs the findings of the [topic checks](super::topic_checks), and reports offset resets and
//! deleted messages.

use std::collections::BTreeSet;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use einmal::__private::IssueKind;
use einmal::check::{Finding, Severity};
use einmal::worker::HealthCell;
use rdkafka::consumer::Consumer;
use tokio_util::sync::CancellationToken;

use crate::client::auxiliary::{self, ADVISORY_TIMEOUT};
use crate::client::resets::Reset;
use crate::client::state::now;
use crate::client::threads::Threads;
use crate::client::topic_checks::{REQUEST_TIMEOUT, TopicChecks};
use crate::config::KafkaConfig;
use crate::dead_letter::DeadLetterTopic;

/// A deletion is a one-time event, so its health issue is shown long enough for an alert to fire.
const DELETION_SHOWN_FOR: Duration = Duration::from_secs(15 * 60);

/// The worker's settings that the topics are checked against.
#[derive(Clone, Debug)]
pub(crate) struct Expectations {
    /// How long the store retains outcomes.
    pub(crate) outcome_retention: Duration,
    /// The dead-letter topic, if there is one.
    pub(crate) dead_letters: Option<DeadLetterTopic>,
}

/// A request to the thread.
#[derive(Debug)]
pub(crate) enum TopicEvent {
    /// This topic is consumed and should be checked.
    Topic(String),
    /// The offset of a partition was reset, or will be when the partition resumes.
    Reset(Reset),
}

/// Starts the thread. It checks each topic once, if there are expectations, and ends when the returned sender is
/// dropped.
pub(crate) fn watch(
    config: KafkaConfig,
    expectations: Option<Expectations>,
    health: HealthCell,
    threads: &Threads,
    stopped: CancellationToken,
) -> Option<Sender<TopicEvent>> {
    let (topics, events) = channel();
    let watch = move || run(&config, &events, expectations, &health, &stopped);
    match threads.spawn("einmal-kafka-topics", watch) {
        Ok(_) => Some(topics),
        Err(error) => {
            tracing::info!(%error, "topic settings are not checked, because a thread could not be spawned");
            None
        }
    }
}

fn run(
    config: &KafkaConfig,
    events: &Receiver<TopicEvent>,
    expectations: Option<Expectations>,
    health: &HealthCell,
    stopped: &CancellationToken,
) {
    let checks = expectations.map(|expectations| TopicChecks::new(config, expectations));
    let mut checked_topics = BTreeSet::new();
    let mut logged = BTreeSet::new();
    // The consumer before a password rotation may have left the issue behind.
    let mut clear_at = now() + DELETION_SHOWN_FOR;
    loop {
        let first = match events.recv_timeout(clear_at.saturating_sub(now())) {
            Ok(event) => event,
            Err(RecvTimeoutError::Timeout) => {
                health.issue(IssueKind::KafkaDeletedMessages).clear();
                clear_at = now() + DELETION_SHOWN_FOR;
                continue;
            }
            Err(RecvTimeoutError::Disconnected) => return,
        };
        let mut new = Vec::new();
        let mut resets = Vec::new();
        for event in std::iter::once(first).chain(events.try_iter()) {
            match event {
                TopicEvent::Topic(topic) if checked_topics.insert(topic.clone()) => new.push(topic),
                TopicEvent::Topic(_) => {}
                TopicEvent::Reset(reset) => resets.push(reset),
            }
        }
        if !resets.is_empty()
            && let Some(deletion) = log_resets(config, &resets, stopped)
        {
            health
                .issue(IssueKind::KafkaDeletedMessages)
                .degrade(format!("{deletion}. Have the producer resend them, and raise the retention"));
            clear_at = now() + DELETION_SHOWN_FOR;
        }
        let Some(checks) = checks.as_ref().filter(|_| !new.is_empty()) else { continue };
        if auxiliary::connect(config, REQUEST_TIMEOUT, stopped).is_none() {
            // The consumer reports the missing connection. Try again when the topics are next assigned.
            checked_topics.retain(|topic| !new.contains(topic));
            continue;
        }
        checks.run(&new, stopped, &mut |topic, finding| {
            if !logged.insert(finding.found.clone()) {
                return;
            }
            // The topic or the broker may have been missing, so try again when the topic is next assigned.
            if finding.severity == Severity::Unchecked {
                checked_topics.remove(topic);
            }
            log_finding(topic, finding);
        });
    }
}

fn log_finding(topic: &str, finding: Finding) {
    if finding.severity == Severity::Unchecked {
        // Many users may not read topic settings, and could do nothing about a warning.
        tracing::info!(check = finding.check, topic, "{finding}");
    } else {
        einmal::log_finding!(finding, topic);
    }
}

/// Logs the resets, and describes one that has lost unread messages.
fn log_resets(config: &KafkaConfig, resets: &[Reset], stopped: &CancellationToken) -> Option<String> {
    let consumer = auxiliary::consumer(config.probe_settings(), config.tokens.clone()).inspect_err(|error| {
        tracing::warn!(%error, ?resets, "offsets were reset, because the logs did not contain the group's offsets");
    });
    let consumer = consumer.ok()?;
    let mut deletion = None;
    for reset in resets {
        // A shutdown waits for at most one request.
        let timeout = if stopped.is_cancelled() { Duration::ZERO } else { ADVISORY_TIMEOUT };
        deletion = reset.log_warning(consumer.client(), config.resets_to_end(), timeout).or(deletion);
    }
    deletion
}
