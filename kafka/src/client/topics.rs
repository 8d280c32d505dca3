//! The thread that logs the findings of the [topic checks](super::topic_checks), and offset resets.

use std::collections::BTreeSet;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use einmal::check::{Finding, Severity};
use rdkafka::consumer::Consumer;

use crate::client::auxiliary;
use crate::client::resets::Reset;
use crate::client::topic_checks::{REQUEST_TIMEOUT, TopicChecks};
use crate::config::KafkaConfig;
use crate::dead_letter::DeadLetterTopic;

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
    /// The offset of a partition was reset.
    Reset(Reset),
}

/// Starts the thread. It checks each topic once, if there are expectations, and ends when the returned sender is
/// dropped. Shutdown does not wait for the thread.
pub(crate) fn watch(config: KafkaConfig, expectations: Option<Expectations>) -> Option<Sender<TopicEvent>> {
    let (topics, events) = channel();
    let watch = move || run(&config, &events, expectations);
    match std::thread::Builder::new().name("einmal-kafka-topics".to_owned()).spawn(watch) {
        Ok(_) => Some(topics),
        Err(error) => {
            tracing::info!(%error, "topic settings are not checked, because a thread could not be spawned");
            None
        }
    }
}

fn run(config: &KafkaConfig, events: &Receiver<TopicEvent>, expectations: Option<Expectations>) {
    let mut checks = expectations.map(|expectations| TopicChecks::new(config, expectations));
    let mut checked_topics = BTreeSet::new();
    while let Ok(first) = events.recv() {
        let (mut new, mut resets) = (Vec::new(), Vec::new());
        for event in std::iter::once(first).chain(events.try_iter()) {
            match event {
                TopicEvent::Topic(topic) if checked_topics.insert(topic.clone()) => new.push(topic),
                TopicEvent::Topic(_) => {}
                TopicEvent::Reset(reset) => resets.push(reset),
            }
        }
        if !resets.is_empty() {
            log_resets(config, &resets);
        }
        if let Some(checks) = &mut checks {
            checks.run(&new, &mut log_finding);
        }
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

fn log_resets(config: &KafkaConfig, resets: &[Reset]) {
    match auxiliary::consumer(config.probe_settings(), config.tokens.clone()) {
        Ok(consumer) => {
            for reset in resets {
                reset.log_warning(consumer.client(), config.resets_to_end(), REQUEST_TIMEOUT);
            }
        }
        Err(error) => tracing::warn!(
            %error,
            ?resets,
            "offsets were reset, because the logs did not contain the group's offsets"
        ),
    }
}
