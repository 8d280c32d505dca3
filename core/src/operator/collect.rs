//! Imports ("collects") dead letters from a broker's dead-letter queue into the store, where they can be listed and
//! redriven like any other. Also removes the duplicates that an import can create.

use std::str::FromStr;

use super::index::message_hash;
use super::markers::{COLLECTED, Marker};
use super::search::{Query, Reader};
use super::{DeadLetterInfo, DeadLetterKind, Filter, Operator, Result, join_calls};
use crate::claim::{Phase, Record};
use crate::clock::Timestamp;
use crate::dead_letter::DeadLetter;
use crate::error::StoreError;
use crate::message::delivery::{Delivery, Position};
use crate::message::format::{EVENT_HEADER, ORDERING_KEY_HEADER};
use crate::message::id::{DedupKey, MessageId, Scope};
use crate::process_state::origins::StoredFeeds;
use crate::queue_format::{FOREIGN, Metadata, StoredDeadLetter, history};
use crate::store::queue::QueueName;
use crate::store::system_tables::{consumer_queue, encoding_error};

/// Whether reading removes dead letters from the broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// They stay at the broker, as in a Kafka topic. The store remembers each one, so it is imported only once, even
    /// after a redrive.
    Copies,
    /// They are acknowledged once they are stored, as in a RabbitMQ queue.
    Moves,
}

/// The result of importing one dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Collected {
    /// The dead letter is stored durably.
    Stored,
    /// The dead letter was imported earlier, or [`Operator::collect_unless_completed`] has skipped it.
    Known,
    /// The dead letter was not stored, because it names no scope and none was given.
    NoScope,
}

impl Operator {
    /// Stores `dead_letters` that were read from a broker with [their headers](DeadLetter::headers), and returns one
    /// result for each. `scope` is used for those that name no scope. If any may have been redriven or archived, use
    /// [`collect_unless_completed`](Self::collect_unless_completed).
    ///
    /// # Errors
    /// When the store fails. Some may have been stored, and it is safe to pass all of them again.
    pub async fn collect(
        &self,
        dead_letters: &[Delivery],
        scope: Option<&Scope>,
        reading: Reading,
    ) -> Result<Vec<Collected>> {
        self.collect_all(dead_letters, scope, reading, false).await
    }

    /// Works like [`collect`](Self::collect), but skips the copies that stay at the broker when an operator resolves a
    /// dead letter. If an operation has been completed, or the archive has its dead letter, the copy is
    /// [`Known`](Collected::Known), and can be acknowledged. For many calls, use one [`snapshot`](Self::snapshot).
    ///
    /// The dead letter is still stored if only a worker can compare its content with the completed message's, as with
    /// a format or a custom fingerprint.
    ///
    /// If the store has no record of the ID, the message may have been completed long ago. Its dead letter is stored with
    /// a mark, and a redrive leaves it out unless it [includes](super::RedriveOptions::include_unrecorded) it.
    ///
    /// # Errors
    /// When the store fails. Some may have been stored, and it is safe to pass all of them again.
    pub async fn collect_unless_completed(
        &self,
        dead_letters: &[Delivery],
        scope: Option<&Scope>,
        reading: Reading,
    ) -> Result<Vec<Collected>> {
        self.collect_all(dead_letters, scope, reading, true).await
    }

    async fn collect_all(
        &self,
        dead_letters: &[Delivery],
        scope: Option<&Scope>,
        reading: Reading,
        skips_resolved: bool,
    ) -> Result<Vec<Collected>> {
        self.queue()?;
        let feeds = StoredFeeds::read(&self.store).await?;
        let operator = if self.snapshot.is_some() { self.clone() } else { self.snapshot() };
        let calls: Vec<_> = dead_letters
            .iter()
            .map(|dead_letter| operator.collect_one(dead_letter, &feeds, scope, reading, skips_resolved))
            .collect();
        Ok(join_calls(calls).await?)
    }

    async fn collect_one(
        &self,
        dead_letter: &Delivery,
        feeds: &StoredFeeds,
        scope: Option<&Scope>,
        reading: Reading,
        skips_resolved: bool,
    ) -> Result<Collected, StoreError> {
        let Some((mut stored, reason)) = parse_dead_letter(dead_letter, scope) else {
            return Ok(Collected::NoScope);
        };
        let mut is_resolved = false;
        // Other kinds of dead letters, such as conflicts, may have another message's ID.
        if let Some(key) = stored.key().filter(|_| skips_resolved && stored.metadata.is_operation) {
            match self.call(self.store.get(&key)).await? {
                Some(record) => is_resolved = is_completed_by(&record, &stored.delivery, key.id()),
                None => stored.is_unrecorded = true,
            }
            is_resolved = is_resolved || Box::pin(self.is_archived(&key, &stored)).await?;
        }
        let entry = stored.entry(&worker_queue(feeds, &stored)).ok_or_else(encoding_error)?;
        let description =
            header_text(dead_letter, "einmal-detail").or(header_text(dead_letter, "einmal-last-error"));
        let history = history(header_number(dead_letter, "einmal-attempts").unwrap_or_default(), description);
        let result = if is_resolved { Collected::Known } else { Collected::Stored };
        let store = async {
            if is_resolved { Ok(()) } else { self.call(self.queue()?.bury(entry, reason, history)).await }
        };
        if reading == Reading::Moves {
            return store.await.map(|()| result);
        }

        let is_new = self.run_with_marker(Marker::new(COLLECTED, &stored)?, store).await?;
        Ok(if is_new { result } else { Collected::Known })
    }

    /// Returns whether the archive has the dead letter of which `copy` is a copy, or that of its later redrive.
    async fn is_archived(&self, key: &DedupKey, copy: &StoredDeadLetter) -> Result<bool, StoreError> {
        let is_same = |archived: &DeadLetterInfo| {
            let payload = archived.delivery.as_ref().and_then(Delivery::payload);
            let is_later_failure = archived.redrives > 0
                && copy.metadata.last_at.is_some_and(|at| at <= archived.at)
                && payload == copy.delivery.payload();
            archived.kind == DeadLetterKind::Operation
                && archived.key.as_ref() == Some(key)
                && (copy.id().as_ref() == Some(&archived.id) || is_later_failure)
        };
        for view in self.views(true).await? {
            let positions = view.positions_of_message(message_hash(key.id().as_str()));
            let mut reader = Reader::new(self, &view, &positions);
            for position in positions {
                if reader.read(position).await?.is_some_and(|archived| is_same(&archived)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Removes duplicate dead letters, and returns how many it removed. Duplicates arise when a worker has stored a
    /// dead letter that is also imported from the broker.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn remove_copies(&self) -> Result<u64> {
        let mut removed = 0;
        for matches in self.find_matches(&Query::new(&Filter::default())).await? {
            removed += self.store.remove_rows(&matches.view.queue, &matches.duplicates).await?;
        }
        Ok(removed)
    }
}

/// Returns whether `record` shows that `delivery` has been completed.
fn is_completed_by(record: &Record, delivery: &Delivery, id: &MessageId) -> bool {
    // A different message may have used the ID after the record of the failure expired.
    let is_same = record.fingerprint.is_none_or(|it| it.is_known_to_match(delivery, id.as_str()));
    is_same && matches!(record.phase, Phase::Completed(_))
}

/// Returns the queue of the worker that can redrive `stored`. A job's position is its queue.
fn worker_queue(feeds: &StoredFeeds, stored: &StoredDeadLetter) -> QueueName {
    let scope = &stored.metadata.scope;
    let source: &str = stored.delivery.position().source();
    let mqtt = format!("mqtt:{}", scope.as_str());
    let has_topic = header_text(&stored.delivery, "mqtt-topic-name") == Some(source);
    // A broker's queue can have such a name too.
    let is_job =
        ["jobs:", "webhook:"].iter().any(|prefix| source.starts_with(prefix)) && !feeds.has_broker(scope);
    let name = match source == mqtt || has_topic && feeds.has_source(&mqtt) {
        true => Some(mqtt.as_str()),
        false => is_job.then_some(source),
    };
    name.and_then(|name| QueueName::new(name).ok()).unwrap_or_else(|| consumer_queue(scope))
}

fn header_text<'a>(dead_letter: &'a Delivery, name: &'a str) -> Option<&'a str> {
    std::str::from_utf8(dead_letter.header(name).last()??).ok()
}

fn header_number<T: FromStr>(dead_letter: &Delivery, name: &str) -> Option<T> {
    header_text(dead_letter, name)?.parse().ok()
}

/// Reconstructs the original message and the code of its reason. The key comes from the dead letter's headers, never
/// from its position in the dead-letter queue.
fn parse_dead_letter(dead_letter: &Delivery, scope: Option<&Scope>) -> Option<(StoredDeadLetter, String)> {
    let time = |name| header_number(dead_letter, name).map(Timestamp::from_micros);
    let scope_from_header = |name| Scope::stored(header_text(dead_letter, name)?);
    let is_code = |code: &&str| {
        (1..=32).contains(&code.len()) && code.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
    };
    let reason = header_text(dead_letter, "einmal-reason").filter(is_code).unwrap_or(FOREIGN);
    let message_id = header_text(dead_letter, "einmal-id").and_then(|id| MessageId::new(id).ok());
    let id = header_text(dead_letter, "einmal-letter-id").filter(|id| MessageId::new(id).is_ok());
    // In a queue, two messages with equal bytes are still distinct, so each gets a random ID.
    let foreign_id = || {
        if dead_letter.position().offset().is_some() {
            crate::dead_letter::message_id(dead_letter)
        } else {
            hex::encode(rand::random::<[u8; 32]>())
        }
    };
    let metadata = Metadata {
        is_operation: id.is_some()
            && message_id.is_some()
            && ["attempts", "crash_loop", "rejected", "parked", "too_old"].contains(&reason),
        id: Some(id.map_or_else(foreign_id, str::to_owned)),
        scope: scope_from_header("einmal-scope")
            .or(scope.cloned())
            .or_else(|| scope_from_header("einmal-queue"))?,
        message_id,
        first_at: time("einmal-first-at"),
        last_at: time("einmal-last-at"),
    };
    let in_log = header_text(dead_letter, "einmal-topic")
        .zip(header_number(dead_letter, "einmal-partition").zip(header_number(dead_letter, "einmal-offset")));
    let position = match in_log {
        Some((topic, (partition, offset))) => Position::in_log(topic, partition, offset),
        None => header_text(dead_letter, "einmal-queue")
            .map_or_else(|| dead_letter.position().clone(), Position::in_queue),
    };
    let mut headers = dead_letter.headers().to_vec();
    headers.retain(|(name, _)| {
        !name.starts_with(DeadLetter::HEADER_PREFIX)
            || [EVENT_HEADER, ORDERING_KEY_HEADER, crate::dead_letter::hook::MARK].contains(&&**name)
    });
    let delivery = dead_letter
        .clone()
        .with_position(position)
        .with_headers(headers)
        .with_sent_at(time("einmal-sent-at"));
    let stored = StoredDeadLetter { metadata, delivery, failed_attempts: Vec::new(), is_unrecorded: false };
    Some((stored, reason.to_owned()))
}
