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

use crate::client::context::Beside;
use crate::client::resets::Reset;
use crate::dead_letter::DeadLetterTopic;

/// How long the broker may take to tell.
const PATIENCE: Duration = Duration::from_secs(10);

/// What a letter can be larger by than its message: Einmal's headers, of which each value is bounded.
const ROOM: u64 = 16 * 1024;

/// What a worker relies on.
#[derive(Clone, Debug)]
pub(crate) struct Expected {
    /// How long outcomes are remembered.
    pub(crate) remembered: Duration,
    /// Where dead letters go.
    pub(crate) letters: Option<DeadLetterTopic>,
}

/// What the thread is told.
#[derive(Debug)]
pub(crate) enum Told {
    /// This topic is consumed.
    Topic(String),
    /// A partition is not read on from where the group was.
    Reset(Reset),
}

/// Starts the thread that asks for the topics that it is told of, each once if anything is expected of them. It
/// ends when nobody can tell it of more, and holds nothing up until then.
pub(crate) fn watch(client: ClientConfig, expected: Option<Expected>, to_end: bool) -> Option<Sender<Told>> {
    let (topics, told) = channel();
    let watch = move || follow(&client, &told, expected.as_ref(), to_end);
    match std::thread::Builder::new().name("einmal-kafka-topics".to_owned()).spawn(watch) {
        Ok(_) => Some(topics),
        Err(error) => {
            tracing::info!(%error, "no thread to ask about topics with");
            None
        }
    }
}

fn follow(client: &ClientConfig, told: &Receiver<Told>, expected: Option<&Expected>, to_end: bool) {
    let (mut known, mut of_letters) = (BTreeSet::new(), BTreeMap::new());
    while let Ok(first) = told.recv() {
        let (mut new, mut resets) = (Vec::new(), Vec::new());
        for one in std::iter::once(first).chain(told.try_iter()) {
            match one {
                Told::Topic(topic) if expected.is_some() && known.insert(topic.clone()) => new.push(topic),
                Told::Topic(_) => {}
                Told::Reset(reset) => resets.push(reset),
            }
        }
        if !resets.is_empty() {
            match admin(client) {
                Ok(admin) => resets.iter().for_each(|reset| reset.say(admin.inner(), to_end, PATIENCE)),
                Err(error) => tracing::warn!(error, ?resets, "logs did not have the offsets of this group"),
            }
        }
        let Some(expected) = expected.filter(|_| !new.is_empty()) else { continue };
        let sizes = RefCell::new(BTreeMap::new());
        if let Err(error) = look(client, &new, |answer| match answer {
            Ok(answer) => {
                judge(&answer, expected.remembered);
                if let (OwnedResourceSpecifier::Topic(topic), Some(most)) =
                    (&answer.specifier, largest(&answer))
                {
                    sizes.borrow_mut().insert(topic.clone(), most);
                }
            }
            Err(code) => untold(&new, &code.to_string()),
        }) {
            untold(&new, &error);
        }
        let sizes = sizes.into_inner();
        for topic in &new {
            let Some(letters) = expected.letters.as_ref().map(|letters| letters.of(topic)) else { continue };
            let taken =
                *of_letters.entry(letters.clone()).or_insert_with(|| look_at_letters(client, &letters));
            if let (Some(most), Some(taken)) = (sizes.get(topic), taken)
                && taken < most.saturating_add(ROOM)
            {
                too_small(topic, *most, &letters, taken);
            }
        }
    }
}

/// How large a letter this topic takes, if that is told. What can't be told now is told by the first letter.
fn look_at_letters(client: &ClientConfig, letters: &String) -> Option<u64> {
    let taken = Cell::new(None);
    let _ = look(client, std::slice::from_ref(letters), |answer| {
        // The error of a single topic does not come through the client: nothing is said of it.
        let Ok(answer) = answer else { return };
        if answer.entries.is_empty() {
            no_letters(letters);
        }
        if is_compacted(&answer) {
            warn_compacted(letters);
        }
        taken.set(largest(&answer));
    });
    taken.get()
}

fn is_compacted(config: &ConfigResource) -> bool {
    let policy = config.get("cleanup.policy").and_then(|entry| entry.value.as_deref());
    policy.is_some_and(|policy| policy.split(',').any(|part| part.trim() == "compact"))
}

fn largest(answer: &ConfigResource) -> Option<u64> {
    answer.get("max.message.bytes")?.value.as_deref()?.trim().parse().ok()
}

/// A client of its own for each look, for the consumer's must not be held by anybody but its threads.
fn look(
    client: &ClientConfig,
    topics: &[String],
    each: impl Fn(Result<ConfigResource, Code>),
) -> Result<(), String> {
    let failed = |error: rdkafka::error::KafkaError| error.to_string();
    let admin = admin(client)?;
    let runtime = tokio::runtime::Builder::new_current_thread().build().map_err(|error| error.to_string())?;
    let resources: Vec<_> = topics.iter().map(|topic| ResourceSpecifier::Topic(topic)).collect();
    let options = AdminOptions::new().request_timeout(Some(PATIENCE));
    let answers = runtime.block_on(admin.describe_configs(&resources, &options)).map_err(failed)?;
    answers.into_iter().for_each(each);
    Ok(())
}

fn admin(client: &ClientConfig) -> Result<AdminClient<Beside>, String> {
    // Not the client's own text, which shows the value of a setting.
    AdminClient::from_config_and_context(client, Beside).map_err(|_| "no client".to_owned())
}

fn no_letters(topic: &str) {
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

fn too_small(topic: &str, most: u64, letters: &str, taken: u64) {
    tracing::warn!(
        topic,
        "topic {topic} takes messages of {most} bytes, but {letters}, where its dead letters go, only of {taken}: \
         of a message near that size the letter, which has headers of its own, would not fit, and hold its \
         partition's offset. Raise max.message.bytes of {letters} to {} or more",
        most.saturating_add(ROOM)
    );
}

fn untold(topics: &[String], error: &str) {
    tracing::info!(
        ?topics,
        error,
        "the broker does not tell how long the topics keep their messages: make sure that outcomes are \
         remembered for as long"
    );
}

fn judge(answer: &ConfigResource, remembered: Duration) {
    let OwnedResourceSpecifier::Topic(topic) = &answer.specifier else { return };
    let setting = |name: &str| answer.get(name).and_then(|entry| entry.value.as_deref());
    let (cleanup_policy, retention_ms) = (setting("cleanup.policy"), setting("retention.ms"));
    let kept = match kept(cleanup_policy, retention_ms) {
        Kept::Untold => return untold(std::slice::from_ref(topic), "no such setting in its answer"),
        Kept::For(time) if time <= remembered => {
            return tracing::debug!(
                topic,
                "topic {topic} keeps messages for {time:?}, and no longer than outcomes"
            );
        }
        Kept::For(time) => format!("for {time:?}"),
        Kept::Ever => "for ever".to_owned(),
    };
    tracing::warn!(
        topic,
        cleanup_policy,
        retention_ms,
        "topic {topic} keeps messages {kept}, but their outcomes are remembered for {remembered:?}: what is \
         delivered again after that, as when offsets are reset or expire, runs again. Give the worker's policy \
         a longer retention, or the topic a shorter one"
    );
}

#[derive(Debug, PartialEq, Eq)]
enum Kept {
    For(Duration),
    Ever,
    Untold,
}

/// How long a topic of these settings keeps its messages. A compacted one keeps the last of each key, unless it
/// deletes as well.
fn kept(cleanup_policy: Option<&str>, retention_ms: Option<&str>) -> Kept {
    let Some(policy) = cleanup_policy else { return Kept::Untold };
    if !policy.split(',').any(|part| part.trim() == "delete") {
        return Kept::Ever;
    }
    match retention_ms.map(|text| text.trim().parse::<i64>()) {
        // Below zero there is no limit.
        Some(Ok(millis)) => {
            u64::try_from(millis).map_or(Kept::Ever, |millis| Kept::For(Duration::from_millis(millis)))
        }
        Some(Err(_)) | None => Kept::Untold,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn how_long_a_topic_keeps_its_messages() {
        let hour = Duration::from_secs(3_600);
        assert_eq!(kept(Some("delete"), Some("3600000")), Kept::For(hour));
        assert_eq!(kept(Some("compact, delete"), Some("3600000")), Kept::For(hour));
        assert_eq!(kept(Some("compact"), Some("3600000")), Kept::Ever);
        assert_eq!(kept(Some("delete"), Some("-1")), Kept::Ever);
        // Neither: nothing is ever deleted.
        assert_eq!(kept(Some(""), Some("3600000")), Kept::Ever);
        assert_eq!(kept(Some("delete"), None), Kept::Untold);
        assert_eq!(kept(Some("delete"), Some("soon")), Kept::Untold);
        assert_eq!(kept(None, Some("3600000")), Kept::Untold);
    }
}
