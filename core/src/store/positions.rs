//! The positions that each scope has committed in its logs, which outlast the broker's own record of them.
//!
//! Replicas own different partitions and write without a lock. A write therefore appends the merged position, and then
//! removes only the rows that it has merged.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::system_tables::{Row, Table};
use super::timed::TimedStore;
use crate::error::StoreError;
use crate::message::delivery::Position;

const POSITIONS: Table<LogPosition> = Table::new("positions");
/// Beyond this many rows, the oldest are removed, and a replay of their logs is not stopped.
const MAX_ROWS: u64 = 4096;

/// How far a scope has come in one log. It is stored as JSON, so its field names must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogPosition {
    pub(crate) scope: String,
    /// The name of the topic or stream.
    pub(crate) source: String,
    /// Identifies the log, unlike its name, which a recreated one has too.
    pub(crate) log: String,
    /// The consumer's filters. Without any, it reads the whole log.
    pub(crate) subjects: Vec<String>,
    /// Counts the resets. The offsets of an earlier generation no longer apply.
    pub(crate) generation: u32,
    /// The first offset that was never committed, by partition.
    pub(crate) offsets: BTreeMap<i32, i64>,
}

/// The part of a log that a consumer reads. Workers' reports store it as JSON, so its field names must not change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ReadLog {
    /// See [`LogPosition::log`].
    pub(crate) id: String,
    /// See [`LogPosition::subjects`].
    pub(crate) subjects: Vec<String>,
}

/// Returns whether a message can pass both sets of filters. An empty set passes all messages.
pub(crate) fn share_subject(own: &[String], others: &[String], overlap: impl Fn(&str, &str) -> bool) -> bool {
    own.is_empty()
        || others.is_empty()
        || own.iter().any(|own| others.iter().any(|other| overlap(own, other)))
}

impl LogPosition {
    /// A position passes the messages that its filters exclude, so each set of filters has its own.
    pub(crate) fn key(&self) -> Key {
        (self.scope.clone(), self.log.clone(), self.subjects.clone())
    }

    pub(crate) fn partitions(&self) -> impl Iterator<Item = Position> {
        self.offsets
            .iter()
            .map(|(partition, offset)| Position::in_log(self.source.as_str(), *partition, *offset))
    }

    fn merge(&mut self, newer: Self) {
        if newer.generation > self.generation {
            *self = newer;
        } else if newer.generation == self.generation {
            for (partition, offset) in newer.offsets {
                self.offsets.entry(partition).and_modify(|own| *own = offset.max(*own)).or_insert(offset);
            }
        }
    }
}

pub(crate) type Key = (String, String, Vec<String>);

/// A position, merged from its rows.
#[derive(Debug)]
pub(crate) struct Merged {
    pub(crate) position: LogPosition,
    /// The time since its last write.
    pub(crate) age: Duration,
    numbers: Vec<u64>,
}

pub(crate) async fn read_merged(store: &TimedStore) -> Result<BTreeMap<Key, Merged>, StoreError> {
    let mut all = BTreeMap::new();
    for Row { number, age, value } in POSITIONS.read(store).await? {
        let Some(position) = value else { continue };
        let first = || Merged { position: position.clone(), age, numbers: Vec::new() };
        let merged = all.entry(position.key()).or_insert_with(first);
        merged.position.merge(position);
        merged.age = merged.age.min(age);
        merged.numbers.push(number);
    }
    Ok(all)
}

pub(crate) async fn read(store: &TimedStore) -> Result<Vec<LogPosition>, StoreError> {
    Ok(read_merged(store).await?.into_values().map(|merged| merged.position).collect())
}

/// Stores those offsets of `observed` that are beyond the `stored` ones.
pub(crate) async fn advance(
    store: &TimedStore,
    stored: &BTreeMap<Key, Merged>,
    observed: &[LogPosition],
) -> Result<(), StoreError> {
    let mut has_new_log = false;
    for position in observed {
        let Some(Merged { position: known, numbers, .. }) = stored.get(&position.key()) else {
            POSITIONS.append(store, position).await?;
            has_new_log = true;
            continue;
        };
        let mut merged = known.clone();
        merged.merge(LogPosition { generation: known.generation, ..position.clone() });
        if merged != *known {
            POSITIONS.append(store, &merged).await?;
            POSITIONS.remove(store, numbers).await?;
        }
    }
    if has_new_log { store.trim(POSITIONS.queue(), MAX_ROWS).await } else { Ok(()) }
}

/// Forgets the offsets of the selected logs.
pub(crate) async fn reset(
    store: &TimedStore,
    is_selected: impl Fn(&LogPosition) -> bool,
) -> Result<(), StoreError> {
    for Merged { position, numbers, .. } in read_merged(store).await?.into_values() {
        if is_selected(&position) {
            let generation = position.generation.saturating_add(1);
            POSITIONS
                .append(store, &LogPosition { generation, offsets: BTreeMap::new(), ..position })
                .await?;
            POSITIONS.remove(store, &numbers).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_go_back_only_in_a_new_generation() {
        let at = |generation, offsets: &[(i32, i64)]| LogPosition {
            generation,
            offsets: offsets.iter().copied().collect(),
            ..LogPosition::default()
        };
        let mut merged = at(0, &[(0, 20), (1, 5)]);
        merged.merge(at(0, &[(0, 3), (1, 9), (2, 1)]));
        assert_eq!(merged, at(0, &[(0, 20), (1, 9), (2, 1)]));
        merged.merge(at(1, &[(0, 3)]));
        merged.merge(at(0, &[(0, 30)]));
        assert_eq!(merged, at(1, &[(0, 3)]));
    }
}
