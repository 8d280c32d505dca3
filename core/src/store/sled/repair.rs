//! Detects single damaged bytes in sled's own log (the file `db`), and computes their original values.
//!
//! sled treats a message with a wrong checksum as the end of its log, and overwrites everything after it. The log is
//! therefore checked before sled opens it. If exactly one byte is wrong, the checksum reveals its position and its
//! original value.
//!
//! The file consists of segments. Each segment has a header (checksum, offset in the log, and one more number),
//! followed by messages. A message has a checksum, a kind, three variable-length integers (length, segment, page) and
//! a body. This is the format of sled 0.34.7, the pinned version.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use super::open::SEGMENT;

const SEGMENT_HEADER_LEN: usize = 20;
/// The maximum length of a message header. No message starts closer than this to the end of its segment.
const MAX_MESSAGE_HEADER_LEN: usize = 32;
/// The CRC-32 polynomial.
const POLYNOMIAL: u32 = 0xEDB8_8320;

/// Returns the log offset from which sled replays its log on opening. Its newest snapshot covers everything before.
pub(super) fn replay_start(directory: &Path) -> io::Result<u64> {
    let log_offset = |name: &str| u64::from_str_radix(name.strip_prefix("snap.")?, 16).ok();
    Ok(fs::read_dir(directory)?
        .flatten()
        .filter_map(|entry| log_offset(entry.file_name().to_str()?))
        .max()
        .unwrap_or(0))
}

/// Returns the file offset and the original value of each damaged byte, starting at the log offset `from`.
pub(super) fn find(mut file: &File, from: u64) -> io::Result<Vec<(u64, u8)>> {
    let mut found = Vec::new();
    let mut segment = Vec::new();
    let len = SEGMENT as u64;
    for start in (0..file.metadata()?.len()).step_by(SEGMENT) {
        segment.clear();
        file.seek(SeekFrom::Start(start))?;
        file.take(SEGMENT_HEADER_LEN as u64).read_to_end(&mut segment)?;
        let mut flipped = Vec::new();
        if log_offset(&segment).is_none() && segment.iter().any(|byte| *byte != 0) {
            flipped.extend(repair(&mut segment, all_flips(SEGMENT_HEADER_LEN), |header| {
                log_offset(header).is_some()
            }));
        }
        let Some(log_offset) =
            log_offset(&segment).filter(|log_offset| log_offset.saturating_add(len) > from)
        else {
            continue;
        };
        file.take(len - SEGMENT_HEADER_LEN as u64).read_to_end(&mut segment)?;
        let is_replayed = |at: &usize| log_offset.saturating_add(*at as u64) >= from;
        flipped.extend(repair_messages(&mut segment, log_offset / len).into_iter().filter(is_replayed));
        found.extend(flipped.into_iter().filter_map(|at| Some((start + at as u64, *segment.get(at)?))));
    }
    Ok(found)
}

/// Returns a segment's offset in the log, if its header is intact.
fn log_offset(segment: &[u8]) -> Option<u64> {
    let (checksum, rest) = segment.get(..SEGMENT_HEADER_LEN)?.split_first_chunk()?;
    // sled stores the offset with its lower 63 bits inverted.
    let log_offset = u64::from_le_bytes(*rest.first_chunk()?) ^ (u64::MAX >> 1);
    (u32::from_le_bytes(*checksum) == !crc32fast::hash(rest)).then_some(log_offset)
}

/// Repairs the messages of the segment with this `number` in memory, and returns the offsets of the repaired bytes.
fn repair_messages(segment: &mut [u8], number: u64) -> Vec<usize> {
    let intact = |bytes: &[u8]| Message::at(bytes, number).filter(|message| message.checksum_diff == 0);
    let mut at = SEGMENT_HEADER_LEN;
    let mut flipped = Vec::new();
    while let Some(rest) = segment.get_mut(at..) {
        if let Some(message) = intact(rest) {
            at += message.len;
            continue;
        }
        // A torn write could match its checksum by chance, but it would not be followed by an intact message.
        let is_followed = |rest: &[u8]| {
            intact(rest).is_some_and(|Message { len, .. }| {
                at + len + MAX_MESSAGE_HEADER_LEN > SEGMENT || rest.get(len..).and_then(intact).is_some()
            })
        };
        let in_body = Message::at(rest, number).and_then(|message| message.flip_in_body());
        let Some(repaired) = repair(rest, all_flips(MAX_MESSAGE_HEADER_LEN).chain(in_body), is_followed)
        else {
            break;
        };
        flipped.push(at + repaired);
    }
    flipped
}

/// The offset of a byte, and a mask of its flipped bits.
type Flip = (usize, u8);

fn all_flips(bytes: usize) -> impl Iterator<Item = Flip> {
    (0..bytes).flat_map(|at| (1..=u8::MAX).map(move |bits| (at, bits)))
}

/// Applies the first of `flips` that makes `bytes` intact, and returns its offset.
fn repair(
    bytes: &mut [u8],
    flips: impl Iterator<Item = Flip>,
    is_intact: impl Fn(&[u8]) -> bool,
) -> Option<usize> {
    for (at, bits) in flips {
        *bytes.get_mut(at)? ^= bits;
        if is_intact(bytes) {
            return Some(at);
        }
        *bytes.get_mut(at)? ^= bits;
    }
    None
}

struct Message {
    /// The length of the header.
    header: usize,
    /// The length of the header and the body.
    len: usize,
    /// The XOR of the stored checksum and the computed checksum. It is 0 if the message is intact.
    checksum_diff: u32,
}

impl Message {
    /// Parses the message at the start of `bytes`. Returns `None` if it belongs to a different segment, which means
    /// that it is left over from an earlier use of this space.
    fn at(bytes: &[u8], segment: u64) -> Option<Self> {
        let (checksum, checksummed) = bytes.split_first_chunk()?;
        let (_, rest) = checksummed.split_first().filter(|(kind, _)| **kind != 0)?;
        let (len, rest) = varint(rest)?;
        let (_, rest) = varint(rest).filter(|(of, _)| *of == segment)?;
        let (_, rest) = varint(rest)?;
        let header = bytes.len() - rest.len();
        let body = rest.get(..usize::try_from(len).ok()?)?;
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(body);
        hasher.update(bytes.get(checksum.len()..header)?);
        Some(Self {
            header,
            len: header + body.len(),
            checksum_diff: u32::from_le_bytes(*checksum) ^ !hasher.finalize(),
        })
    }

    /// Locates a single damaged byte in the body. A CRC is linear, so when the checksum difference is run backwards
    /// through the CRC, it shrinks to one byte at the position of the damage. Returns `None` unless exactly one
    /// position fits.
    fn flip_in_body(&self) -> Option<Flip> {
        let bit_back = |checksum: u32, _| {
            if checksum >> 31 == 1 { ((checksum ^ POLYNOMIAL) << 1) | 1 } else { checksum << 1 }
        };
        let back = std::iter::successors(Some(self.checksum_diff), |checksum| {
            Some((0..8).fold(*checksum, bit_back))
        });
        // The checksum covers the header after the body, and excludes the checksum field itself.
        let back = back.skip(1 + self.header - size_of::<u32>());
        let mut flips = (self.header..self.len)
            .rev()
            .zip(back)
            .filter_map(|(at, checksum)| Some((at, u8::try_from(checksum).ok()?)));
        flips.next().filter(|_| flips.next().is_none())
    }
}

/// Parses one of sled's variable-length integers (1 to 9 bytes), and returns it with the remaining bytes.
fn varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    // The first byte selects the form. The constants are those of sled's encoding.
    match bytes {
        [only @ ..=240, rest @ ..] => Some(((*only).into(), rest)),
        [high @ ..=248, low, rest @ ..] => {
            Some((240 + u64::from(u16::from_be_bytes([high - 241, *low])), rest))
        }
        [249, high, low, rest @ ..] => Some((2288 + u64::from(u16::from_be_bytes([*high, *low])), rest)),
        [len @ 250..=255, rest @ ..] => {
            let (digits, rest) = rest.split_at_checked(usize::from(len - 247))?;
            Some((digits.iter().rev().fold(0, |number, digit| number << 8 | u64::from(*digit)), rest))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::store::embedded::journal::write_at;

    #[test]
    fn flipped_byte_is_found_in_any_segment_but_a_torn_write_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let mut random = StdRng::seed_from_u64(21);
        let db = sled::Config::new()
            .path(directory.path())
            .segment_size(SEGMENT)
            .flush_every_ms(None)
            .open()
            .unwrap();
        for key in 0..200_u32 {
            db.insert(key.to_be_bytes(), vec![7; random.random_range(0..5000)]).unwrap();
        }
        db.flush().unwrap();
        let bytes = fs::read(directory.path().join("db")).unwrap();
        let file = tempfile::tempfile().unwrap();
        assert!(bytes.len() > SEGMENT + 200_000, "{}", bytes.len());
        write_at(&file, &bytes, 0).unwrap();
        assert_eq!(find(&file, 0).unwrap(), []);
        let anywhere = (0..SEGMENT + 100_000).step_by(57_001);
        for at in (0..40).chain([SEGMENT + 5]).chain(anywhere) {
            write_at(&file, &[bytes[at] ^ random.random_range(1..=u8::MAX)], at as u64).unwrap();
            assert_eq!(find(&file, 0).unwrap(), [(at as u64, bytes[at])]);
            write_at(&file, &[bytes[at]], at as u64).unwrap();
        }
        write_at(&file, &[0; 512], 40_960).unwrap();
        assert_eq!(find(&file, 0).unwrap(), []);
    }
}
