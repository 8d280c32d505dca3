//! Drops expired records during compaction, and estimates how much of the tree is still needed.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use fjall::Keyspace;
use fjall::compaction::filter::{
    CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
};

use crate::clock::Timestamp;
use crate::store::embedded::encoding::{self, HORIZON_KEY, RECORD};
use crate::store::embedded::periods;

/// The first four bytes of the record keys that have a [hash prefix](encoding::hash_prefixed), as numbers.
const FIRST_HASH: u32 = u32::from_be_bytes([RECORD, 0x80, 0, 0]);
const END_OF_HASHES: u32 = u32::from_be_bytes([RECORD + 1, 0, 0, 0]);
/// An estimate samples this many records at the start of each slice of the hashes. Its error is about 1 %.
const SAMPLE_LEN: usize = 256;
const SLICES: u32 = 32;
/// The approximate size of an entry's lengths and sequence number, and of its share of the filter and the index.
const ENTRY_OVERHEAD: usize = 9;

/// The compaction filter, which drops the records behind the [horizon](periods). Clones share their state.
#[derive(Clone, Default)]
pub(super) struct ExpiryFilter {
    horizon: Arc<AtomicU64>,
    cancelled: Arc<AtomicBool>,
}

impl ExpiryFilter {
    /// Takes the horizon from the tables. A horizon that is only in the write-ahead log may not survive a power loss.
    pub(super) fn refresh(&self, keyspace: &Keyspace) -> fjall::Result<()> {
        let horizon = keyspace.get(HORIZON_KEY)?.and_then(|value| encoding::decode(&value));
        self.horizon.store(horizon.map_or(0, Timestamp::as_micros), Ordering::Relaxed);
        Ok(())
    }

    /// Makes the running compaction fail, which leaves the tree unchanged.
    pub(super) fn cancel(&self) {
        self.cancelled.store(true, Ordering::Relaxed);
    }

    fn drops(&self, key: &[u8], value: &[u8]) -> bool {
        key.first() == Some(&RECORD)
            && periods::of(value).is_some_and(|end| end.as_micros() <= self.horizon.load(Ordering::Relaxed))
    }

    /// Estimates the size of the tree after a rewrite. Records are sampled, and all other entries are read. Returns
    /// `None` if `give_up`, which is given the size so far, returns `true`.
    pub(super) fn live_bytes(
        &self,
        keyspace: &Keyspace,
        give_up: impl Fn(u64) -> bool,
    ) -> fjall::Result<Option<u64>> {
        let mut previous = Vec::new();
        let mut size_of = |key: &[u8], value: &[u8]| {
            let shared = key.iter().zip(&previous).take_while(|(one, other)| one == other).count();
            key.clone_into(&mut previous);
            if self.drops(key, value) {
                0
            } else {
                (key.len() - shared + value.len() + ENTRY_OVERHEAD) as u64
            }
        };
        let mut total = 0;
        let width = (END_OF_HASHES - FIRST_HASH) / SLICES;
        for start in (0..SLICES).map(|slice| FIRST_HASH + slice * width) {
            let mut bytes = 0;
            let mut sampled = width;
            for (index, entry) in
                keyspace.range(start.to_be_bytes()..(start + width).to_be_bytes()).enumerate()
            {
                let (key, value) = entry.into_inner()?;
                let offset = key.first_chunk().map_or(0, |hash| u32::from_be_bytes(*hash) - start);
                if offset >= sampled {
                    break;
                }
                if index == SAMPLE_LEN {
                    sampled = offset + 1;
                }
                bytes += size_of(&key, &value);
            }
            total += bytes * u64::from(width) / u64::from(sampled);
        }
        let others = keyspace.range(..FIRST_HASH.to_be_bytes()).chain(keyspace.range([RECORD + 1]..));
        for (index, entry) in others.enumerate() {
            if index.is_multiple_of(SAMPLE_LEN) && give_up(total) {
                return Ok(None);
            }
            let (key, value) = entry.into_inner()?;
            total += size_of(&key, &value);
        }
        Ok((!give_up(total)).then_some(total))
    }
}

impl Factory for ExpiryFilter {
    fn name(&self) -> &'static str {
        "expiry"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(self.clone())
    }
}

impl CompactionFilter for ExpiryFilter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        if self.cancelled.load(Ordering::Relaxed) {
            return Err(io::Error::other("the store is closing").into());
        }
        // `Remove` leaves a tombstone until the last level, so an older version of the record cannot reappear.
        Ok(if self.drops(item.key(), &item.value()?) { Verdict::Remove } else { Verdict::Keep })
    }
}
