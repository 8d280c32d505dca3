//! The thread that asks the broker what the client does not say by itself: that it is back, and that a topic is there.
//!
//! Its answer can wait behind a fetch on the same connection, which is longer than the thread that polls may wait.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::metadata::Metadata;

use crate::client::context::Context;
use crate::client::trouble::topics::{is_pattern, matches};
use crate::source::Command;

/// How long the broker may take to answer, once it has come to the question.
const PATIENCE: Duration = Duration::from_secs(2);

/// What the client has a fetch wait for messages, unless it is told otherwise.
const FETCH_WAITS: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct Question {
    /// Whether it answers at all.
    pub(crate) sign: bool,
    /// A topic that there is: the answer is about it alone.
    pub(crate) known: Option<Arc<str>>,
    /// Whether these topics are there.
    pub(crate) missing: Vec<String>,
}

/// For a consumer with these settings.
pub(crate) fn patience(client: &ClientConfig) -> Duration {
    let set = client.get("fetch.wait.max.ms").and_then(|millis| millis.trim().parse().ok());
    PATIENCE + set.map_or(FETCH_WAITS, Duration::from_millis)
}

/// Asks what comes from `questions` until nobody can send any more.
pub(crate) fn run(
    consumer: &BaseConsumer<Context>,
    questions: &Receiver<Question>,
    patience: Duration,
    answers: &Sender<Command>,
) {
    let ask = |topic: Option<&str>| consumer.fetch_metadata(topic, patience).ok();
    while let Ok(Question { sign, known, missing }) = questions.recv() {
        let mut works = !sign || ask(known.as_deref()).is_some();
        let mut there = Vec::new();
        for topic in missing {
            // Closing waits for this thread: whoever does not answer one question is not asked another.
            let Some(answer) = works.then(|| ask((!is_pattern(&topic)).then_some(&topic))).flatten() else {
                works = false;
                break;
            };
            if is_there(&answer, &topic) {
                there.push(topic);
            }
        }
        let unread = !there.is_empty();
        let _ = answers.send(Command::Told { works, there });
        if unread {
            // What the client is told of all topics together it compares with what it has subscribed to, and joins
            // anew. By itself it would do so after minutes.
            let _ = ask(None);
        }
    }
}

fn is_there(answer: &Metadata, topic: &str) -> bool {
    matches(topic, answer.topics().iter().filter(|one| one.error().is_none()).map(|one| one.name()))
}
