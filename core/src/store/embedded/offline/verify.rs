//! Looking through a store, every entry of it.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use super::scanner::Scanner;
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::message::id::{DedupKey, Scope};
use crate::store::embedded::config::EmbeddedConfig;
use crate::store::embedded::engine::Engine;
use crate::store::embedded::open::{MetadataLookup, read_metadata, decode_scope};
use crate::store::embedded::chunks;
use crate::store::embedded::encoding::{self, KeyKind};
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
        let mut verifier = Verifier::default();
        damage.iter().for_each(|damage| verifier.add_finding(damage.message().to_owned()));
        let metadata = match read_metadata(&*disk) {
            Ok(MetadataLookup::Valid(metadata)) => Some(metadata),
            Ok(MetadataLookup::Empty | MetadataLookup::UnknownFormat) => {
                verifier.add_finding(
                    "its format, or what it knows of itself, is missing or not known here".to_owned(),
                );
                None
            }
            Err(error) => {
                verifier.add_finding(format!("what it knows of itself can't be read: {error}"));
                None
            }
        };
        match journal::read_only(&config.base.path) {
            Ok(journaled) => {
                verifier.report.notes = journaled.started.len() as u64;
                if let Some(metadata) = metadata.filter(|metadata| metadata.batch < journaled.batch) {
                    let (known, last) = (metadata.batch, journaled.batch);
                    verifier.add_finding(format!("batch {last} was durable, and the last one there is {known}"));
                }
            }
            Err(error) => verifier.add_finding(error.to_string()),
        }
        let mut scanner = Scanner::new(&*disk);
        while let Some(page) = scanner.page() {
            page.iter().for_each(|(key, value)| verifier.check_entry(key, value));
        }
        if scanner.gave_up {
            verifier.add_finding("from some place on nothing can be read".to_owned());
        }
        for error in &scanner.gaps {
            verifier.add_finding(format!("a part can't be read: {error}"));
        }
        let mut report = verifier.finish();
        report.bytes_on_disk = disk.size();
        Ok(report)
    }
}

#[derive(Default)]
struct Verifier {
    report: Verified,
    hasher: RandomState,
    /// By the hash of its key: when a record ends, and until when it is listed.
    expires_at: HashMap<u64, Timestamp>,
    listed: HashMap<u64, Timestamp>,
    /// How many parts of its result a record has, less those that were met.
    chunks: HashMap<u64, i64>,
    stored_counts: HashMap<Scope, u64>,
    actual_counts: HashMap<Scope, u64>,
}

impl Verifier {
    fn add_finding(&mut self, message: String) {
        self.report.found += 1;
        if self.report.findings.len() < MAX_FINDINGS {
            self.report.findings.push(message);
        }
    }

    fn check_entry(&mut self, key: &[u8], value: &[u8]) {
        match encoding::kind(key) {
            KeyKind::Record(bytes) => {
                let Some(key) = DedupKey::decode(bytes) else {
                    return self.add_finding("a record has a key that can't be decoded".to_owned());
                };
                self.report.records += 1;
                *self.actual_counts.entry(key.scope().clone()).or_default() += 1;
                match chunks::decode(value) {
                    Some((record, chunks)) => {
                        let hash = self.hasher.hash_one(&key);
                        if !record.is_accepted() {
                            self.expires_at.insert(hash, record.expires_at);
                        }
                        if chunks > 0 {
                            *self.chunks.entry(hash).or_default() += i64::from(chunks);
                        }
                    }
                    None => self.add_finding(format!("the record of {key} can't be decoded")),
                }
            }
            KeyKind::Chunk(chunk) => match chunk.split_last().and_then(|(_, key)| DedupKey::decode(key)) {
                Some(key) => *self.chunks.entry(self.hasher.hash_one(&key)).or_default() -= 1,
                None => self.add_finding("a part of a result has a key that can't be decoded".to_owned()),
            },
            KeyKind::Expiry => match (encoding::due_at(key), encoding::decode_list(value)) {
                (Some(due), Some(keys)) => {
                    for key in keys {
                        let listed = self.listed.entry(self.hasher.hash_one(&key)).or_insert(due);
                        *listed = due.max(*listed);
                    }
                }
                _ => self.add_finding("a list of records that end can't be decoded".to_owned()),
            },
            KeyKind::Count(scope) => match (decode_scope(scope), encoding::decode(value)) {
                (Some(scope), Some(count)) => {
                    self.stored_counts.insert(scope, count);
                }
                _ => self.add_finding("the number of a scope's records can't be decoded".to_owned()),
            },
            KeyKind::User(_) => self.report.user_entries += 1,
            KeyKind::Appended(_) | KeyKind::Queue(_) | KeyKind::Metadata => {}
            KeyKind::Unknown => self.add_finding("an entry is not known here".to_owned()),
        }
    }

    fn finish(mut self) -> Verified {
        let unlisted =
            self.expires_at.iter().filter(|(key, expires_at)| self.listed.get(key).is_none_or(|due| due < expires_at));
        let unlisted = unlisted.count();
        if unlisted > 0 {
            self.add_finding(format!("no purge would ever meet {unlisted} of the records"));
        }
        let broken = self.chunks.values().filter(|missing| **missing != 0).count();
        if broken > 0 {
            self.add_finding(format!("{broken} results have parts that are missing, or too many"));
        }
        self.report.scopes = self.actual_counts.len() as u64;
        let (actual_counts, stored_counts) = (std::mem::take(&mut self.actual_counts), std::mem::take(&mut self.stored_counts));
        for (scope, count) in &actual_counts {
            let stored = stored_counts.get(scope).copied().unwrap_or_default();
            if stored != *count {
                self.add_finding(format!("{scope} has {count} records, and counts {stored}"));
            }
        }
        for (scope, stored) in stored_counts.iter().filter(|(scope, _)| !actual_counts.contains_key(*scope)) {
            self.add_finding(format!("{scope} has no records, and counts {stored}"));
        }
        self.report
    }
}
