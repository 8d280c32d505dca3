//! Checks every entry of a closed store for damage and inconsistencies.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use super::scanner::Scanner;
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::message::id::{DedupKey, Scope};
use crate::store::embedded::chunks;
use crate::store::embedded::config::EmbeddedConfig;
use crate::store::embedded::encoding::{self, KeyKind};
use crate::store::embedded::engine::Engine;
use crate::store::embedded::open::{MetadataLookup, decode_scope, read_metadata};
use crate::store::embedded::steps::StepVerifier;
use crate::store::embedded::{EmbeddedStore, StoreFormat, journal, periods};

/// The maximum number of problems that are described individually.
const MAX_FINDINGS: usize = 100;

/// The report of [`EmbeddedStore::verify`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verified {
    /// The store's format, if its metadata is readable.
    pub format: Option<StoreFormat>,
    /// The number of message records, including expired records that have not been purged yet.
    pub records: u64,
    /// The number of scopes that have records.
    pub scopes: u64,
    /// The number of entries in the trees that handlers write to.
    pub user_entries: u64,
    /// The number of start markers ("notes"): handlers that had started but not finished when the store was last
    /// open.
    pub notes: u64,
    /// The size on disk in bytes, if it is known.
    pub bytes_on_disk: Option<u64>,
    /// A description of each of the first 100 problems.
    pub findings: Vec<String>,
    /// The total number of problems, which is 0 for an intact store.
    pub found: u64,
}

impl<E: Engine> EmbeddedStore<E> {
    /// Reads every entry of the store at `config`, and reports its contents and any problems: unreadable or
    /// undecodable entries, wrong key counts, records that are missing from the expiry index, and missing batches.
    ///
    /// This needs about 50 bytes of memory per record, and does not change the store's contents. As when a store is
    /// opened, the write-ahead log is replayed into the database, and sled may modify damaged files as described for
    /// [`SledStore`](crate::SledStore). The store must not be open. This function blocks.
    ///
    /// # Errors
    /// Returns an error if the directory has no store of this engine, or if the store is open elsewhere or cannot be
    /// opened.
    pub fn verify(config: &EmbeddedConfig<E>) -> Result<Verified, StoreError> {
        let (disk, log_error) = super::open(config)?;
        let mut verifier = Verifier::default();
        log_error.iter().for_each(|log_error| verifier.add_finding(log_error.message().to_owned()));
        let metadata = match read_metadata(&*disk) {
            Ok(MetadataLookup::Valid(format, metadata)) => {
                verifier.report.format = Some(format);
                Some(metadata)
            }
            Ok(MetadataLookup::Empty | MetadataLookup::UnknownFormat) => {
                verifier.add_finding(
                    "the store's format version or metadata is missing or not recognized".to_owned(),
                );
                None
            }
            Err(error) => {
                verifier.add_finding(format!("the store's metadata cannot be read: {error}"));
                None
            }
        };
        match journal::read_only(&config.base.path) {
            Ok(journaled) => {
                verifier.report.notes = journaled.started.len() as u64;
                if let Some(metadata) = metadata.filter(|metadata| metadata.batch < journaled.batch) {
                    let known = metadata.batch;
                    let last = journaled.batch;
                    verifier.add_finding(format!(
                        "batch {last} was durable, but the database ends at batch {known}"
                    ));
                }
            }
            Err(error) => verifier.add_finding(error.to_string()),
        }
        if verifier.report.format.is_some_and(periods::applies::<E>) {
            verifier.horizon = Some(periods::read_horizon(&*disk).unwrap_or_else(|error| {
                verifier.add_finding(error.message().to_owned());
                Timestamp::from_micros(0)
            }));
        }
        let mut scanner = Scanner::new(&*disk);
        while let Some(page) = scanner.page() {
            page.iter().for_each(|(key, value)| verifier.check_entry(key, value));
        }
        if scanner.gave_up {
            verifier.add_finding("the rest of the database is unreadable".to_owned());
        }
        for error in &scanner.gaps {
            verifier.add_finding(format!("a range of the database cannot be read: {error}"));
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
    /// The expiry time of each record, by the hash of its key.
    expires_at: HashMap<u64, Timestamp>,
    /// The latest time under which each record appears in the expiry index, by the hash of its key.
    indexed_at: HashMap<u64, Timestamp>,
    /// The number of chunks that each record expects, minus the number of chunks found.
    chunks: HashMap<u64, i64>,
    /// The horizon, if the store counts records by [period](periods).
    horizon: Option<Timestamp>,
    /// The stored count of each period after the horizon, minus the number of records found.
    periods: HashMap<(Timestamp, Scope), i128>,
    steps: StepVerifier,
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
                let Some(key) = encoding::decode_key(bytes) else {
                    return self.add_finding("a record has a key that cannot be decoded".to_owned());
                };
                let period = self.horizon.and(periods::of(value));
                match period {
                    Some(_) if period <= self.horizon => return,
                    Some(period) => *self.periods.entry((period, key.scope().clone())).or_default() -= 1,
                    None => {}
                }
                self.report.records += 1;
                *self.actual_counts.entry(key.scope().clone()).or_default() += 1;
                match chunks::decode(value) {
                    Some((record, chunks)) => {
                        let hash = self.hasher.hash_one(&key);
                        if period.is_none() && !record.is_accepted() {
                            self.expires_at.insert(hash, record.expires_at);
                        }
                        if chunks > 0 {
                            *self.chunks.entry(hash).or_default() += i64::from(chunks);
                        }
                    }
                    None => self.add_finding(format!("the record of {key} cannot be decoded")),
                }
            }
            KeyKind::Chunk(chunk) => match chunk.split_last().and_then(|(_, key)| DedupKey::decode(key)) {
                Some(key) => *self.chunks.entry(self.hasher.hash_one(&key)).or_default() -= 1,
                None => self.add_finding("a chunk of a result has a key that cannot be decoded".to_owned()),
            },
            KeyKind::Expiry => match (encoding::due_at(key), encoding::decode_list(value)) {
                (Some(due), Some(keys)) => {
                    for key in keys {
                        let indexed_at = self.indexed_at.entry(self.hasher.hash_one(&key)).or_insert(due);
                        *indexed_at = due.max(*indexed_at);
                    }
                }
                _ => self.add_finding("a list in the expiry index cannot be decoded".to_owned()),
            },
            KeyKind::Count(scope) => match (decode_scope(scope), encoding::decode(value)) {
                (Some(scope), Some(count)) => {
                    self.stored_counts.insert(scope, count);
                }
                _ => self.add_finding("the record count of a scope cannot be decoded".to_owned()),
            },
            KeyKind::Period => match periods::decode(key, value) {
                // These records are gone, but the next purge has yet to subtract them from the stored count.
                Some((period, scope, count)) if Some(period) <= self.horizon => {
                    let actual = self.actual_counts.entry(scope).or_default();
                    *actual = actual.saturating_add(count);
                }
                Some((period, scope, count)) => {
                    *self.periods.entry((period, scope)).or_default() += i128::from(count)
                }
                None => self.add_finding("a count of expiring records cannot be decoded".to_owned()),
            },
            KeyKind::User(_) => self.report.user_entries += 1,
            KeyKind::Appended(_) if key.starts_with(encoding::STEPS_PREFIX) => {
                if let Some(problem) = self.steps.add(key, value) {
                    self.add_finding(problem);
                }
            }
            KeyKind::Appended(_) | KeyKind::Queue(_) | KeyKind::Metadata => {}
            KeyKind::Unknown => self.add_finding("an entry is of an unknown kind".to_owned()),
        }
    }

    fn finish(mut self) -> Verified {
        if let Some(problem) = self.steps.finish() {
            self.add_finding(problem);
        }
        let unlisted = self
            .expires_at
            .iter()
            .filter(|(key, expires_at)| self.indexed_at.get(key).is_none_or(|due| due < expires_at));
        let unlisted = unlisted.count();
        if unlisted > 0 {
            self.add_finding(format!(
                "{unlisted} records are missing from the expiry index and would never be purged"
            ));
        }
        let miscounted = self.periods.values().filter(|difference| **difference != 0).count();
        if miscounted > 0 {
            self.add_finding(format!("{miscounted} counts of expiring records are wrong"));
        }
        let broken = self.chunks.values().filter(|missing| **missing != 0).count();
        if broken > 0 {
            self.add_finding(format!("{broken} results have missing or extra chunks"));
        }
        self.report.scopes = self.actual_counts.len() as u64;
        let actual_counts = std::mem::take(&mut self.actual_counts);
        let stored_counts = std::mem::take(&mut self.stored_counts);
        for (scope, count) in &actual_counts {
            let stored = stored_counts.get(scope).copied().unwrap_or_default();
            if stored != *count {
                self.add_finding(format!("{scope} has {count} records, but its stored count is {stored}"));
            }
        }
        for (scope, stored) in stored_counts.iter().filter(|(scope, _)| !actual_counts.contains_key(*scope)) {
            self.add_finding(format!("{scope} has no records, but its stored count is {stored}"));
        }
        self.report
    }
}
