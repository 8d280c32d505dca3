//! The fences that a store gives out.
//!
//! The upper 24 bits count the openings, and are synced at open. The lower 40 are a counter.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::claim::Fence;
use crate::error::{StoreError, StoreErrorKind};

/// The fences of one opening: its number in the upper 24 bits, a counter in the lower 40.
#[derive(Debug)]
pub(super) struct FenceAllocator {
    epoch: u64,
    issued: AtomicU64,
}

const COUNTER_BITS: u32 = 40;
pub(super) const MAX_EPOCH: u64 = (1 << (u64::BITS - COUNTER_BITS)) - 1;

impl FenceAllocator {
    pub(super) const fn new(epoch: u64) -> Self {
        Self { epoch, issued: AtomicU64::new(0) }
    }

    #[cfg(test)]
    pub(super) const fn after(epoch: u64, issued: u64) -> Self {
        Self { epoch, issued: AtomicU64::new(issued) }
    }

    pub(super) fn next(&self) -> Result<Fence, StoreError> {
        let number = self.issued.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        if number >> COUNTER_BITS != 0 {
            // Far from wrapping: that would take another 2^64 calls.
            let message = "the fences of this opening are used up: 2^40 claims";
            return Err(StoreError::new(StoreErrorKind::Poisoned, message));
        }
        Ok(Fence::new(self.epoch << COUNTER_BITS | number))
    }
}
