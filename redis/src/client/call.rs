//! The keys and arguments of a script call, and its reply.

use redis::Value;

use crate::scripts::Script;

/// The initial buffer size, which fits a claim or a completion with a short result.
const USUAL_BYTES: usize = 256;

/// One call of a script. It has at least one key, and all its keys are in the same slot.
pub(crate) struct Call {
    pub(crate) script: &'static Script,
    /// Whether the reply waits until the call's writes are as durable as the store is configured to make them.
    pub(crate) is_durable: bool,
    pub(super) key_count: usize,
    /// The keys and arguments in one allocation, each preceded by its kind and its length.
    parts: Vec<u8>,
}

pub(crate) struct Reply {
    /// The server's time, in microseconds.
    pub(crate) now: u64,
    /// Everything that this server wrote before this time is durable.
    pub(crate) durable_before: u64,
    pub(crate) values: Vec<Value>,
}

impl Call {
    pub(crate) fn new(script: &'static Script, is_durable: bool) -> Self {
        Self { script, is_durable, key_count: 0, parts: Vec::with_capacity(USUAL_BYTES) }
    }

    pub(crate) fn put_key(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        self.key_count += 1;
        self.put(true, write);
    }

    pub(crate) fn put_argument(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        self.put(false, write);
    }

    pub(crate) fn key(&mut self, key: impl AsRef<[u8]>) {
        self.put_key(|bytes| bytes.extend_from_slice(key.as_ref()));
    }

    pub(crate) fn argument(&mut self, argument: impl AsRef<[u8]>) {
        self.put_argument(|bytes| bytes.extend_from_slice(argument.as_ref()));
    }

    fn put(&mut self, is_key: bool, write: impl FnOnce(&mut Vec<u8>)) {
        self.parts.push(is_key.into());
        self.parts.extend_from_slice(&0_usize.to_ne_bytes());
        let start = self.parts.len();
        write(&mut self.parts);
        let (before, part) = self.parts.split_at_mut(start);
        if let Some(len) = before.last_chunk_mut() {
            *len = part.len().to_ne_bytes();
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.parts().filter_map(|(is_key, part)| is_key.then_some(part))
    }

    pub(super) fn arguments(&self) -> impl Iterator<Item = &[u8]> {
        self.parts().filter_map(|(is_key, part)| (!is_key).then_some(part))
    }

    pub(super) const fn bytes(&self) -> usize {
        self.parts.len()
    }

    fn parts(&self) -> impl Iterator<Item = (bool, &[u8])> {
        let mut left = self.parts.as_slice();
        std::iter::from_fn(move || {
            let (kind, rest) = left.split_first()?;
            let (len, rest) = rest.split_first_chunk()?;
            let part;
            (part, left) = rest.split_at_checked(usize::from_ne_bytes(*len))?;
            Some((*kind == 1, part))
        })
    }
}
