//! The metadata thread. It checks whether the broker is reachable again and whether missing topics exist now, because
//! librdkafka reports neither.
//!
//! A metadata response can wait behind a fetch on the same connection, for longer than the poll thread may block.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::metadata::Metadata;

use crate::client::context::GroupContext;
use crate::client::health::topics::{is_pattern, matches};
use crate::source::Command;

/// How long the broker may take to respond once it has started on the request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// librdkafka's default for `fetch.wait.max.ms`.
const DEFAULT_FETCH_WAIT: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct MetadataRequest {
    /// Whether to check that the broker is reachable.
    pub(crate) check_connection: bool,
    /// A topic to limit the connection check to, so that the broker does not list all topics.
    pub(crate) existing_topic: Option<Arc<str>>,
    /// The missing topics and patterns to check for.
    pub(crate) missing: Vec<String>,
}

/// Returns the response timeout for a consumer with these settings, including the wait behind a fetch.
pub(crate) fn response_timeout(client: &ClientConfig) -> Duration {
    let set = client.get("fetch.wait.max.ms").and_then(|millis| millis.trim().parse().ok());
    RESPONSE_TIMEOUT + set.map_or(DEFAULT_FETCH_WAIT, Duration::from_millis)
}

/// Serves `metadata_requests` until their sender is dropped.
pub(crate) fn run(
    consumer: &BaseConsumer<GroupContext>,
    metadata_requests: &Receiver<MetadataRequest>,
    timeout: Duration,
    responses: &Sender<Command>,
) {
    // A bootstrap server, which has no ID, responds even if no advertised broker can be reached.
    let is_from_broker = |metadata: &Metadata| metadata.orig_broker_id() >= 0;
    let fetch = |topic: Option<&str>| consumer.fetch_metadata(topic, timeout).ok().filter(is_from_broker);
    while let Ok(MetadataRequest { check_connection, existing_topic, missing }) = metadata_requests.recv() {
        let mut is_reachable = !check_connection || fetch(existing_topic.as_deref()).is_some();
        let mut found_topics = Vec::new();
        for topic in missing {
            // Shutdown waits for this thread, so stop at the first request that gets no response.
            let Some(metadata) =
                is_reachable.then(|| fetch((!is_pattern(&topic)).then_some(&topic))).flatten()
            else {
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
            // A response for all topics makes the client compare them with its subscription and rejoin the group.
            // Otherwise it would do so only after minutes.
            let _ = fetch(None);
        }
    }
}

fn topic_exists(metadata: &Metadata, topic: &str) -> bool {
    matches(topic, metadata.topics().iter().filter(|topic| topic.error().is_none()).map(|topic| topic.name()))
}
