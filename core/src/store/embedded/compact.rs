//! The keys and values of records in the [compact](super::StoreFormat::Compact) format. Both are lossless.
//!
//! ```text
//! key:   the form of the ID, the length of the scope (2 bytes if 255 or more), the scope, the ID
//! value: flags, expiry time, retention, duration, epoch, claim number, token, [fingerprint], [history], [result]
//! ```
//!
//! Only a completed record has a short value. Any other record is encoded as in the original format, and the first
//! byte tells the two apart.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::fences::COUNTER_BITS;
use crate::claim::{Counters, Ended, EndedBy, Fence, Phase, Record, Token};
use crate::clock::Timestamp;
use crate::message::id::{DedupKey, MessageId, Scope};
use crate::outcome::{Outcome, StoredResult};

/// The forms of an ID. A key in the original format starts with 1. All but `TEXT` take half a byte per digit.
const TEXT: u8 = 2;
const LOWER_HEX: u8 = 3;
const UPPER_HEX: u8 = 4;
const LOWER_UUID: u8 = 5;
const UPPER_UUID: u8 = 6;

const UUID_LEN: usize = 36;
const UUID_HYPHENS: [usize; 4] = [8, 13, 18, 23];

/// The flags in the first byte of a short value. `SHORT` is always set.
const SHORT: u8 = 0x80;
const HAS_FINGERPRINT: u8 = 1;
/// The operation was not completed by its first claim, so its counters, generation and attempt are stored.
const HAS_HISTORY: u8 = 2;
const HAS_RESULT: u8 = 4;
/// The retention is stored in seconds instead of microseconds.
const IN_SECONDS: u8 = 8;
const OPTIONAL_FLAGS: u8 = HAS_FINGERPRINT | HAS_HISTORY | HAS_RESULT | IN_SECONDS;

const MICROS_PER_SECOND: u64 = 1_000_000;
/// A buffer of this size fits a short value without its history and result.
const TYPICAL_LEN: usize = 80;

/// Appends the compact form of `key` to `bytes`.
pub(super) fn append_key(bytes: &mut Vec<u8>, key: &DedupKey) {
    let scope = key.scope().as_str().as_bytes();
    let id = key.id().as_str().as_bytes();
    let form = form_of(id);
    // A scope has at most 287 bytes.
    let saturated = |len: usize| u8::try_from(len).unwrap_or(u8::MAX);
    bytes.extend([form, saturated(scope.len())]);
    bytes.extend(scope.len().checked_sub(u8::MAX.into()).map(saturated));
    bytes.extend_from_slice(scope);
    if form == TEXT {
        return bytes.extend_from_slice(id);
    }
    // In ASCII, the letters have bit 6 set, and their low bits count from 1.
    let mut digits = id.iter().filter(|byte| **byte != b'-').map(|digit| (digit & 0xf) + 9 * (digit >> 6));
    while let (Some(high), Some(low)) = (digits.next(), digits.next()) {
        bytes.push(high << 4 | low);
    }
}

fn form_of(id: &[u8]) -> u8 {
    let is_uuid = id.len() == UUID_LEN && UUID_HYPHENS.iter().all(|at| id.get(*at) == Some(&b'-'));
    let count =
        |first: u8, last: u8| id.iter().filter(|byte| byte.wrapping_sub(first) <= last - first).count();
    let letters = id.len() - count(b'0', b'9') - if is_uuid { UUID_HYPHENS.len() } else { 0 };
    let (lower, upper) = if is_uuid { (LOWER_UUID, UPPER_UUID) } else { (LOWER_HEX, UPPER_HEX) };
    match id.len().is_multiple_of(2) {
        true if count(b'a', b'f') == letters => lower,
        true if count(b'A', b'F') == letters => upper,
        _ => TEXT,
    }
}

/// Splits a compact key into the form of its ID, its scope and its stored ID.
pub(super) fn split_key(bytes: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (form, len, rest) = match bytes {
        [form @ TEXT..=UPPER_UUID, u8::MAX, more, rest @ ..] => {
            (form, usize::from(u8::MAX) + usize::from(*more), rest)
        }
        [form @ TEXT..=UPPER_UUID, len, rest @ ..] => (form, usize::from(*len), rest),
        _ => return None,
    };
    rest.split_at_checked(len).map(|(scope, id)| (*form, scope, id))
}

/// Decodes the output of [`append_key`].
pub(super) fn decode_key(bytes: &[u8]) -> Option<DedupKey> {
    let (form, scope, stored) = split_key(bytes)?;
    let mut id = Vec::with_capacity(2 * stored.len() + UUID_HYPHENS.len());
    if form == TEXT {
        id.extend_from_slice(stored);
    } else {
        let ten = if matches!(form, UPPER_HEX | UPPER_UUID) { b'A' } else { b'a' };
        for byte in stored {
            if matches!(form, LOWER_UUID | UPPER_UUID) && UUID_HYPHENS.contains(&id.len()) {
                id.push(b'-');
            }
            id.extend([byte >> 4, byte & 0xf].map(|digit| digit + if digit < 10 { b'0' } else { ten - 10 }));
        }
    }
    // A lookup would never find a key that is stored in another form.
    if form_of(&id) != form {
        return None;
    }
    Some(DedupKey::new(
        Scope::stored(str::from_utf8(scope).ok()?)?,
        MessageId::new(str::from_utf8(&id).ok()?).ok()?,
    ))
}

/// The fields that every short value has after its flags, in their stored order. Times are in microseconds.
#[derive(Serialize, Deserialize)]
struct FixedFields {
    expires_at: u64,
    /// From the outcome to the expiry. It is in seconds if the flag [`IN_SECONDS`] is set.
    retention: u64,
    /// From the first claim to the outcome.
    duration: u64,
    /// The two parts of the [fencing token](super::fences), which are shorter when they are encoded separately.
    epoch: u64,
    claim_number: u64,
    token: Token,
}

/// Returns the short value of `record`, or `None` if it is not an ordinary completed record.
pub(super) fn encode_value(record: &Record) -> Option<Vec<u8>> {
    let Record { phase, fingerprint, counters, generation, fence, first_at, expires_at, ended } = record;
    let Phase::Completed(Outcome { result, at, attempt }) = phase else { return None };
    let token = ended.filter(|ended| ended.fence == *fence && ended.by == EndedBy::Complete)?.token;
    let result = match result {
        StoredResult::None => None,
        StoredResult::Kept(result) => Some(&result[..]),
        StoredResult::NotKept { .. } => return None,
    };
    let history = (*counters, *generation, *attempt);
    let has_history = history != (Counters::default(), *fence, 1);
    let retention = expires_at.as_micros().wrapping_sub(at.as_micros());
    let in_seconds = retention.is_multiple_of(MICROS_PER_SECOND);
    let flag = |flag, is_set| if is_set { flag } else { 0 };
    let flags = SHORT
        | flag(HAS_FINGERPRINT, fingerprint.is_some())
        | flag(HAS_HISTORY, has_history)
        | flag(HAS_RESULT, result.is_some())
        | flag(IN_SECONDS, in_seconds);
    let fixed = FixedFields {
        expires_at: expires_at.as_micros(),
        retention: if in_seconds { retention / MICROS_PER_SECOND } else { retention },
        duration: at.as_micros().wrapping_sub(first_at.as_micros()),
        epoch: fence.get() >> COUNTER_BITS,
        claim_number: fence.get() & ((1 << COUNTER_BITS) - 1),
        token,
    };
    let result = result.unwrap_or_default();
    let mut bytes = Vec::with_capacity(TYPICAL_LEN + result.len());
    postcard::to_extend(&(flags, fixed), &mut bytes).ok()?;
    if let Some(fingerprint) = fingerprint {
        postcard::to_extend(fingerprint, &mut bytes).ok()?;
    }
    if has_history {
        postcard::to_extend(&history, &mut bytes).ok()?;
    }
    bytes.extend_from_slice(result);
    Some(bytes)
}

/// Returns the expiry time of a short value without decoding the rest, or `None` for any other value of a record.
pub(crate) fn expires_at(mut value: &[u8]) -> Option<Timestamp> {
    take_flags(&mut value)?;
    take(&mut value).map(Timestamp::from_micros)
}

/// Decodes the output of [`encode_value`].
pub(super) fn decode_value(mut value: &[u8]) -> Option<Record> {
    let rest = &mut value;
    let flags = take_flags(rest)?;
    let has = |flag: u8| flags & flag != 0;
    let FixedFields { expires_at, retention, duration, epoch, claim_number, token } = take(rest)?;
    let fence = Fence::new(epoch << COUNTER_BITS | claim_number);
    let fingerprint = if has(HAS_FINGERPRINT) { Some(take(rest)?) } else { None };
    let (counters, generation, attempt) =
        if has(HAS_HISTORY) { take(rest)? } else { (Counters::default(), fence, 1) };
    let result = match has(HAS_RESULT) {
        true => StoredResult::Kept(Bytes::copy_from_slice(rest)),
        false => rest.is_empty().then_some(StoredResult::None)?,
    };
    let retention_unit = if has(IN_SECONDS) { MICROS_PER_SECOND } else { 1 };
    let at = expires_at.wrapping_sub(retention.checked_mul(retention_unit)?);
    Some(Record {
        phase: Phase::Completed(Outcome { result, at: Timestamp::from_micros(at), attempt }),
        fingerprint,
        counters,
        generation,
        fence,
        first_at: Timestamp::from_micros(at.wrapping_sub(duration)),
        expires_at: Timestamp::from_micros(expires_at),
        ended: Some(Ended { token, fence, by: EndedBy::Complete }),
    })
}

fn take_flags(bytes: &mut &[u8]) -> Option<u8> {
    take::<u8>(bytes).filter(|flags| flags & !OPTIONAL_FLAGS == SHORT)
}

fn take<T: DeserializeOwned>(bytes: &mut &[u8]) -> Option<T> {
    let (value, rest) = postcard::take_from_bytes(bytes).ok()?;
    *bytes = rest;
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If these bytes change, existing stores no longer find their records.
    #[test]
    fn keys_match_golden_bytes() {
        let uuid = "abababab-abab-abab-abab-abababababab";
        let cases: [(&str, u8, &[u8]); 6] = [
            ("123", 2, b"123"),
            ("12", 3, &[0x12]),
            ("9f", 3, &[0x9f]),
            ("9F", 4, &[0x9f]),
            (uuid, 5, &[0xab; 16]),
            (&uuid.to_uppercase(), 6, &[0xab; 16]),
        ];
        for (id, form, stored) in cases {
            let mut bytes = Vec::new();
            append_key(&mut bytes, &DedupKey::new(Scope::new("s").unwrap(), MessageId::new(id).unwrap()));
            assert_eq!(bytes, [&[form, 1, b's'][..], stored].concat());
        }
    }

    #[test]
    fn value_matches_golden_bytes() {
        let bytes = [&[0x87, 100, 30, 20, 1, 5][..], &[9; 16], &[1; 33], &[1, 2, 0, 3, 4], b"ok"].concat();
        let record = decode_value(&bytes).unwrap();
        let at = Timestamp::from_micros;
        let outcome = Outcome { result: StoredResult::Kept("ok".into()), at: at(70), attempt: 4 };
        assert_eq!(record.phase, Phase::Completed(outcome));
        assert_eq!((record.first_at, expires_at(&bytes)), (at(50), Some(at(100))));
        assert_eq!((record.generation.get(), record.fence.get()), (3, (1 << 40) + 5));
        assert_eq!(encode_value(&record), Some(bytes));
    }
}
