//! The thread that asks the broker what the client does not say by itself: that it is back, and that a topic is there.
//!
//! Its answer can wait behind a fetch on the same connection, which is longer than the thread that polls may wait.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::metadata::Metadata;

use crate::client::context::GroupContext;
use crate::client::health::topics::{is_pattern, matches};
use crate::source::Command;

/// How long the broker may take to answer, once it has come to the question.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// What the client has a fetch wait for messages, unless it is told otherwise.
const DEFAULT_FETCH_WAIT: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct MetadataRequest {
    /// Whether it answers at all.
    pub(crate) check_connection: bool,
    /// A topic that there is: the answer is about it alone.
    pub(crate) existing_topic: Option<Arc<str>>,
    /// Whether these topics are there.
    pub(crate) missing: Vec<String>,
}

/// For a consumer with these settings.
pub(crate) fn response_timeout(client: &ClientConfig) -> Duration {
    let set = client.get("fetch.wait.max.ms").and_then(|millis| millis.trim().parse().ok());
    RESPONSE_TIMEOUT + set.map_or(DEFAULT_FETCH_WAIT, Duration::from_millis)
}

/// Asks what comes from `metadata_requests` until nobody can send any more.
pub(crate) fn run(
    consumer: &BaseConsumer<GroupContext>,
    metadata_requests: &Receiver<MetadataRequest>,
    timeout: Duration,
    responses: &Sender<Command>,
) {
    let fetch = |topic: Option<&str>| consumer.fetch_metadata(topic, timeout).ok();
    while let Ok(MetadataRequest { check_connection, existing_topic, missing }) = metadata_requests.recv() {
        let mut is_reachable = !check_connection || fetch(existing_topic.as_deref()).is_some();
        let mut found_topics = Vec::new();
        for topic in missing {
            // Closing waits for this thread: whoever does not answer one question is not asked another.
            let Some(metadata) = is_reachable.then(|| fetch((!is_pattern(&topic)).then_some(&topic))).flatten() else {
                is_reachable = false;
                break;
            };
            if topic_exists(&metadata, &topic) {
                found_topics.push(topic);
            }
        }
        let needs_refresh = !found_topics.is_empty();
        let _ = responses.send(Command::Metadata { is_reachable, found_topics });
        if needs_refresh {
            // What the client is told of all topics together it compares with what it has subscribed to, and joins
            // anew. By itself it would do so after minutes.
            let _ = fetch(None);
        }
    }
}

fn topic_exists(metadata: &Metadata, topic: &str) -> bool {
    matches(topic, metadata.topics().iter().filter(|topic| topic.error().is_none()).map(|topic| topic.name()))
}
