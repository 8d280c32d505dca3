//! Looking through a store, every entry of it.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use super::walk::Walk;
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::message::id::{DedupKey, Scope};
use crate::store::embedded::config::EmbeddedConfig;
use crate::store::embedded::engine::Engine;
use crate::store::embedded::open::{Found, read_state, scope_of};
use crate::store::embedded::parts;
use crate::store::embedded::record::{self, Kind};
use crate::store::embedded::{EmbeddedStore, journal};

/// The most findings that are told in words.
const MAX_FINDINGS: usize = 100;

/// What was found in a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verified {
    /// Records of message ids, expired ones that no purge has met included.
    pub records: u64,
    /// Scopes that have any.
    pub scopes: u64,
    /// Entries of the user's trees.
    pub user_entries: u64,
    /// Handlers that ran when the process died, or run.
    pub notes: u64,
    /// Bytes on disk.
    pub bytes_on_disk: Option<u64>,
    /// What is wrong, a sentence each, the first hundred.
    pub findings: Vec<String>,
    /// How much is wrong in all: 0 in a store that is whole.
    pub found: u64,
}

impl<E: Engine> EmbeddedStore<E> {
    /// Reads every entry of the store of `config`, and says what is there and what is wrong: what can't be read
    /// or decoded, counts that are off, records that no purge would ever meet, batches that are missing.
    ///
    /// It takes about 50 bytes of memory a record, and changes nothing of the store's. What every opening does is done
    /// here too: what is in the log goes into the database, and what sled does to damaged files is in the words of
    /// [`SledStore`](crate::SledStore). Nobody may have the store open.
    /// Blocks.
    ///
    /// # Errors
    /// When there is no store of this engine, or it is open elsewhere or can't be opened at all.
    pub fn verify(config: &EmbeddedConfig<E>) -> Result<Verified, StoreError> {
        let (disk, damage) = super::open(config)?;
        let mut look = Look::default();
        damage.iter().for_each(|damage| look.finding(damage.message().to_owned()));
        let state = match read_state(&*disk) {
            Ok(Found::Ours(state)) => Some(state),
            Ok(Found::Nothing | Found::Other) => {
                look.finding(
                    "its format, or what it knows of itself, is missing or not known here".to_owned(),
                );
                None
            }
            Err(error) => {
                look.finding(format!("what it knows of itself can't be read: {error}"));
                None
            }
        };
        match journal::look(&config.base.path) {
            Ok(noted) => {
                look.report.notes = noted.started.len() as u64;
                if let Some(state) = state.filter(|state| state.batch < noted.batch) {
                    let (known, last) = (state.batch, noted.batch);
                    look.finding(format!("batch {last} was durable, and the last one there is {known}"));
                }
            }
            Err(error) => look.finding(error.to_string()),
        }
        let mut walk = Walk::new(&*disk);
        while let Some(page) = walk.page() {
            page.iter().for_each(|(key, value)| look.at(key, value));
        }
        if walk.cut_off {
            look.finding("from some place on nothing can be read".to_owned());
        }
        for error in &walk.gaps {
            look.finding(format!("a part can't be read: {error}"));
        }
        let mut report = look.end();
        report.bytes_on_disk = disk.size();
        Ok(report)
    }
}

#[derive(Default)]
struct Look {
    report: Verified,
    hasher: RandomState,
    /// By the hash of its key: when a record ends, and until when it is listed.
    ends: HashMap<u64, Timestamp>,
    listed: HashMap<u64, Timestamp>,
    /// How many parts of its result a record has, less those that were met.
    parts: HashMap<u64, i64>,
    counted: HashMap<Scope, u64>,
    there: HashMap<Scope, u64>,
}

impl Look {
    fn finding(&mut self, words: String) {
        self.report.found += 1;
        if self.report.findings.len() < MAX_FINDINGS {
            self.report.findings.push(words);
        }
    }

    fn at(&mut self, key: &[u8], value: &[u8]) {
        match record::kind(key) {
            Kind::Record(bytes) => {
                let Some(key) = DedupKey::decode(bytes) else {
                    return self.finding("a record has a key that can't be decoded".to_owned());
                };
                self.report.records += 1;
                *self.there.entry(key.scope().clone()).or_default() += 1;
                match parts::decode(value) {
                    Some((record, parts)) => {
                        let hash = self.hasher.hash_one(&key);
                        if !record.is_accepted() {
                            self.ends.insert(hash, record.expires_at);
                        }
                        if parts > 0 {
                            *self.parts.entry(hash).or_default() += i64::from(parts);
                        }
                    }
                    None => self.finding(format!("the record of {key} can't be decoded")),
                }
            }
            Kind::Part(part) => match part.split_last().and_then(|(_, key)| DedupKey::decode(key)) {
                Some(key) => *self.parts.entry(self.hasher.hash_one(&key)).or_default() -= 1,
                None => self.finding("a part of a result has a key that can't be decoded".to_owned()),
            },
            Kind::Expiry => match (record::due_at(key), record::listed(value)) {
                (Some(due), Some(keys)) => {
                    for key in keys {
                        let listed = self.listed.entry(self.hasher.hash_one(&key)).or_insert(due);
                        *listed = due.max(*listed);
                    }
                }
                _ => self.finding("a list of records that end can't be decoded".to_owned()),
            },
            Kind::Count(scope) => match (scope_of(scope), record::decode(value)) {
                (Some(scope), Some(count)) => {
                    self.counted.insert(scope, count);
                }
                _ => self.finding("the number of a scope's records can't be decoded".to_owned()),
            },
            Kind::User(_) => self.report.user_entries += 1,
            Kind::Appended(_) | Kind::Queue(_) | Kind::Ours => {}
            Kind::Unknown => self.finding("an entry is not known here".to_owned()),
        }
    }

    fn end(mut self) -> Verified {
        let unlisted =
            self.ends.iter().filter(|(key, ends)| self.listed.get(key).is_none_or(|due| due < ends));
        let unlisted = unlisted.count();
        if unlisted > 0 {
            self.finding(format!("no purge would ever meet {unlisted} of the records"));
        }
        let broken = self.parts.values().filter(|missing| **missing != 0).count();
        if broken > 0 {
            self.finding(format!("{broken} results have parts that are missing, or too many"));
        }
        self.report.scopes = self.there.len() as u64;
        let (there, counted) = (std::mem::take(&mut self.there), std::mem::take(&mut self.counted));
        for (scope, count) in &there {
            let said = counted.get(scope).copied().unwrap_or_default();
            if said != *count {
                self.finding(format!("{scope} has {count} records, and counts {said}"));
            }
        }
        for (scope, said) in counted.iter().filter(|(scope, _)| !there.contains_key(*scope)) {
            self.finding(format!("{scope} has no records, and counts {said}"));
        }
        self.report
    }
}
