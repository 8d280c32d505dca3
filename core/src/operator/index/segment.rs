//! A segment of the index: the summaries of up to 1,024 dead letters, at about 20 bytes each.
//!
//! It is stored as postcard data: [`VERSION`], and then the [`Segment`], in which numbers and times are differences to
//! the previous row. IDs and errors are stored only as hashes, so deleting a dead letter leaves no text of it behind.

use std::collections::HashMap;
use std::mem::replace;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::clock::Timestamp;
use crate::operator::grouping;
use crate::operator::{DeadLetterInfo, DeadLetterKind};

/// The number of rows in a stored segment.
pub(super) const SEGMENT_LEN: usize = 1024;

/// The versions of this format and of the grouping rules. A segment of any other version is not used.
const VERSION: (u32, u32) = (2, grouping::VERSION);

pub(in crate::operator) fn hash(text: &str) -> u64 {
    xxh3_64(text.as_bytes())
}

pub(in crate::operator) fn message_hash(id: &str) -> [u8; 4] {
    let [short @ .., _, _, _, _] = hash(id).to_le_bytes();
    short
}

/// Hashes the first four bytes of a dead letter's ID. Returns `None` if `id` is shorter.
pub(in crate::operator) fn id_start_hash(id: &str) -> Option<[u8; 2]> {
    xxh3_64(id.as_bytes().get(..4)?).to_le_bytes().first_chunk().copied()
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Segment {
    labels: Vec<Label>,
    classes: Vec<Class>,
    /// The rows, in ascending order of their numbers.
    pub(super) rows: Vec<Row>,
}

/// The attributes that have few distinct values.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(in crate::operator) struct Label {
    pub(in crate::operator) queue: String,
    pub(in crate::operator) scope: String,
    pub(in crate::operator) reason: String,
    pub(in crate::operator) kind: DeadLetterKind,
    /// Whether another row with the same ID is a duplicate of this dead letter.
    pub(in crate::operator) has_unique_id: bool,
}

/// A label, with the hashes of a group's ID and a variant's ID.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Class {
    label: u16,
    group: u64,
    variant: u64,
    /// Unused. Stored segments can have two more hashes here.
    reserved: Option<[u64; 2]>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(in crate::operator) struct Row {
    pub(in crate::operator) number: u64,
    /// Signed, because the difference to the previous row can be negative.
    micros: i64,
    class: u16,
    id: [u8; 8],
    pub(in crate::operator) id_start: [u8; 2],
    pub(in crate::operator) message: [u8; 4],
}

impl Row {
    pub(in crate::operator) const fn at(&self) -> Timestamp {
        Timestamp::from_micros(self.micros.cast_unsigned())
    }

    /// Returns the [`hash`] of the dead letter's ID.
    pub(in crate::operator) const fn id(&self) -> u64 {
        u64::from_le_bytes(self.id)
    }
}

/// Everything that the index knows about one dead letter.
#[derive(Clone, Copy)]
pub(in crate::operator) struct Summary<'a> {
    pub(in crate::operator) row: &'a Row,
    pub(in crate::operator) label: &'a Label,
    pub(in crate::operator) group: u64,
    pub(in crate::operator) variant: u64,
}

impl Segment {
    pub(super) fn get(&self, row: usize) -> Option<Summary<'_>> {
        let row = self.rows.get(row)?;
        let &Class { label, group, variant, .. } = self.classes.get(usize::from(row.class))?;
        Some(Summary { row, label: self.labels.get(usize::from(label))?, group, variant })
    }

    pub(super) fn encode(&self) -> Option<Bytes> {
        let mut stored = self.clone();
        let mut number = 0;
        let mut micros = 0;
        for row in &mut stored.rows {
            row.number = row.number.wrapping_sub(replace(&mut number, row.number));
            row.micros = row.micros.wrapping_sub(replace(&mut micros, row.micros));
        }
        Some(postcard::to_vec(&(VERSION, stored)).ok()?.into())
    }

    /// Returns `None` for a segment of a newer version, which must be left alone. An outdated or damaged segment is
    /// returned as empty, so that compaction removes it.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut segment: Self = match postcard::take_from_bytes::<(u32, u32)>(bytes) {
            Ok((VERSION, rest)) => postcard::from_bytes(rest).unwrap_or_default(),
            Ok((version, _)) if version > VERSION => return None,
            _ => Self::default(),
        };
        let mut number = 0u64;
        let mut micros = 0i64;
        for row in &mut segment.rows {
            (number, micros) = (number.wrapping_add(row.number), micros.wrapping_add(row.micros));
            (row.number, row.micros) = (number, micros);
        }
        let len = segment.rows.len();
        let is_valid = len <= SEGMENT_LEN && (0..len).all(|row| segment.get(row).is_some());
        Some(if is_valid { segment } else { Self::default() })
    }
}

/// Builds a segment from rows in ascending order of their numbers.
#[derive(Default)]
pub(super) struct SegmentBuilder {
    pub(super) segment: Segment,
    classes: HashMap<Class, u16>,
}

impl SegmentBuilder {
    pub(super) fn summarize(&mut self, number: u64, dead_letter: DeadLetterInfo, has_unique_id: bool) {
        let row = Row {
            number,
            micros: dead_letter.at.as_micros().cast_signed(),
            class: 0,
            id: hash(&dead_letter.id).to_le_bytes(),
            id_start: id_start_hash(&dead_letter.id).unwrap_or_default(),
            message: message_hash(dead_letter.message_id()),
        };
        let pattern = dead_letter.pattern();
        let DeadLetterInfo { queue, scope, reason, kind, .. } = dead_letter;
        let group = hash(&pattern.group_id(&scope, &reason));
        let variant = hash(&pattern.variant_id(&scope, &reason));
        let label = Label { queue, scope, reason, kind, has_unique_id };
        self.push(Summary { row: &row, label: &label, group, variant });
    }

    pub(super) fn push(&mut self, Summary { row, label, group, variant }: Summary<'_>) {
        let Segment { labels, classes, rows } = &mut self.segment;
        let known = labels.iter().zip(0..).find_map(|(known, index)| (known == label).then_some(index));
        let class = Class {
            label: known.unwrap_or_else(|| append(labels, label.clone())),
            group,
            variant,
            reserved: None,
        };
        let class = *self.classes.entry(class).or_insert_with(|| append(classes, class));
        rows.push(Row { class, ..*row });
    }
}

/// Appends `value` to one of a segment's dictionaries, and returns its index.
fn append<T>(dictionary: &mut Vec<T>, value: T) -> u16 {
    dictionary.push(value);
    u16::try_from(dictionary.len() - 1).unwrap_or(u16::MAX)
}
