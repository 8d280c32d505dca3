//! The on-disk format of the embedded store: the layout of its keys and the encoding of its values.
//!
//! All data is in one key space of the database, and the first byte of a key identifies its kind. The *trees* that
//! handlers write to are key prefixes within that key space.
//!
//! Every value that Einmal owns starts with a version byte, so that a newer release can read older data and an older
//! release can recognize newer data and refuse it.
//!
//! Values are encoded with postcard, whose format is compact, documented and stable. [`compact`] has the shorter
//! keys and values of records in the compact format. Decoding accepts both formats.

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::compact;
use super::format::StoreFormat;
use crate::claim::{Phase, Record, Stage};
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::outcome::{Outcome, StoredResult};
use crate::store::TimeMark;
use crate::store::queue::ordered;

/// The version byte that starts each value.
const VALUE_VERSION: u8 = 1;

/// `r` + encoded dedup key: a record.
pub(crate) const RECORD: u8 = b'r';
/// If this bit is set in the second byte of a record's key, the key has a hash prefix. See [`hash_prefixed`].
const HASH_MARKER: u8 = 0x80;
/// `p` + encoded dedup key + index: a chunk of a long result.
const CHUNK: u8 = b'p';
/// `e` + time + sequence number: a list of keys to check for expiry at that time.
pub(super) const EXPIRY: u8 = b'e';
/// `d` + time + scope: the number of records that expire in that [period](super::periods).
pub(super) const PERIOD: u8 = b'd';
/// `c` + scope: the number of records in that scope.
pub(super) const COUNT: u8 = b'c';
/// `u` + length-prefixed tree name + key: a value that a handler wrote.
const USER: u8 = b'u';
/// `a` + tree name: the last sequence number that `append` assigned in that tree.
const APPENDED: u8 = b'a';
/// The key of the [format's version](StoreFormat::version).
pub(crate) const FORMAT_KEY: &[u8] = b"mformat";
pub(crate) const METADATA_KEY: &[u8] = b"mstate";
/// The key of the [horizon](super::periods).
pub(crate) const HORIZON_KEY: &[u8] = b"mhorizon";
/// The key of the [gaps](super::downtime). It looks like the sequence number of a tree with an impossible name, because
/// exports and imports copy those unchanged.
pub(super) const GAPS_KEY: &[u8] = b"a\xffgaps";
/// The prefix of the rows of [steps](super::steps). They are copied like [`GAPS_KEY`].
pub(super) const STEPS_PREFIX: &[u8] = b"a\xffs";

/// The maximum size of one expiry list, in bytes. sled is slow to free larger values.
const MAX_LIST_BYTES: usize = 8 * 1024;

/// The store's own metadata, which is rewritten with every batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoreMetadata {
    /// The number of times the store has been opened. It forms the upper bits of the fencing tokens.
    pub(super) epoch: u64,
    /// The number of the batch that wrote this metadata.
    pub(crate) batch: u64,
    /// The state of the store's clock, from which it resumes after a restart.
    pub(super) mark: TimeMark,
}

/// Returns whether `key` is the key of a record, or a prefix of such a key.
pub(super) fn is_record(key: &[u8]) -> bool {
    key.first() == Some(&RECORD)
}

pub(super) fn record_key(format: StoreFormat, key: &DedupKey) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1 + key.encoded_len());
    bytes.push(RECORD);
    append_key(format, &mut bytes, key);
    bytes
}

fn append_key(format: StoreFormat, bytes: &mut Vec<u8>, key: &DedupKey) {
    match format {
        StoreFormat::Original => key.encode_to(bytes),
        StoreFormat::Compact => compact::append_key(bytes, key),
    }
}

/// Decodes the suffix in [`KeyKind::Record`], in either format.
pub(crate) fn decode_key(bytes: &[u8]) -> Option<DedupKey> {
    compact::decode_key(bytes).or_else(|| DedupKey::decode(bytes))
}

/// Inserts three hash bytes after the first byte of a record's key. Returns `None` for any other kind of key.
///
/// fjall compares the first four bytes of two keys much faster than the rest, but all keys in a scope start with the
/// same bytes. The hash makes those four bytes differ. Its first byte is a value that no encoded dedup key starts
/// with, so [`kind`] can parse both forms.
#[cfg(feature = "fjall")]
pub(crate) fn hash_prefixed(key: &[u8]) -> Option<Vec<u8>> {
    let [RECORD, rest @ ..] = key else { return None };
    rest.first().filter(|first| **first < HASH_MARKER)?;
    let mix = |hash: u64, part: &[u8]| {
        let mut bytes = [0; 8];
        bytes.iter_mut().zip(part).for_each(|(byte, source)| *byte = *source);
        (hash.rotate_left(5) ^ u64::from_le_bytes(bytes)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    };
    let [first, second, third, ..] = rest.chunks(8).fold(0, mix).to_be_bytes();
    let mut hash_prefixed = Vec::with_capacity(key.len() + 3);
    hash_prefixed.extend_from_slice(&[RECORD, first | HASH_MARKER, second, third]);
    hash_prefixed.extend_from_slice(rest);
    Some(hash_prefixed)
}

/// Returns the key of the result chunk with this zero-based index.
pub(super) fn chunk_key(key: &DedupKey, index: u8) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(2 + key.encoded_len());
    bytes.push(CHUNK);
    key.encode_to(&mut bytes);
    bytes.push(index);
    bytes
}

/// Rebuilds a full key from the suffix in [`KeyKind::Chunk`].
pub(super) fn chunk_key_from_suffix(key_and_index: &[u8]) -> Vec<u8> {
    prefixed(CHUNK, key_and_index)
}

pub(super) fn count_key(scope: &str) -> Vec<u8> {
    prefixed(COUNT, scope.as_bytes())
}

pub(super) fn appended_key(tree: &str) -> Vec<u8> {
    prefixed(APPENDED, tree.as_bytes())
}

pub(super) fn user_prefix(tree: &str) -> Vec<u8> {
    // A tree's name has at most 255 bytes.
    let len = u16::try_from(tree.len()).unwrap_or(u16::MAX);
    let mut bytes = vec![USER];
    bytes.extend_from_slice(&len.to_be_bytes());
    bytes.extend_from_slice(tree.as_bytes());
    bytes
}

pub(super) fn user_key(tree: &str, key: &[u8]) -> Vec<u8> {
    let mut bytes = user_prefix(tree);
    bytes.extend_from_slice(key);
    bytes
}

/// Rebuilds a full key from the suffix in [`KeyKind::User`].
pub(super) fn user_key_from_suffix(tree_and_key: &[u8]) -> Vec<u8> {
    prefixed(USER, tree_and_key)
}

/// Rebuilds a full key from the suffix in [`KeyKind::Appended`].
pub(super) fn appended_key_from_suffix(tree: &[u8]) -> Vec<u8> {
    prefixed(APPENDED, tree)
}

/// Rebuilds a full key from the suffix in [`KeyKind::Queue`].
pub(super) fn queue_key_from_suffix(rest: &[u8]) -> Vec<u8> {
    prefixed(ordered::PREFIX, rest)
}

/// The kind of a database key, with the suffix that follows the kind byte.
pub(crate) enum KeyKind<'a> {
    Record(&'a [u8]),
    Chunk(&'a [u8]),
    Expiry,
    /// The number of records that expire in one period.
    Period,
    Count(&'a [u8]),
    /// A value that a handler wrote.
    User(&'a [u8]),
    /// The last sequence number that `append` assigned in a tree.
    Appended(&'a [u8]),
    /// A row of a [queue](ordered).
    Queue(&'a [u8]),
    /// The format version, the horizon or the [`StoreMetadata`].
    Metadata,
    Unknown,
}

pub(crate) fn kind(key: &[u8]) -> KeyKind<'_> {
    match key {
        FORMAT_KEY | METADATA_KEY | HORIZON_KEY => KeyKind::Metadata,
        [RECORD, HASH_MARKER..=u8::MAX, _, _, rest @ ..] | [RECORD, rest @ ..] => KeyKind::Record(rest),
        [CHUNK, rest @ ..] => KeyKind::Chunk(rest),
        [EXPIRY, ..] => KeyKind::Expiry,
        [PERIOD, ..] => KeyKind::Period,
        [COUNT, rest @ ..] => KeyKind::Count(rest),
        [USER, rest @ ..] => KeyKind::User(rest),
        [APPENDED, rest @ ..] => KeyKind::Appended(rest),
        [ordered::PREFIX, rest @ ..] => KeyKind::Queue(rest),
        _ => KeyKind::Unknown,
    }
}

fn prefixed(prefix: u8, rest: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1 + rest.len());
    bytes.push(prefix);
    bytes.extend_from_slice(rest);
    bytes
}

/// Returns the key of an expiry list that is due at `at`. `unique` distinguishes lists with the same due time.
pub(super) fn expiry_key(at: Timestamp, unique: u64) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(17);
    bytes.push(EXPIRY);
    bytes.extend_from_slice(&at.as_micros().to_be_bytes());
    bytes.extend_from_slice(&unique.to_be_bytes());
    bytes
}

/// Returns the due time of the expiry list with this key.
pub(super) fn due_at(expiry_key: &[u8]) -> Option<Timestamp> {
    let (at, _) = expiry_key.get(1..)?.split_first_chunk::<8>()?;
    Some(Timestamp::from_micros(u64::from_be_bytes(*at)))
}

/// Groups keys into encoded expiry lists of at most about `MAX_LIST_BYTES` bytes. Each list is returned with the
/// latest expiry time of its keys.
///
/// Keys that expire within `SPAN` of each other share a list, so a batch with a single retention produces one list.
pub(super) fn expiry_lists(
    format: StoreFormat,
    mut due: Vec<(Timestamp, &DedupKey)>,
) -> Vec<(Timestamp, Vec<u8>)> {
    const SPAN: std::time::Duration = std::time::Duration::from_millis(100);
    due.sort_unstable_by_key(|(at, _)| *at);
    // Each element holds the earliest expiry time, the latest expiry time, and the encoded list.
    let mut lists: Vec<(Timestamp, Timestamp, Vec<u8>)> = Vec::new();
    for (at, key) in due {
        match lists.last_mut() {
            Some((first, last, list))
                if at.since(*first) <= SPAN && list.len() + key.encoded_len() < MAX_LIST_BYTES =>
            {
                *last = at;
                push(format, list, key);
            }
            _ => {
                let mut list = Vec::with_capacity(3 + key.encoded_len());
                list.push(VALUE_VERSION);
                push(format, &mut list, key);
                lists.push((at, at, list));
            }
        }
    }
    lists.into_iter().map(|(_, last, list)| (last, list)).collect()
}

/// Encodes `keys` as an expiry list, in the given order.
pub(super) fn encode_list(format: StoreFormat, keys: &[DedupKey]) -> Vec<u8> {
    let mut list = vec![VALUE_VERSION];
    for key in keys {
        push(format, &mut list, key);
    }
    list
}

fn push(format: StoreFormat, list: &mut Vec<u8>, key: &DedupKey) {
    let start = list.len();
    list.extend([0; 2]);
    append_key(format, list, key);
    if let Some((len, key)) = list.get_mut(start..).and_then(<[u8]>::split_first_chunk_mut) {
        *len = u16::try_from(key.len()).unwrap_or(u16::MAX).to_be_bytes();
    }
}

/// Returns the length prefix for an encoded key.
pub(super) fn key_len(key: &DedupKey) -> [u8; 2] {
    // An encoded key has at most 547 bytes.
    u16::try_from(key.encoded_len()).unwrap_or(u16::MAX).to_be_bytes()
}

/// Decodes an expiry list. Returns `None` if the bytes are invalid or have an unknown version.
pub(super) fn decode_list(list: &[u8]) -> Option<Vec<DedupKey>> {
    let (&VALUE_VERSION, mut rest) = list.split_first()? else { return None };
    let mut keys = Vec::new();
    while !rest.is_empty() {
        let (len, after) = rest.split_first_chunk::<2>()?;
        let (key, after) = after.split_at_checked(usize::from(u16::from_be_bytes(*len)))?;
        keys.push(decode_key(key)?);
        rest = after;
    }
    Some(keys)
}

/// The initial buffer size for encoding. It fits a record without its result, and any smaller value.
const TYPICAL_RECORD_LEN: usize = 128;

/// Encodes `value`, preceded by the version byte.
pub(super) fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, StoreError> {
    append(Vec::with_capacity(TYPICAL_RECORD_LEN), value)
}

/// Encodes `value` like [`encode`], and appends it to `bytes`.
pub(super) fn append<T: Serialize>(mut bytes: Vec<u8>, value: &T) -> Result<Vec<u8>, StoreError> {
    bytes.push(VALUE_VERSION);
    postcard::to_extend(value, &mut bytes)
        .map_err(|e| StoreError::new(StoreErrorKind::Misuse, "a record cannot be encoded").with_source(e))?;
    Ok(bytes)
}

/// Decodes the output of [`encode`]. Returns `None` if the bytes are invalid or have an unknown version.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (&VALUE_VERSION, rest) = bytes.split_first()? else { return None };
    match postcard::take_from_bytes(rest) {
        Ok((value, [])) => Some(value),
        _ => None,
    }
}

/// Encodes a record for storage. A claim to publish a dead letter is stored as a pending dead letter without the
/// claim, because its holder will be gone when the store is reopened.
pub(super) fn encode_record(record: &Record) -> Result<Vec<u8>, StoreError> {
    match &record.phase {
        Phase::InProgress { stage: Stage::DeadLetter(reason), .. } => {
            encode(&Record { phase: Phase::Owed(reason.clone()), ..record.clone() })
        }
        Phase::Completed(Outcome { result: StoredResult::Kept(result), .. }) => {
            append(Vec::with_capacity(TYPICAL_RECORD_LEN + result.len()), record)
        }
        _ => encode(record),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::claim::{Counters, Ended, EndedBy, Fence, Token};
    use crate::message::fingerprint::Fingerprint;
    use crate::message::id::{MessageId, Scope};
    use crate::outcome::FailReason;

    fn record(phase: Phase) -> Record {
        Record {
            phase,
            fingerprint: Some(Fingerprint::raw(Some(b"x"))),
            counters: Counters { failures: 1, interruptions: 2, crashes: 3 },
            generation: Fence::new(4),
            fence: Fence::new(500),
            first_at: Timestamp::from_micros(6),
            expires_at: Timestamp::from_micros(7),
            ended: Some(Ended {
                token: Token::from_bytes([9; 16]),
                fence: Fence::new(8),
                by: EndedBy::Complete,
            }),
        }
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// If these bytes change, the format has changed: increment `VALUE_VERSION`, and keep reading the old format.
    #[test]
    fn record_encoding_matches_golden_bytes() {
        let outcome = Outcome {
            result: StoredResult::Kept(Bytes::from_static(b"ok")),
            at: Timestamp::from_micros(300),
            attempt: 2,
        };
        let completed = record(Phase::Completed(outcome));
        let bytes = encode_record(&completed).unwrap();
        assert_eq!(hex(&bytes), GOLDEN_COMPLETED);
        assert_eq!(decode(&bytes), Some(completed));
        let pending = record(Phase::Owed(FailReason::Rejected("no".into())));
        assert_eq!(hex(&encode_record(&pending).unwrap()), GOLDEN_PENDING_DEAD_LETTER);
    }

    const GOLDEN_COMPLETED: &str = "010301026f6bac0202010123c86a8aded0ad81f8111bb07e6ec0ffb00ce5bfef001417c07243f43fd70b2f01020304f403060701090909090909090909090909090909090800";
    const GOLDEN_PENDING_DEAD_LETTER: &str = "010202026e6f010123c86a8aded0ad81f8111bb07e6ec0ffb00ce5bfef001417c07243f43fd70b2f01020304f403060701090909090909090909090909090909090800";

    /// fjall stores keys in this form, so these bytes are part of the format too.
    #[cfg(feature = "fjall")]
    #[test]
    fn hash_prefixed_key_matches_golden_bytes() {
        let key = DedupKey::new(Scope::new("pay").unwrap(), MessageId::new("evt_1").unwrap());
        let plain = record_key(StoreFormat::Original, &key);
        let hash_prefixed = hash_prefixed(&plain).unwrap();
        assert_eq!(hex(&hash_prefixed), "72960bc001000370617900056576745f31");
        for form in [&plain, &hash_prefixed] {
            assert!(
                matches!(kind(form), KeyKind::Record(bytes) if DedupKey::decode(bytes) == Some(key.clone()))
            );
        }
        assert!([METADATA_KEY, b"r", b""].into_iter().all(|key| super::hash_prefixed(key).is_none()));
    }

    #[test]
    fn claimed_dead_letter_is_stored_as_pending() {
        let held = record(Phase::InProgress {
            token: Token::from_bytes([1; 16]),
            lease_until: Timestamp::MAX,
            stage: Stage::DeadLetter(FailReason::Attempts),
            started: false,
            alone: false,
        });
        let stored: Record = decode(&encode_record(&held).unwrap()).unwrap();
        assert_eq!(stored, Record { phase: Phase::Owed(FailReason::Attempts), ..held });
    }

    #[test]
    fn unknown_versions_and_garbage_are_not_decoded() {
        let mut bytes = encode(&StoreMetadata::default()).unwrap();
        assert!(decode::<StoreMetadata>(&bytes).is_some());
        bytes.push(0);
        assert!(decode::<StoreMetadata>(&bytes).is_none(), "trailing bytes must be rejected");
        bytes.pop();
        bytes[0] = 2;
        assert!(decode::<StoreMetadata>(&bytes).is_none(), "a newer version must be rejected");
        assert!(decode::<StoreMetadata>(&[]).is_none());
        assert!(decode_list(&[VALUE_VERSION, 0, 9, 1]).is_none());
    }

    #[test]
    fn keys_that_expire_together_share_a_list() {
        let key = |id: u32| DedupKey::new(Scope::new("s").unwrap(), MessageId::new(id.to_string()).unwrap());
        let at = Timestamp::from_micros;
        let one = key(1);
        let two = key(2);
        let three = key(3);
        let lists = expiry_lists(
            StoreFormat::Compact,
            vec![(at(2_000_000), &three), (at(10), &one), (at(99_000), &two)],
        );
        assert_eq!(lists.len(), 2);
        assert_eq!(lists[0].0, at(99_000), "a list must not be due before its last key expires");
        assert_eq!(decode_list(&lists[0].1).unwrap(), [key(1), key(2)]);
        let keys: Vec<_> = (0..4096).map(key).collect();
        let many = expiry_lists(StoreFormat::Compact, keys.iter().map(|key| (at(5), key)).collect());
        assert!(many.iter().all(|(_, list)| list.len() <= MAX_LIST_BYTES + 547));
        assert_eq!(many.iter().map(|(_, list)| decode_list(list).unwrap().len()).sum::<usize>(), 4096);
        assert_eq!(due_at(&expiry_key(at(77), 3)), Some(at(77)));
    }
}
