//! Letters that only a broker has are brought into the store. From there on they are as any other.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::str::FromStr;

use super::marks::{COPIED, mark};
use super::tables::{of_consumer, unwritable};
use super::{Filter, Operator, Result, all};
use crate::clock::Timestamp;
use crate::dead_letter::{DeadLetter, hex, message_id};
use crate::error::StoreError;
use crate::jobs::{About, Kept, history};
use crate::message::delivery::{Delivery, Position};
use crate::message::id::{MessageId, Scope};

/// The reason of a message that another program, or the broker, has put among the letters.
pub(crate) const FOREIGN: &str = "foreign";

/// What reading does to a broker's letters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// They stay, as in a topic. The store remembers each, so that it comes once, also after it was given back.
    Copies,
    /// They are acknowledged once the store has them, as in a queue.
    Moves,
}

/// What came of one letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Collected {
    /// It is durable in the store.
    Stored,
    /// It was copied before.
    Known,
    /// It does not say whose it is, and no scope was given. It is not stored.
    NoScope,
}

impl Operator {
    /// Stores `letters`, as they were read from a broker with [their headers](DeadLetter::headers). One answer for each.
    /// `scope` is for those that name none.
    ///
    /// # Errors
    /// When the store failed. Some may be stored; give them all again.
    pub async fn collect(
        &self,
        letters: &[Delivery],
        scope: Option<&Scope>,
        reading: Reading,
    ) -> Result<Vec<Collected>> {
        self.queue()?;
        let calls: Vec<_> = letters.iter().map(|letter| self.collect_one(letter, scope, reading)).collect();
        Ok(all(calls).await?)
    }

    async fn collect_one(
        &self,
        letter: &Delivery,
        scope: Option<&Scope>,
        reading: Reading,
    ) -> Result<Collected, StoreError> {
        let Some((kept, reason)) = read(letter, scope) else { return Ok(Collected::NoScope) };
        let entry = kept.entry(&of_consumer(&kept.about.scope)).ok_or_else(unwritable)?;
        let words = text(letter, "einmal-detail").or(text(letter, "einmal-last-error"));
        let history = history(number(letter, "einmal-attempts").unwrap_or_default(), words);
        let store = self.call(self.queue()?.bury(entry, reason, history));
        if reading == Reading::Moves {
            return store.await.map(|()| Collected::Stored);
        }

        let is_new = self.once(mark(COPIED, &kept)?, store).await?;
        Ok(if is_new { Collected::Stored } else { Collected::Known })
    }

    /// Removes letters that the store has twice, as when a worker has kept what is collected too. Says how many.
    ///
    /// # Errors
    /// When the store failed.
    pub async fn remove_copies(&self) -> Result<u64> {
        let mut copies = BTreeMap::<_, Vec<_>>::new();
        self.walk(&Filter::default(), |found| {
            copies.entry(found.table.clone()).or_default().extend(found.is_copy.then_some(found.number));
            ControlFlow::Continue(())
        })
        .await?;
        let mut removed = 0;
        for (queue, numbers) in copies {
            removed += self.remove(&queue, &numbers).await?;
        }
        Ok(removed)
    }
}

fn text<'a>(letter: &'a Delivery, name: &'a str) -> Option<&'a str> {
    std::str::from_utf8(letter.header(name).last()??).ok()
}

fn number<T: FromStr>(letter: &Delivery, name: &str) -> Option<T> {
    text(letter, name)?.parse().ok()
}

/// The message as it first came, and the code of its reason. Its key is of the letter's own headers, never of its new position.
fn read(letter: &Delivery, scope: Option<&Scope>) -> Option<(Kept, String)> {
    let time = |name| number(letter, name).map(Timestamp::from_micros);
    let of_header = |name| Scope::stored(text(letter, name)?);
    let is_code = |code: &&str| {
        (1..=32).contains(&code.len()) && code.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
    };
    let reason = text(letter, "einmal-reason").filter(is_code).unwrap_or(FOREIGN);
    let names = text(letter, "einmal-id").and_then(|id| MessageId::new(id).ok());
    let id = text(letter, "einmal-letter-id").filter(|id| MessageId::new(id).is_ok());
    // In a queue, two with the same bytes are two.
    let of_foreign = || {
        if letter.position().offset().is_some() {
            message_id(letter)
        } else {
            hex(&rand::random::<[u8; 32]>())
        }
    };
    let about = About {
        is_operation: id.is_some()
            && names.is_some()
            && ["attempts", "crash_loop", "rejected", "parked"].contains(&reason),
        id: Some(id.map_or_else(of_foreign, str::to_owned)),
        scope: of_header("einmal-scope").or(scope.cloned()).or_else(|| of_header("einmal-queue"))?,
        names,
        first_at: time("einmal-first-at"),
        last_at: time("einmal-last-at"),
    };
    let in_log = text(letter, "einmal-topic")
        .zip(number(letter, "einmal-partition").zip(number(letter, "einmal-offset")));
    let position = match in_log {
        Some((topic, (partition, offset))) => Position::in_log(topic, partition, offset),
        None => text(letter, "einmal-queue").map_or_else(|| letter.position().clone(), Position::in_queue),
    };
    let mut headers = letter.headers().to_vec();
    headers.retain(|(name, _)| !name.starts_with(DeadLetter::HEADER_PREFIX));
    let delivery =
        letter.clone().with_position(position).with_headers(headers).with_sent_at(time("einmal-sent-at"));
    Some((Kept { about, delivery }, reason.to_owned()))
}
