//! Single damaged bytes in sled's log.
//!
//! sled takes a message with a wrong checksum for the end of its log, and overwrites all that is behind it. So such
//! messages are looked for before it opens. Where one byte is wrong, the checksum tells which, and what it was.
//!
//! The file is made of segments. Each has a head (sum, place in the log, and one more number), and then messages: sum,
//! kind, three numbers (length, segment, page), body. This is the form of sled 0.34.7, which is pinned.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use super::open::SEGMENT;

const SEGMENT_HEADER_LEN: usize = 20;
/// The longest head of a message. None begins nearer to its segment's end.
const MAX_MESSAGE_HEADER_LEN: usize = 32;
/// Of CRC-32.
const POLYNOMIAL: u32 = 0xEDB8_8320;

/// From which place on sled reads its log when it opens: its newest snapshot knows the rest.
pub(super) fn replay_start(directory: &Path) -> io::Result<u64> {
    let log_offset = |name: &str| u64::from_str_radix(name.strip_prefix("snap.")?, 16).ok();
    Ok(fs::read_dir(directory)?
        .flatten()
        .filter_map(|entry| log_offset(entry.file_name().to_str()?))
        .max()
        .unwrap_or(0))
}

/// Where in the file a byte is damaged, and what it was; from the place `from` in the log on.
pub(super) fn find(mut file: &File, from: u64) -> io::Result<Vec<(u64, u8)>> {
    let (mut found, mut segment, len) = (Vec::new(), Vec::new(), SEGMENT as u64);
    for start in (0..file.metadata()?.len()).step_by(SEGMENT) {
        segment.clear();
        file.seek(SeekFrom::Start(start))?;
        file.take(SEGMENT_HEADER_LEN as u64).read_to_end(&mut segment)?;
        let mut flipped = Vec::new();
        if log_offset(&segment).is_none() && segment.iter().any(|byte| *byte != 0) {
            flipped.extend(repair(&mut segment, all_flips(SEGMENT_HEADER_LEN), |header| log_offset(header).is_some()));
        }
        let Some(log_offset) = log_offset(&segment).filter(|log_offset| log_offset.saturating_add(len) > from) else { continue };
        file.take(len - SEGMENT_HEADER_LEN as u64).read_to_end(&mut segment)?;
        let is_read = |at: &usize| log_offset.saturating_add(*at as u64) >= from;
        flipped.extend(repair_messages(&mut segment, log_offset / len).into_iter().filter(is_read));
        found.extend(flipped.into_iter().filter_map(|at| Some((start + at as u64, *segment.get(at)?))));
    }
    Ok(found)
}

/// Of a segment in the log, if its head is whole.
fn log_offset(segment: &[u8]) -> Option<u64> {
    let (checksum, rest) = segment.get(..SEGMENT_HEADER_LEN)?.split_first_chunk()?;
    let log_offset = u64::from_le_bytes(*rest.first_chunk()?) ^ (u64::MAX >> 1);
    (u32::from_le_bytes(*checksum) == !crc32fast::hash(rest)).then_some(log_offset)
}

/// Mends the messages of the segment of this `number`, and says where.
fn repair_messages(segment: &mut [u8], number: u64) -> Vec<usize> {
    let intact = |bytes: &[u8]| Message::at(bytes, number).filter(|message| message.checksum_diff == 0);
    let (mut at, mut flipped) = (SEGMENT_HEADER_LEN, Vec::new());
    while let Some(rest) = segment.get_mut(at..) {
        if let Some(message) = intact(rest) {
            at += message.len;
            continue;
        }
        // What a crash has torn could fit its sum by chance, but has no whole message right behind it.
        let is_followed = |rest: &[u8]| {
            intact(rest).is_some_and(|Message { len, .. }| {
                at + len + MAX_MESSAGE_HEADER_LEN > SEGMENT || rest.get(len..).and_then(intact).is_some()
            })
        };
        let in_body = Message::at(rest, number).and_then(|message| message.flip_in_body());
        let Some(repaired) = repair(rest, all_flips(MAX_MESSAGE_HEADER_LEN).chain(in_body), is_followed) else { break };
        flipped.push(at + repaired);
    }
    flipped
}

/// A place, and the bits that are wrong there.
type Flip = (usize, u8);

fn all_flips(bytes: usize) -> impl Iterator<Item = Flip> {
    (0..bytes).flat_map(|at| (1..=u8::MAX).map(move |bits| (at, bits)))
}

/// Takes back the first of `flips` that makes `bytes` whole, and says where.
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
    header: usize,
    len: usize,
    /// The bits in which its sum differs from that of its bytes.
    checksum_diff: u32,
}

impl Message {
    /// The one that `bytes` begin with, if it says that it is of this segment: others are left of earlier use.
    fn at(bytes: &[u8], segment: u64) -> Option<Self> {
        let (checksum, checksummed) = bytes.split_first_chunk()?;
        let (_, rest) = checksummed.split_first().filter(|(kind, _)| **kind != 0)?;
        let (len, rest) = number(rest)?;
        let (_, rest) = number(rest).filter(|(of, _)| *of == segment)?;
        let (_, rest) = number(rest)?;
        let (header, body) = (bytes.len() - rest.len(), rest.get(..usize::try_from(len).ok()?)?);
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(body);
        hasher.update(bytes.get(checksum.len()..header)?);
        Some(Self { header, len: header + body.len(), checksum_diff: u32::from_le_bytes(*checksum) ^ !hasher.finalize() })
    }

    /// A CRC is linear: run backwards, its difference is a single byte at the place that made it. `None` where no place
    /// fits, or more than one.
    fn flip_in_body(&self) -> Option<Flip> {
        let bit_back = |checksum: u32, _| if checksum >> 31 == 1 { ((checksum ^ POLYNOMIAL) << 1) | 1 } else { checksum << 1 };
        let back = std::iter::successors(Some(self.checksum_diff), |checksum| Some((0..8).fold(*checksum, bit_back)));
        // The head is summed last, without its sum.
        let back = back.skip(1 + self.header - size_of::<u32>());
        let mut flips =
            (self.header..self.len).rev().zip(back).filter_map(|(at, checksum)| Some((at, u8::try_from(checksum).ok()?)));
        flips.next().filter(|_| flips.next().is_none())
    }
}

/// A number of 1 to 9 bytes, and what is behind it.
fn number(bytes: &[u8]) -> Option<(u64, &[u8])> {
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
        let (directory, mut random) = (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(21));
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
        let (bytes, file) = (fs::read(directory.path().join("db")).unwrap(), tempfile::tempfile().unwrap());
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
