//! What the broker says of the topics, against what the worker relies on.
//!
//! A message that is delivered again after its outcome was forgotten is a new operation, and runs again. A dead
//! letter whose topic is not there, or takes no letter of its size, keeps its message unsettled. A compacted
//! topic deletes dead letters. Each is worth a warning before it happens, and nothing else: a broker that does not
//! tell holds nothing up.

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

/// How long the broker may take to tell.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// What a letter can be larger by than its message: Einmal's headers, of which each value is bounded.
const HEADER_OVERHEAD: u64 = 16 * 1024;

/// What a worker relies on.
#[derive(Clone, Debug)]
pub(crate) struct Expectations {
    /// How long outcomes are remembered.
    pub(crate) outcome_retention: Duration,
    /// Where dead letters go.
    pub(crate) dead_letters: Option<DeadLetterTopic>,
}

/// What the thread is told.
#[derive(Debug)]
pub(crate) enum TopicEvent {
    /// This topic is consumed.
    Topic(String),
    /// A partition is not read on from where the group was.
    Reset(Reset),
}

/// Starts the thread that asks for the topics that it is told of, each once if anything is expected of them. It
/// ends when nobody can tell it of more, and holds nothing up until then.
pub(crate) fn watch(client: ClientConfig, expected: Option<Expectations>, to_end: bool) -> Option<Sender<TopicEvent>> {
    let (topics, events) = channel();
    let watch = move || run(&client, &events, expected.as_ref(), to_end);
    match std::thread::Builder::new().name("einmal-kafka-topics".to_owned()).spawn(watch) {
        Ok(_) => Some(topics),
        Err(error) => {
            tracing::info!(%error, "no thread to ask about topics with");
            None
        }
    }
}

fn run(client: &ClientConfig, events: &Receiver<TopicEvent>, expected: Option<&Expectations>, to_end: bool) {
    let (mut known, mut dead_letter_limits) = (BTreeSet::new(), BTreeMap::new());
    while let Ok(first) = events.recv() {
        let (mut new, mut resets) = (Vec::new(), Vec::new());
        for event in std::iter::once(first).chain(events.try_iter()) {
            match event {
                TopicEvent::Topic(topic) if expected.is_some() && known.insert(topic.clone()) => new.push(topic),
                TopicEvent::Topic(_) => {}
                TopicEvent::Reset(reset) => resets.push(reset),
            }
        }
        if !resets.is_empty() {
            match admin(client) {
                Ok(admin) => resets.iter().for_each(|reset| reset.log_warning(admin.inner(), to_end, REQUEST_TIMEOUT)),
                Err(error) => tracing::warn!(error, ?resets, "logs did not have the offsets of this group"),
            }
        }
        let Some(expected) = expected.filter(|_| !new.is_empty()) else { continue };
        let sizes = RefCell::new(BTreeMap::new());
        if let Err(error) = describe_configs(client, &new, |config| match config {
            Ok(config) => {
                check_retention(&config, expected.outcome_retention);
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
            let Some(dead_letters) = expected.dead_letters.as_ref().map(|dead_letters| dead_letters.for_source(topic)) else { continue };
            let dead_letter_max =
                *dead_letter_limits.entry(dead_letters.clone()).or_insert_with(|| inspect_dead_letter_topic(client, &dead_letters));
            if let (Some(max), Some(dead_letter_max)) = (sizes.get(topic), dead_letter_max)
                && dead_letter_max < max.saturating_add(HEADER_OVERHEAD)
            {
                warn_too_small(topic, *max, &dead_letters, dead_letter_max);
            }
        }
    }
}

/// How large a letter this topic takes, if that is told. What can't be told now is told by the first letter.
fn inspect_dead_letter_topic(client: &ClientConfig, dead_letters: &String) -> Option<u64> {
    let dead_letter_max = Cell::new(None);
    let _ = describe_configs(client, std::slice::from_ref(dead_letters), |config| {
        // The error of a single topic does not come through the client: nothing is said of it.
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

/// A client of its own for each look, for the consumer's must not be held by anybody but its threads.
fn describe_configs(
    client: &ClientConfig,
    topics: &[String],
    each: impl Fn(Result<ConfigResource, Code>),
) -> Result<(), String> {
    let failed = |error: rdkafka::error::KafkaError| error.to_string();
    let admin = admin(client)?;
    let runtime = tokio::runtime::Builder::new_current_thread().build().map_err(|error| error.to_string())?;
    let resources: Vec<_> = topics.iter().map(|topic| ResourceSpecifier::Topic(topic)).collect();
    let options = AdminOptions::new().request_timeout(Some(REQUEST_TIMEOUT));
    let configs = runtime.block_on(admin.describe_configs(&resources, &options)).map_err(failed)?;
    configs.into_iter().for_each(each);
    Ok(())
}

fn admin(client: &ClientConfig) -> Result<AdminClient<LogContext>, String> {
    // Not the client's own text, which shows the value of a setting.
    AdminClient::from_config_and_context(client, LogContext).map_err(|_| "no client".to_owned())
}

fn warn_missing(topic: &str) {
    tracing::warn!(
        topic,
        "the topic {topic} for dead letters is not there, or can't be seen: unless the broker makes it by itself, \
         a message that is given up stays unsettled and holds its partition's offset. Make the topic"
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
        "topic {topic} takes messages of {max} bytes, but {dead_letters}, where its dead letters go, only of {dead_letter_max}: \
         of a message near that size the letter, which has headers of its own, would not fit, and hold its \
         partition's offset. Raise max.message.bytes of {dead_letters} to {} or more",
        max.saturating_add(HEADER_OVERHEAD)
    );
}

fn log_unknown_retention(topics: &[String], error: &str) {
    tracing::info!(
        ?topics,
        error,
        "the broker does not tell how long the topics keep their messages: make sure that outcomes are \
         remembered for as long"
    );
}

fn check_retention(config: &ConfigResource, outcome_retention: Duration) {
    let OwnedResourceSpecifier::Topic(topic) = &config.specifier else { return };
    let setting = |name: &str| config.get(name).and_then(|entry| entry.value.as_deref());
    let (cleanup_policy, retention_ms) = (setting("cleanup.policy"), setting("retention.ms"));
    let retention = match retention(cleanup_policy, retention_ms) {
        Retention::Unknown => return log_unknown_retention(std::slice::from_ref(topic), "no such setting in its answer"),
        Retention::For(time) if time <= outcome_retention => {
            return tracing::debug!(
                topic,
                "topic {topic} keeps messages for {time:?}, and no longer than outcomes"
            );
        }
        Retention::For(time) => format!("for {time:?}"),
        Retention::Forever => "for ever".to_owned(),
    };
    tracing::warn!(
        topic,
        cleanup_policy,
        retention_ms,
        "topic {topic} keeps messages {retention}, but their outcomes are remembered for {outcome_retention:?}: what is \
         delivered again after that, as when offsets are reset or expire, runs again. Give the worker's policy \
         a longer retention, or the topic a shorter one"
    );
}

#[derive(Debug, PartialEq, Eq)]
enum Retention {
    For(Duration),
    Forever,
    Unknown,
}

/// How long a topic of these settings keeps its messages. A compacted one keeps the last of each key, unless it
/// deletes as well.
fn retention(cleanup_policy: Option<&str>, retention_ms: Option<&str>) -> Retention {
    let Some(policy) = cleanup_policy else { return Retention::Unknown };
    if !policy.split(',').any(|part| part.trim() == "delete") {
        return Retention::Forever;
    }
    match retention_ms.map(|text| text.trim().parse::<i64>()) {
        // Below zero there is no limit.
        Some(Ok(millis)) => {
            u64::try_from(millis).map_or(Retention::Forever, |millis| Retention::For(Duration::from_millis(millis)))
        }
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
        // Neither: nothing is ever deleted.
        assert_eq!(retention(Some(""), Some("3600000")), Retention::Forever);
        assert_eq!(retention(Some("delete"), None), Retention::Unknown);
        assert_eq!(retention(Some("delete"), Some("soon")), Retention::Unknown);
        assert_eq!(retention(None, Some("3600000")), Retention::Unknown);
    }
}
