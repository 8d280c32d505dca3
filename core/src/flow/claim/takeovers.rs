//! Tells the takeover of an expired lease from the later retries of the same message.
//!
//! A [`Claim`] says how often its key was interrupted, but not whether this claim found the expired lease. So each flow
//! remembers the interruptions that it has counted.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use crate::claim::{Claim, Fence};

const MAX_REMEMBERED: usize = 16_384;

/// The generation, key hash and number of each counted interruption. The oldest generation is forgotten first.
#[derive(Debug, Default)]
pub(crate) struct Takeovers(Mutex<BTreeSet<(Fence, u64, u32)>>);

impl Takeovers {
    /// Returns whether `claim` is this flow's first since its key was last interrupted.
    pub(in crate::flow) fn record(&self, claim: &Claim) -> bool {
        if !claim.interrupted {
            return false;
        }
        let mut counted = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_new = counted.insert((claim.generation, claim.key.hash(), claim.counters.interruptions));
        if counted.len() > MAX_REMEMBERED {
            counted.pop_first();
        }
        is_new
    }
}
