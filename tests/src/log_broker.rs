//! A log with an at-least-once reader, on a file: what is not settled is delivered again after a restart.
//!
//! It keeps the settled deliveries one by one, so that every settle counts at the moment it is made, and a
//! message that was settled and is run again can't hide behind a low-water mark.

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

use crate::points::{Killer, Point};
use crate::witness::{Lines, Place};

/// Partitions of the log.
pub const PARTITIONS: usize = 4;

/// The id of the message with this number: about three in ten repeat an earlier one, near or far, on the same
/// partition or another.
#[must_use]
pub fn id_of(number: usize) -> String {
    let original = match number % 10 {
        3 => number - 1,
        6 => number - PARTITIONS.min(number),
        9 => number / 2,
        _ => number,
    };
    // An original may itself be a repeat.
    if original == number { format!("m{number}") } else { id_of(original) }
}

/// Whether a later message repeats the one with this id.
#[must_use]
pub fn has_duplicate(id: &str) -> bool {
    let number = id.strip_prefix('m').and_then(|number| number.parse::<usize>().ok());
    // No repeat of an original is further away.
    number.is_some_and(|number| (number + 1..=2 * number + 1).any(|later| id_of(later) == id))
}

/// Whether the strict handler rejects what has this id. Each is the original of some copies.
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

/// The number of a message, from its header.
#[must_use]
pub fn number_of(delivery: &Delivery) -> Option<usize> {
    let header = delivery.header("number").flatten().next()?;
    std::str::from_utf8(header).ok()?.parse().ok()
}

/// Delivers what is not settled yet, in order.
#[derive(Debug)]
pub struct LogBroker {
    numbers: Range<usize>,
    settled: HashMap<usize, u32>,
}

impl LogBroker {
    /// A log of `messages`, without what earlier processes settled.
    ///
    /// # Errors
    /// When the file of settled deliveries can't be read.
    pub fn open(place: &Place, messages: usize) -> Result<Self> {
        Ok(Self { numbers: 0..messages, settled: place.read_settled()? })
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

/// Settling is what [`ObservedSource`] writes down, and nothing more.
#[derive(Debug)]
pub struct NoOpAck;

impl Ack for NoOpAck {
    fn settle(self) {}
}

/// A source whose settles are written down, and at whose settles the process may be killed.
#[derive(Debug)]
pub struct ObservedSource<S> {
    source: S,
    settled: Arc<Lines>,
    killer: Arc<Killer>,
}

impl<S> ObservedSource<S> {
    /// Watches `source`.
    ///
    /// # Errors
    /// When the file of settled deliveries can't be opened.
    pub fn new(source: S, place: &Place, killer: Arc<Killer>) -> Result<Self> {
        Ok(Self { source, settled: Arc::new(Lines::append_to(&place.settled())?), killer })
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

/// See [`ObservedSource`].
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
        self.killer.pass(Point::BeforeSettle);
        // A line that fails is a message that looks unsettled.
        let _ = self.settled.push(&format!("{} {}", self.number, std::process::id()));
        self.ack.settle();
        self.killer.pass(Point::AfterSettle);
    }

    async fn return_later(&mut self, delay: Duration) -> bool {
        self.ack.return_later(delay).await
    }
}

/// The log's dead letters, on a file too.
#[derive(Debug)]
pub struct FileDeadLetters(Lines);

impl FileDeadLetters {
    /// Opens it.
    ///
    /// # Errors
    /// When it can't be opened.
    pub fn append_to(place: &Place) -> Result<Self> {
        Ok(Self(Lines::append_to(&place.letters())?))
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
        pushed.map_err(|error| DeadLetterError::new("the file failed").with_source(error))
    }
}
