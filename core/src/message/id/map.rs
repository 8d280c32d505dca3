//! A hash map keyed by [`DedupKey`] that reuses the hash cached in each key.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use super::DedupKey;

/// A map from [`DedupKey`] to `V` that does not hash the key's text again.
pub(crate) type KeyMap<V> = HashMap<DedupKey, V, BuildHasherDefault<PassThroughHasher>>;

/// Returns a key's cached hash unchanged. It is not suitable for other key types.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PassThroughHasher(u64);

impl Hasher for PassThroughHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = self.0.rotate_left(8) ^ u64::from(*byte);
        }
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
