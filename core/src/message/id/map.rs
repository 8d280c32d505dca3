//! Maps whose keys are hashed already.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use super::DedupKey;

/// A map by key, which does not hash again what a key has hashed.
pub(crate) type KeyMap<V> = HashMap<DedupKey, V, BuildHasherDefault<PassThroughHasher>>;

/// Takes a key's hash as it is. It is of no use for anything else.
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
