//! Allocates the fencing tokens of an embedded store.
//!
//! The upper 24 bits of a token are the epoch, which is incremented and synced each time the store is opened. The
//! lower 40 bits are an in-memory counter. Tokens therefore increase across restarts without a write per token.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::claim::Fence;
use crate::error::{StoreError, StoreErrorKind};

/// Allocates the fencing tokens of one epoch.
#[derive(Debug)]
pub(super) struct FenceAllocator {
    epoch: u64,
    issued: AtomicU64,
}

pub(super) const COUNTER_BITS: u32 = 40;
pub(super) const MAX_EPOCH: u64 = (1 << (u64::BITS - COUNTER_BITS)) - 1;

impl FenceAllocator {
    pub(super) const fn new(epoch: u64) -> Self {
        Self { epoch, issued: AtomicU64::new(0) }
    }

    /// Creates an allocator that has already issued this many tokens.
    #[cfg(test)]
    pub(super) const fn after(epoch: u64, issued: u64) -> Self {
        Self { epoch, issued: AtomicU64::new(issued) }
    }

    pub(super) fn next(&self) -> Result<Fence, StoreError> {
        let number = self.issued.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        if number >> COUNTER_BITS != 0 {
            // Failed calls keep incrementing the counter, but it would take about 2^64 calls to wrap around.
            let message = "the store has run out of fencing tokens after 2^40 claims since it was opened";
            return Err(StoreError::new(StoreErrorKind::Poisoned, message));
        }
        Ok(Fence::new(self.epoch << COUNTER_BITS | number))
    }
}
