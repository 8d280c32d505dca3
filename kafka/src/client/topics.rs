//! The thread that compares topic settings with the worker's expectations. It also logs offset resets.
//!
//! It warns of three risks:
//!
//! - A topic retains messages for longer than the store retains outcomes, so a late redelivery would run again.
//! - A dead-letter topic is missing or has too low a size limit, so a failed message would stay unsettled.
//! - A dead-letter topic is compacted, so the broker would delete dead letters.
//!
//! These are only warnings. The worker also runs if the broker does not return the settings.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, ConfigResource, OwnedResourceSpecifier, ResourceSpecifier};
use rdkafka::config::FromClientConfigAndContext;
use rdkafka::error::RDKafkaErrorCode as Code;

use crate::client::context::LogContext;
use crate::client::resets::Reset;
use crate::dead_letter::DeadLetterTopic;

/// The timeout of each admin request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How much larger a dead letter can be than its message. Einmal adds headers, and each value has a size limit.
const HEADER_OVERHEAD: u64 = 16 * 1024;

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
pub(crate) fn watch(
    client: ClientConfig,
    expectations: Option<Expectations>,
    resets_to_end: bool,
) -> Option<Sender<TopicEvent>> {
    let (topics, events) = channel();
    let watch = move || run(&client, &events, expectations.as_ref(), resets_to_end);
    match std::thread::Builder::new().name("einmal-kafka-topics".to_owned()).spawn(watch) {
        Ok(_) => Some(topics),
        Err(error) => {
            tracing::info!(%error, "topic settings are not checked, because a thread could not be spawned");
            None
        }
    }
}

fn run(
    client: &ClientConfig,
    events: &Receiver<TopicEvent>,
    expectations: Option<&Expectations>,
    resets_to_end: bool,
) {
    let (mut checked_topics, mut dead_letter_limits) = (BTreeSet::new(), BTreeMap::new());
    while let Ok(first) = events.recv() {
        let (mut new, mut resets) = (Vec::new(), Vec::new());
        for event in std::iter::once(first).chain(events.try_iter()) {
            match event {
                TopicEvent::Topic(topic)
                    if expectations.is_some() && checked_topics.insert(topic.clone()) =>
                {
                    new.push(topic)
                }
                TopicEvent::Topic(_) => {}
                TopicEvent::Reset(reset) => resets.push(reset),
            }
        }
        if !resets.is_empty() {
            match admin(client) {
                Ok(admin) => resets
                    .iter()
                    .for_each(|reset| reset.log_warning(admin.inner(), resets_to_end, REQUEST_TIMEOUT)),
                Err(error) => tracing::warn!(
                    error,
                    ?resets,
                    "offsets were reset, because the logs did not contain the group's offsets"
                ),
            }
        }
        let Some(expectations) = expectations.filter(|_| !new.is_empty()) else { continue };
        let sizes = RefCell::new(BTreeMap::new());
        if let Err(error) = describe_configs(client, &new, |config| match config {
            Ok(config) => {
                check_retention(&config, expectations.outcome_retention);
                if let (OwnedResourceSpecifier::Topic(topic), Some(max)) =
                    (&config.specifier, max_message_bytes(&config))
                {
                    sizes.borrow_mut().insert(topic.clone(), max);
                }
            }
            Err(code) => log_unknown_retention(&new, &code.to_string()),
        }) {
            log_unknown_retention(&new, &error);
        }
        let sizes = sizes.into_inner();
        for topic in &new {
            let Some(dead_letters) =
                expectations.dead_letters.as_ref().map(|dead_letters| dead_letters.for_source(topic))
            else {
                continue;
            };
            let dead_letter_max = *dead_letter_limits
                .entry(dead_letters.clone())
                .or_insert_with(|| inspect_dead_letter_topic(client, &dead_letters));
            if let (Some(max), Some(dead_letter_max)) = (sizes.get(topic), dead_letter_max)
                && dead_letter_max < max.saturating_add(HEADER_OVERHEAD)
            {
                warn_too_small(topic, *max, &dead_letters, dead_letter_max);
            }
        }
    }
}

/// Checks a dead-letter topic, and returns its `max.message.bytes` if the broker reports it. Problems that can't be
/// detected here are reported when the first dead letter is published.
fn inspect_dead_letter_topic(client: &ClientConfig, dead_letters: &String) -> Option<u64> {
    let dead_letter_max = Cell::new(None);
    let _ = describe_configs(client, std::slice::from_ref(dead_letters), |config| {
        // rdkafka does not pass on the error of a single topic. A missing topic has no entries instead.
        let Ok(config) = config else { return };
        if config.entries.is_empty() {
            warn_missing(dead_letters);
        }
        if is_compacted(&config) {
            warn_compacted(dead_letters);
        }
        dead_letter_max.set(max_message_bytes(&config));
    });
    dead_letter_max.get()
}

fn is_compacted(config: &ConfigResource) -> bool {
    let policy = config.get("cleanup.policy").and_then(|entry| entry.value.as_deref());
    policy.is_some_and(|policy| policy.split(',').any(|part| part.trim() == "compact"))
}

fn max_message_bytes(config: &ConfigResource) -> Option<u64> {
    config.get("max.message.bytes")?.value.as_deref()?.trim().parse().ok()
}

/// Reads the settings of `topics` with a new admin client, because only the consumer's own threads may hold its
/// client.
fn describe_configs(
    client: &ClientConfig,
    topics: &[String],
    on_config: impl Fn(Result<ConfigResource, Code>),
) -> Result<(), String> {
    let failed = |error: rdkafka::error::KafkaError| error.to_string();
    let admin = admin(client)?;
    let runtime = tokio::runtime::Builder::new_current_thread().build().map_err(|error| error.to_string())?;
    let resources: Vec<_> = topics.iter().map(|topic| ResourceSpecifier::Topic(topic)).collect();
    let options = AdminOptions::new().request_timeout(Some(REQUEST_TIMEOUT));
    let configs = runtime.block_on(admin.describe_configs(&resources, &options)).map_err(failed)?;
    configs.into_iter().for_each(on_config);
    Ok(())
}

fn admin(client: &ClientConfig) -> Result<AdminClient<LogContext>, String> {
    // Drop the client's error text, because it can show the value of a setting.
    AdminClient::from_config_and_context(client, LogContext)
        .map_err(|_| "the admin client could not be created".to_owned())
}

fn warn_missing(topic: &str) {
    tracing::warn!(
        topic,
        "the dead-letter topic {topic} does not exist or is not visible to this user. Unless the broker creates it \
         automatically, a message that must be dead-lettered stays unsettled and blocks its partition's offset. \
         Create the topic"
    );
}

fn warn_compacted(topic: &str) {
    tracing::warn!(
        topic,
        "the dead-letter topic {topic} is compacted (its cleanup.policy includes compact). Of the dead letters \
         that share a record key, the broker deletes all but the newest. It refuses a dead letter without a key, \
         which blocks the source partition. Set cleanup.policy=delete on {topic}"
    );
}

fn warn_too_small(topic: &str, max: u64, dead_letters: &str, dead_letter_max: u64) {
    tracing::warn!(
        topic,
        "topic {topic} accepts messages of {max} bytes, but its dead-letter topic {dead_letters} accepts only \
         {dead_letter_max}. A dead letter has additional headers, so that of a large message would not fit and would \
         block its partition's offset. Raise max.message.bytes of {dead_letters} to {} or more",
        max.saturating_add(HEADER_OVERHEAD)
    );
}

fn log_unknown_retention(topics: &[String], error: &str) {
    tracing::info!(
        ?topics,
        error,
        "the retention of these topics could not be read from the broker. Make sure that outcomes are retained for \
         at least as long as the topics keep their messages"
    );
}

fn check_retention(config: &ConfigResource, outcome_retention: Duration) {
    let OwnedResourceSpecifier::Topic(topic) = &config.specifier else { return };
    let setting = |name: &str| config.get(name).and_then(|entry| entry.value.as_deref());
    let (cleanup_policy, retention_ms) = (setting("cleanup.policy"), setting("retention.ms"));
    let retention = match retention(cleanup_policy, retention_ms) {
        Retention::Unknown => {
            return log_unknown_retention(
                std::slice::from_ref(topic),
                "the response contains no retention setting",
            );
        }
        Retention::For(time) if time <= outcome_retention => {
            return tracing::debug!(
                topic,
                "topic {topic} keeps messages for {time:?}, and no longer than outcomes"
            );
        }
        Retention::For(time) => format!("for {time:?}"),
        Retention::Forever => "forever".to_owned(),
    };
    tracing::warn!(
        topic,
        cleanup_policy,
        retention_ms,
        "topic {topic} keeps messages {retention}, but their outcomes are remembered for {outcome_retention:?}. A \
         message that is redelivered later, for example after an offset reset, runs again. Give the worker's policy \
         a longer retention, or the topic a shorter one"
    );
}

#[derive(Debug, PartialEq, Eq)]
enum Retention {
    For(Duration),
    Forever,
    Unknown,
}

/// Returns how long a topic with these settings retains messages. A compacted topic retains the last message of each
/// key forever, unless its `cleanup.policy` also includes `delete`.
fn retention(cleanup_policy: Option<&str>, retention_ms: Option<&str>) -> Retention {
    let Some(policy) = cleanup_policy else { return Retention::Unknown };
    if !policy.split(',').any(|part| part.trim() == "delete") {
        return Retention::Forever;
    }
    match retention_ms.map(|text| text.trim().parse::<i64>()) {
        // A negative value means no limit.
        Some(Ok(millis)) => u64::try_from(millis)
            .map_or(Retention::Forever, |millis| Retention::For(Duration::from_millis(millis))),
        Some(Err(_)) | None => Retention::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_follows_cleanup_policy_and_retention_ms() {
        let hour = Duration::from_secs(3_600);
        assert_eq!(retention(Some("delete"), Some("3600000")), Retention::For(hour));
        assert_eq!(retention(Some("compact, delete"), Some("3600000")), Retention::For(hour));
        assert_eq!(retention(Some("compact"), Some("3600000")), Retention::Forever);
        assert_eq!(retention(Some("delete"), Some("-1")), Retention::Forever);
        // With neither policy, nothing is ever deleted.
        assert_eq!(retention(Some(""), Some("3600000")), Retention::Forever);
        assert_eq!(retention(Some("delete"), None), Retention::Unknown);
        assert_eq!(retention(Some("delete"), Some("soon")), Retention::Unknown);
        assert_eq!(retention(None, Some("3600000")), Retention::Unknown);
    }
}
