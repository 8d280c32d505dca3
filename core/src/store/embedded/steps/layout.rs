//! The storage format of steps, which is the same in both store formats.
//!
//! A step is encoded whole and split into chunks, one per row. A row's key has these parts, with big-endian numbers:
//! [`STEPS_PREFIX`], the shard, the length-prefixed dedup key, the length-prefixed name, the fencing token, the revision,
//! and the index of the chunk. A step can therefore be replaced or removed even if its value is damaged.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::claim::Fence;
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::store::embedded::chunks::CHUNK_LEN;
use crate::store::embedded::disk::{Disk, Entry, prefix_end};
use crate::store::embedded::encoding::{self, STEPS_PREFIX};
use crate::store::queue::ordered::Rows;
use crate::store::steps::{StepPage, StoredStep};

/// Almost all rows are soon deleted. Shards limit the number of tombstones that one scan of a listing passes.
const SHARDS: u8 = 64;
const ROWS_PER_SCAN: usize = 1024;

/// Returns the prefix of the rows of all steps of `key`.
pub(super) fn key_prefix(key: &DedupKey) -> Vec<u8> {
    let encoded = key.encode();
    let [hash, ..] = xxh3_64(&encoded).to_be_bytes();
    [STEPS_PREFIX, &[hash % SHARDS], &encoding::key_len(key), &encoded].concat()
}

/// Returns the prefix of the rows of one step.
pub(super) fn step_prefix(key: &DedupKey, name: &str) -> Vec<u8> {
    let len = u16::try_from(name.len()).unwrap_or(u16::MAX).to_be_bytes();
    [key_prefix(key).as_slice(), &len, name.as_bytes()].concat()
}

fn dedup_key(row: &[u8]) -> Option<DedupKey> {
    let (len, rest) = row.get(STEPS_PREFIX.len() + 1..)?.split_first_chunk()?;
    DedupKey::decode(rest.get(..usize::from(u16::from_be_bytes(*len)))?)
}

/// Returns the part of a row's key that all chunks of its step share.
fn without_index(row: &[u8]) -> &[u8] {
    row.split_last_chunk::<4>().map_or(row, |(rest, _)| rest)
}

fn fence_and_revision(row: &[u8]) -> Option<(Fence, u32)> {
    let (rest, revision) = without_index(row).split_last_chunk()?;
    Some((Fence::new(u64::from_be_bytes(*rest.last_chunk()?)), u32::from_be_bytes(*revision)))
}

pub(super) fn scan_all(rows: &dyn Rows, prefix: &[u8]) -> Result<Vec<Entry>, StoreError> {
    let mut all = Vec::<Entry>::new();
    loop {
        let page = rows.scan(prefix, all.last().map_or(prefix, |(row, _)| row), ROWS_PER_SCAN)?;
        if page.is_empty() {
            return Ok(all);
        }
        all.extend(page);
    }
}

/// Decodes the steps in consecutive rows. Returns `None` if any is damaged or lacks a chunk.
pub(super) fn decode(rows: &[Entry]) -> Option<Vec<StoredStep>> {
    let join = |chunks: &[Entry]| chunks.iter().map(|(_, chunk)| &**chunk).collect::<Vec<_>>().concat();
    let steps = rows.chunk_by(|(one, _), (other, _)| without_index(one) == without_index(other));
    steps.map(|chunks| encoding::decode(&join(chunks))).collect()
}

/// Stores `step`, unless the stored step of that name is at least as new.
pub(super) fn put(rows: &mut dyn Rows, key: &DedupKey, step: &StoredStep) -> Result<(), StoreError> {
    let prefix = step_prefix(key, &step.name);
    let old = scan_all(rows, &prefix)?;
    if old.iter().any(|(row, _)| fence_and_revision(row) >= Some((step.fence, step.revision))) {
        return Ok(());
    }
    for (row, _) in old {
        rows.set(row.to_vec(), None);
    }
    let fence = step.fence.get().to_be_bytes();
    let revision = step.revision.to_be_bytes();
    for (index, chunk) in (0_u32..).zip(encoding::encode(step)?.chunks(CHUNK_LEN)) {
        rows.set([prefix.as_slice(), &fence, &revision, &index.to_be_bytes()].concat(), Some(chunk.to_vec()));
    }
    Ok(())
}

pub(super) fn remove(rows: &mut dyn Rows, prefix: &[u8], up_to: Fence) -> Result<(), StoreError> {
    for (row, _) in scan_all(rows, prefix)? {
        if fence_and_revision(&row).is_none_or(|(fence, _)| fence <= up_to) {
            rows.set(row.to_vec(), None);
        }
    }
    Ok(())
}

/// Returns up to `limit` keys whose rows sort after `after`.
pub(super) fn list(disk: &dyn Disk, mut after: Bytes, limit: usize) -> Result<StepPage, StoreError> {
    let mut keys = Vec::new();
    for shard in after.get(STEPS_PREFIX.len()).copied().unwrap_or_default()..SHARDS {
        while let page = disk.scan(&[STEPS_PREFIX, &[shard]].concat(), &after, ROWS_PER_SCAN)?
            && let Some((last, _)) = page.last()
        {
            after = last.clone();
            for key in page.iter().filter_map(|(row, _)| dedup_key(row)) {
                if keys.last() != Some(&key) {
                    keys.push(key);
                }
                if keys.len() >= limit {
                    let next = keys.last().and_then(|last| prefix_end(&key_prefix(last))).map(Bytes::from);
                    return Ok(StepPage { keys, next });
                }
            }
        }
    }
    Ok(StepPage { keys, next: None })
}

/// Finds damaged steps in the rows of a store, which it must be given in order.
#[derive(Default)]
pub(in crate::store::embedded) struct StepVerifier(Vec<Entry>);

impl StepVerifier {
    /// Adds a row. If it starts a new step, returns the problem of the previous step.
    pub(in crate::store::embedded) fn add(&mut self, row: &[u8], value: &[u8]) -> Option<String> {
        let continues = self.0.last().is_some_and(|(last, _)| without_index(last) == without_index(row));
        let problem = if continues { None } else { self.finish() };
        self.0.push((Bytes::copy_from_slice(row), Bytes::copy_from_slice(value)));
        problem
    }

    /// Returns the problem of the last step, if it has one.
    pub(in crate::store::embedded) fn finish(&mut self) -> Option<String> {
        let rows = std::mem::take(&mut self.0);
        let Some(key) = dedup_key(&rows.first()?.0) else {
            return Some("a step has a key that cannot be decoded".to_owned());
        };
        decode(&rows).is_none().then(|| format!("a step of {key} cannot be decoded"))
    }
}
