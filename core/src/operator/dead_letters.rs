//! Lists the dead letters in the store, individually or grouped by reason and error.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::ops::ControlFlow;

use serde::Serialize;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::{Filter, Operator, Result, archive};
use crate::clock::Timestamp;
use crate::dead_letter::DeadLetter;
use crate::error::StoreError;
use crate::message::delivery::Delivery;
use crate::message::id::DedupKey;
use crate::queue_format::{DecodedEntry, FOREIGN, StoredDeadLetter};
use crate::store::queue::{ListKind, Listed, QueueName};
use crate::store::system_tables::{archive_queue, is_internal};

/// The number of [`Group`]s that are shown for one scope and reason, and the number that are tracked in total.
const MAX_GROUPS_PER_REASON: usize = 10;
const MAX_GROUPS: usize = 10_000;

/// How a dead letter can be redriven.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DeadLetterKind {
    /// An operation that failed permanently. It is redriven through the claim of its key.
    Operation,
    /// A message that had no usable ID, or the ID of another message. The operator must assign an ID to redrive it.
    NeedsId,
    /// A message that the broker or another program dead-lettered. It is redriven under the ID that its worker finds
    /// in it, or that the operator assigns.
    Foreign,
    /// An outbox message that a relay could not deliver. It is resent to its destination with the same ID.
    Sent,
    /// An entry that can't be decoded, and so can't be redriven.
    Unreadable,
}

/// A dead letter in the store.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct DeadLetterInfo {
    /// The dead letter's own ID.
    pub id: String,
    /// How it can be redriven.
    pub kind: DeadLetterKind,
    /// The queue in the store that it belongs to.
    pub queue: String,
    /// Its scope. For an outbox message, this is the destination.
    pub scope: String,
    /// The key that its message carries.
    pub key: Option<DedupKey>,
    /// The [code](crate::DeadLetterReason::code) of its reason.
    pub reason: String,
    /// The handler's reason, or the last error.
    pub error: Option<String>,
    /// The number of attempts.
    pub attempts: u32,
    /// How often it has been redriven.
    pub redrives: u32,
    /// Why it had failed before its last redrive.
    pub failed_before: Option<String>,
    /// The position of the original message.
    pub position: Option<String>,
    /// When it was first claimed.
    pub first_at: Option<Timestamp>,
    /// When it was dead-lettered.
    pub at: Timestamp,
    /// Whether it is in the archive.
    pub is_archived: bool,
    /// The payload, key and headers. They are not serialized, and are omitted from a [`Group`]'s example.
    #[serde(skip)]
    pub delivery: Option<Delivery>,
}

/// Dead letters of one scope that have the same reason, and errors that differ only in numbers.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Group {
    /// The value for [`Filter::group`]. It is `None` for the catch-all group of a reason that has many different
    /// errors.
    pub id: Option<String>,
    /// The scope of the dead letters.
    pub scope: String,
    /// The code of their reason.
    pub reason: String,
    /// Their error, with `#` in place of each word that contains a digit. It is `None` for a catch-all group.
    pub error: Option<String>,
    /// The number of dead letters.
    pub count: u64,
    /// The time of the oldest dead letter.
    pub first_at: Timestamp,
    /// The time of the newest dead letter.
    pub last_at: Timestamp,
    /// One dead letter of the group.
    pub example: DeadLetterInfo,
}

impl DeadLetterInfo {
    /// Decodes a row, and also returns its stored form if it can be redriven through a claim. `at` is the fallback
    /// for a row without a timestamp.
    pub(super) fn read(
        queue: &QueueName,
        listed: &Listed,
        at: Timestamp,
    ) -> (Self, Option<StoredDeadLetter>) {
        let stored = DecodedEntry::read(queue, &listed.body);
        let delivery = stored.as_ref().map(|stored| stored.delivery.clone());
        let stored = stored.and_then(DecodedEntry::into_dead_letter);
        let metadata = stored.as_ref().map(|stored| &stored.metadata);
        let failed_before =
            delivery.as_ref().and_then(|delivery| delivery.header(DeadLetter::FAILED_BEFORE).last()?);
        let dead_letter = Self {
            id: stored.as_ref().and_then(StoredDeadLetter::id).unwrap_or_else(|| listed.id.to_string()),
            kind: match (metadata, &delivery) {
                (Some(metadata), _) if metadata.is_operation => DeadLetterKind::Operation,
                (Some(_), _) if listed.reason.as_deref() == Some(FOREIGN) => DeadLetterKind::Foreign,
                (Some(_), _) => DeadLetterKind::NeedsId,
                (None, Some(_)) => DeadLetterKind::Sent,
                (None, None) => DeadLetterKind::Unreadable,
            },
            queue: queue.to_string(),
            scope: metadata.map_or(queue.as_str(), |metadata| metadata.scope.as_str()).to_owned(),
            key: stored.as_ref().and_then(StoredDeadLetter::message_key),
            reason: listed.reason.clone().unwrap_or_default(),
            error: listed.history.last_error.clone(),
            attempts: listed.history.failures,
            redrives: stored.as_ref().map_or(0, StoredDeadLetter::redrives),
            failed_before: failed_before.map(|text| String::from_utf8_lossy(text).into_owned()),
            position: stored.as_ref().map(|stored| stored.delivery.position().to_string()),
            first_at: metadata.and_then(|metadata| metadata.first_at),
            at: metadata.and_then(|metadata| metadata.last_at).unwrap_or(at),
            is_archived: false,
            delivery,
        };
        (dead_letter, stored)
    }

    /// Returns the error with `#` in place of each word that contains a digit.
    fn error_pattern(&self) -> String {
        let mask = |part: &str| {
            let word = part.trim_end_matches(|c: char| !c.is_alphanumeric());
            let has_digit = word.contains(|c: char| c.is_ascii_digit());
            if has_digit { part.replacen(word, "#", 1) } else { part.to_owned() }
        };
        let ends_word = |c: char| !c.is_alphanumeric() && !"-_".contains(c);
        self.error.as_deref().unwrap_or_default().split_inclusive(ends_word).map(mask).collect()
    }

    /// Returns the ID of its [`Group`].
    #[must_use]
    pub fn group(&self) -> String {
        let hash = xxh3_64([&*self.scope, &self.reason, &self.error_pattern()].join("\0").as_bytes());
        format!("{:08x}", hash >> 32)
    }
}

impl Group {
    fn add(&mut self, other: &Self) {
        self.count += other.count;
        (self.first_at, self.last_at) = (self.first_at.min(other.first_at), self.last_at.max(other.last_at));
    }
}

/// A dead letter that matched a filter, and the location of its row.
pub(super) struct Match<'a> {
    pub(super) dead_letter: DeadLetterInfo,
    /// The queue that holds the row. For an archived dead letter, this is the archive.
    pub(super) table: &'a QueueName,
    pub(super) number: u64,
    /// Whether the same dead letter was already visited. A crash can store one twice.
    pub(super) is_duplicate: bool,
}

impl Operator {
    /// Calls `visit` for each dead letter that matches `filter`, up to the filter's limit.
    pub(super) async fn walk(
        &self,
        filter: &Filter,
        mut visit: impl FnMut(Match<'_>) -> ControlFlow<()> + Send,
    ) -> Result<(), StoreError> {
        let tables = self.store.all_counts().await?.into_iter().filter(|counts| counts.dead_letters() > 0);
        let is_searched =
            |queue: &QueueName| if filter.archived { *queue == archive_queue() } else { !is_internal(queue) };
        let (mut seen, mut remaining) = (HashSet::new(), filter.limit.unwrap_or(usize::MAX));
        for table in tables.map(|counts| counts.queue).filter(is_searched).collect::<Vec<_>>() {
            let mut rows = self.store.rows(table.clone(), ListKind::Dead);
            while let Some(row) = rows.next().await? {
                let (dead_letter, stored) = match filter.archived {
                    true => archive::dead_letter(&row, self.now_minus(row.age)),
                    false => DeadLetterInfo::read(&table, &row, self.now_minus(row.age)),
                };
                if remaining == 0 {
                    return Ok(());
                } else if !filter.matches(&dead_letter) {
                    continue;
                }
                let has_id = stored.as_ref().is_some_and(|stored| stored.metadata.id.is_some());
                let is_duplicate = has_id
                    && !seen.insert(xxh3_128([&*dead_letter.queue, &dead_letter.id].concat().as_bytes()));
                remaining -= usize::from(!is_duplicate);
                if visit(Match { dead_letter, table: &table, number: row.number, is_duplicate }).is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Returns the first dead letters that match `filter`, with their messages. It returns at most `limit` of them,
    /// and about 64 MiB.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn dead_letters(&self, filter: &Filter, limit: usize) -> Result<Vec<DeadLetterInfo>> {
        let (mut found_so_far, mut bytes) = (Vec::new(), 0);
        self.walk(filter, |found| {
            if found_so_far.len() >= limit || bytes > 64 << 20 {
                return ControlFlow::Break(());
            }
            bytes += found.dead_letter.delivery.as_ref().map_or(0, Delivery::size);
            found_so_far.extend((!found.is_duplicate).then_some(found.dead_letter));
            ControlFlow::Continue(())
        })
        .await?;
        Ok(found_so_far)
    }

    /// Groups the dead letters that match `filter` by reason and error, largest group first. This reads all of them.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn groups(&self, filter: &Filter) -> Result<Vec<Group>> {
        let mut groups = Groups::default();
        self.walk(filter, |Match { dead_letter, is_duplicate, .. }| {
            if !is_duplicate {
                let (id, error, at) =
                    (Some(dead_letter.group()), Some(dead_letter.error_pattern()), dead_letter.at);
                let (scope, reason, example) = (
                    dead_letter.scope.clone(),
                    dead_letter.reason.clone(),
                    DeadLetterInfo { delivery: None, ..dead_letter },
                );
                let group = Group { id, scope, reason, error, count: 1, first_at: at, last_at: at, example };
                groups.add(group, groups.0.len() < MAX_GROUPS);
            }
            ControlFlow::Continue(())
        })
        .await?;

        let (mut shown, mut groups_per_reason) = (Groups::default(), BTreeMap::<_, usize>::new());
        for group in groups.largest_first() {
            let count = groups_per_reason.entry((group.scope.clone(), group.reason.clone())).or_default();
            *count += 1;
            shown.add(group, *count <= MAX_GROUPS_PER_REASON);
        }
        Ok(shown.largest_first())
    }
}

/// Groups, keyed by scope, reason and group ID. The catch-all group of a reason has no ID.
#[derive(Default)]
struct Groups(BTreeMap<(String, String, Option<String>), Group>);

impl Groups {
    /// Adds `group`. If it is new and there is no capacity for it, it is merged into the catch-all group of its
    /// reason.
    fn add(&mut self, mut group: Group, has_capacity: bool) {
        let mut key = (group.scope.clone(), group.reason.clone(), group.id.clone());
        if !has_capacity && !self.0.contains_key(&key) {
            (key.2, group.id, group.error) = (None, None, None);
        }
        self.0.entry(key).and_modify(|existing| existing.add(&group)).or_insert(group);
    }

    fn largest_first(self) -> Vec<Group> {
        let mut groups: Vec<_> = self.0.into_values().collect();
        groups.sort_by_key(|group| Reverse(group.count));
        groups
    }
}
