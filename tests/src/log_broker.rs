//! A file-based at-least-once broker, which redelivers every unsettled message after a restart. This module also has
//! the numbered messages that most tests use, a source wrapper that logs settled deliveries, and a file-based
//! dead-letter queue.
//!
//! The broker records each settled delivery individually and immediately. With a committed offset instead, a settled
//! message that runs again could go unnoticed.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use bytes::Bytes;
use einmal::worker::{Ack, Assignment, Incoming, Source};
use einmal::{DeadLetter, DeadLetterError, DeadLetters, Delivery, Position};
use serde_json::json;

use crate::kill_points::{KillPoint, Killer};
use crate::worker_files::{Lines, WorkerDir};

/// The number of partitions of the log.
pub const PARTITIONS: usize = 4;

/// Returns the ID of the message with this number. Three in ten messages are duplicates of an earlier one, which may
/// be close or distant, and on the same partition or another.
#[must_use]
pub fn id_of(number: usize) -> String {
    let original = match number % 10 {
        3 => number - 1,
        6 => number - PARTITIONS.min(number),
        9 => number / 2,
        _ => number,
    };
    // The earlier message may itself be a duplicate.
    if original == number { format!("m{number}") } else { id_of(original) }
}

/// Returns whether a later message has the same ID.
#[must_use]
pub fn has_duplicate(id: &str) -> bool {
    let number = id.strip_prefix('m').and_then(|number| number.parse::<usize>().ok());
    // No duplicate is further away from its original than this.
    number.is_some_and(|number| (number + 1..=2 * number + 1).any(|later| id_of(later) == id))
}

/// Returns whether `kill-worker` rejects this ID when its effect is `strict`. Each rejected message has duplicates.
#[must_use]
pub fn is_rejected(id: &str) -> bool {
    id.strip_prefix('m')
        .and_then(|number| number.parse().ok())
        .is_some_and(|number: usize| number % 100 == 12)
}

fn delivery(number: usize) -> Delivery {
    let id = id_of(number);
    let partition = i32::try_from(number % PARTITIONS).unwrap_or_default();
    let offset = i64::try_from(number / PARTITIONS).unwrap_or_default();
    Delivery::new(Position::in_log("log", partition, offset), Some(Bytes::from(format!("payload of {id}"))))
        .with_key(Some(Bytes::from(id.clone())))
        .with_headers(vec![
            ("message-id".into(), Some(Bytes::from(id))),
            ("number".into(), Some(Bytes::from(number.to_string()))),
        ])
}

/// Reads a message's number from its header.
#[must_use]
pub fn number_of(delivery: &Delivery) -> Option<usize> {
    let header = delivery.header("number").flatten().next()?;
    std::str::from_utf8(header).ok()?.parse().ok()
}

/// A source that delivers the unsettled messages in order.
#[derive(Debug)]
pub struct LogBroker {
    numbers: Range<usize>,
    settled: HashMap<usize, u32>,
}

impl LogBroker {
    /// Opens a log of `messages` messages, and skips those that earlier processes have settled.
    ///
    /// # Errors
    /// If the log of settled deliveries can't be read.
    pub fn open(dir: &WorkerDir, messages: usize) -> Result<Self> {
        Ok(Self { numbers: 0..messages, settled: dir.read_settled()? })
    }
}

#[async_trait]
impl Source for LogBroker {
    type Ack = NoOpAck;

    async fn next(&mut self) -> Option<Incoming<NoOpAck>> {
        let delivery = delivery(self.numbers.find(|number| !self.settled.contains_key(number))?);
        Some(Incoming { delivery, assignment: Assignment::default(), ack: NoOpAck })
    }
}

/// An ack that does nothing, because [`ObservedSource`] already records the settled delivery.
#[derive(Debug)]
pub struct NoOpAck;

impl Ack for NoOpAck {
    fn settle(self) {}
}

/// Wraps a source to log each settled delivery, and to add kill points before and after settling.
#[derive(Debug)]
pub struct ObservedSource<S> {
    source: S,
    settled: Arc<Lines>,
    killer: Arc<Killer>,
}

impl<S> ObservedSource<S> {
    /// Wraps `source`.
    ///
    /// # Errors
    /// If the log of settled deliveries can't be opened.
    pub fn new(source: S, dir: &WorkerDir, killer: Arc<Killer>) -> Result<Self> {
        Ok(Self { source, settled: Arc::new(Lines::append_to(&dir.settled())?), killer })
    }
}

#[async_trait]
impl<S: Source> Source for ObservedSource<S> {
    type Ack = ObservedAck<S::Ack>;

    async fn next(&mut self) -> Option<Incoming<Self::Ack>> {
        let Incoming { delivery, assignment, ack } = self.source.next().await?;
        let number = number_of(&delivery).unwrap_or(usize::MAX);
        let (settled, killer) = (Arc::clone(&self.settled), Arc::clone(&self.killer));
        Some(Incoming { delivery, assignment, ack: ObservedAck { ack, number, settled, killer } })
    }
}

/// The ack of an [`ObservedSource`].
#[derive(Debug)]
pub struct ObservedAck<A> {
    ack: A,
    number: usize,
    settled: Arc<Lines>,
    killer: Arc<Killer>,
}

#[async_trait]
impl<A: Ack> Ack for ObservedAck<A> {
    fn settle(self) {
        self.killer.pass(KillPoint::BeforeSettle);
        // If the write fails, the message looks unsettled.
        let _ = self.settled.push(&format!("{} {}", self.number, std::process::id()));
        self.ack.settle();
        self.killer.pass(KillPoint::AfterSettle);
    }

    async fn return_later(&mut self, delay: Duration) -> bool {
        self.ack.return_later(delay).await
    }
}

/// A dead-letter queue that appends each dead letter to a file, as a line of JSON.
#[derive(Debug)]
pub struct FileDeadLetters(Lines);

impl FileDeadLetters {
    /// Opens or creates the file.
    ///
    /// # Errors
    /// If the file can't be opened.
    pub fn append_to(dir: &WorkerDir) -> Result<Self> {
        Ok(Self(Lines::append_to(&dir.dead_letters())?))
    }
}

#[async_trait]
impl DeadLetters for FileDeadLetters {
    async fn publish(&self, dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
        let payload = dead_letter.delivery.payload().map(|payload| String::from_utf8_lossy(payload));
        let line = json!({
            "reason": dead_letter.reason.code(),
            "id": dead_letter.key.as_ref().map(|key| key.id().as_str()),
            "payload": payload,
            "attempts": dead_letter.attempts,
        });
        let pushed = self.0.push(&line.to_string());
        pushed.map_err(|error| {
            DeadLetterError::new("could not write to the dead-letter file").with_source(error)
        })
    }
}
