//! The names of a store's Redis keys, and their hash slots in a Cluster.

use std::sync::LazyLock;

use einmal::store::RecordQuery;
use einmal::{DedupKey, MAX_LEN, MessageId, Scope};

use crate::config::Placement;

const SLOTS: u16 = 16384;
/// The number of marker keys that are spread over a Cluster, so that every node has some.
const MARKERS: usize = 64;

/// For each slot, the lowest number whose decimal digits hash to it. Stored key names depend on these numbers.
static SLOT_TAGS: LazyLock<Vec<u32>> = LazyLock::new(|| {
    let mut tags = vec![0; usize::from(SLOTS)];
    for number in (0..110_000_u32).rev() {
        if let Some(tag) = tags.get_mut(usize::from(slot(itoa::Buffer::new().format(number).as_bytes()))) {
            *tag = number;
        }
    }
    tags
});

#[derive(Clone, Debug)]
pub(crate) struct Keys {
    /// The start of every key. `{prefix}:` puts all keys into one slot, and `prefix:` spreads them.
    start: String,
    pub(crate) placement: Placement,
}

impl Keys {
    pub(crate) fn new(prefix: &str, placement: Placement) -> Self {
        let start =
            if placement == Placement::OneNode { format!("{{{prefix}}}:") } else { format!("{prefix}:") };
        Self { start, placement }
    }

    /// Appends the name of a record. It includes the scope's length, so distinct keys never collide. Only record
    /// names have a digit after the prefix.
    pub(crate) fn put_record(&self, key: &DedupKey, name: &mut Vec<u8>) {
        let scope = key.scope().as_str();
        let id = key.id().as_str();
        for part in [&self.start, itoa::Buffer::new().format(scope.len()), ":", scope, ":", id] {
            name.extend_from_slice(part.as_bytes());
        }
    }

    pub(crate) fn record(&self, key: &DedupKey) -> Vec<u8> {
        let mut name = Vec::new();
        self.put_record(key, &mut name);
        name
    }

    /// Returns the `SCAN` pattern for all records.
    pub(crate) fn all_records(&self) -> String {
        format!("{}[0-9]*", self.start)
    }

    /// Returns the `SCAN` pattern for the query's scope or ID. It may match other records too.
    pub(crate) fn scan_pattern(&self, query: &RecordQuery) -> String {
        // Escape the backslash first, or the backslashes added for the other characters would be doubled.
        let escape = |text: &str| {
            ['\\', '*', '?', '[']
                .iter()
                .fold(text.to_owned(), |text, sign| text.replace(*sign, &format!("\\{sign}")))
        };
        match (query.scope.as_ref().map(Scope::as_str), &query.id) {
            (Some(scope), _) => format!("{}{}:{}:*", self.start, scope.len(), escape(scope)),
            (None, Some(id)) => format!("{}:{}", self.all_records(), escape(id.as_str())),
            (None, None) => self.all_records(),
        }
    }

    pub(crate) fn parse_record_name(&self, name: &[u8]) -> Option<DedupKey> {
        let (len, rest) = std::str::from_utf8(name).ok()?.strip_prefix(&self.start)?.split_once(':')?;
        let (scope, id) = rest.split_at_checked(len.parse().ok()?)?;
        let (prefix, scope) = scope.split_at(scope.ceil_char_boundary(scope.len().saturating_sub(MAX_LEN)));
        let scope = if prefix.is_empty() { Scope::new(scope) } else { Scope::with_prefix(prefix, scope) };
        Some(DedupKey::new(scope.ok()?, MessageId::new(id.strip_prefix(':')?).ok()?))
    }

    /// Returns the name of a key's steps, which is in the slot of its record. The record's name can't be the hash tag,
    /// because an ID may contain braces.
    pub(crate) fn steps(&self, key: &DedupKey) -> Vec<u8> {
        let record = self.record(key);
        let start = match self.placement {
            Placement::OneNode => self.named("steps:"),
            Placement::ById => {
                let tag = SLOT_TAGS.get(usize::from(slot(&record))).unwrap_or(&0);
                self.named(&format!("steps:{{{tag}}}"))
            }
        };
        [start.into_bytes(), record].concat()
    }

    /// Reverses [`steps`](Self::steps) for `Placement::ById`.
    pub(crate) fn parse_steps_name(&self, name: &[u8]) -> Option<DedupKey> {
        self.parse_record_name(name.splitn(2, |byte| *byte == b'}').nth(1)?)
    }

    /// Returns the marker keys, which never expire. If a marker is missing, the records on its server are lost too.
    pub(crate) fn markers(&self) -> Vec<String> {
        match self.placement {
            Placement::OneNode => vec![self.named("mark")],
            Placement::ById => (0..MARKERS).map(|number| self.named(&format!("mark:{number}"))).collect(),
        }
    }

    /// Generates random key names for the receipt that stores one call's reply. The caller picks a name in the call's
    /// hash slot, which with `Placement::ById` is one name in 16,384.
    pub(crate) fn receipts(&self) -> impl Iterator<Item = Vec<u8>> {
        std::iter::repeat_with(|| self.named(&format!("receipt:{:x}", rand::random::<u128>())).into_bytes())
    }

    pub(crate) fn named(&self, name: &str) -> String {
        format!("{}{name}", self.start)
    }
}

/// Computes a key's hash slot as Redis Cluster does, using only the hash tag between the first braces if there is
/// one.
pub(crate) fn slot(key: &[u8]) -> u16 {
    let after_open = key.iter().position(|byte| *byte == b'{').and_then(|open| key.get(open + 1..));
    let tag = after_open.and_then(|rest| rest.get(..rest.iter().position(|byte| *byte == b'}')?));
    crc16::State::<crc16::XMODEM>::calculate(tag.filter(|tag| !tag.is_empty()).unwrap_or(key)) % SLOTS
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The examples come from the Redis Cluster specification.
    #[test]
    fn slots_match_the_cluster_specification() {
        assert_eq!(slot(b"123456789"), 0x31c3);
        assert_eq!(slot(b"foo{bar}{zap}"), slot(b"bar"));
        assert_eq!(slot(b"foo{{bar}}zap"), slot(b"{bar"));
        assert_ne!(slot(b"foo{}{bar}"), slot(b"bar"));
    }

    #[test]
    fn every_slot_has_a_stable_tag() {
        assert!(SLOT_TAGS.iter().map(|tag| slot(tag.to_string().as_bytes())).eq(0..SLOTS));
        assert_eq!(SLOT_TAGS.first(), Some(&3560));
    }

    #[test]
    fn record_names_are_stable_and_round_trip() {
        let key = DedupKey::new(Scope::new("}a:b").unwrap(), MessageId::new("{1}:ä").unwrap());
        let long = DedupKey::new(
            Scope::with_prefix("http:", "ä".repeat(127)).unwrap(),
            MessageId::new("1").unwrap(),
        );
        for (placement, name) in
            [(Placement::OneNode, "{p}:4:}a:b:{1}:ä"), (Placement::ById, "p:4:}a:b:{1}:ä")]
        {
            let keys = Keys::new("p", placement);
            assert_eq!(keys.record(&key), name.as_bytes());
            assert!(
                [&key, &long]
                    .iter()
                    .all(|key| keys.parse_record_name(&keys.record(key)).as_ref() == Some(key))
            );
        }
    }
}
