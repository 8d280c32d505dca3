//! Imports an export. The fuzzer can't guess a checksum, so its input has only the frames, and the trailer is added.

use std::collections::BTreeMap;

use einmal::claim::{Phase, Record};
use einmal::{DedupKey, DedupStore, FjallStore, Incomplete};
use einmal_fuzz::reached;
use sha2::{Digest, Sha256};

use crate::store::{config, read_all};

pub(crate) const INCOMPLETE: u8 = 2;
/// With this flag, the input is the whole export.
pub(crate) const RAW: u8 = 4;

const START: &[u8] = b"EINMAL EXPORT\x01";

/// A tag, a key and a value.
type Frame<'a> = (u8, &'a [u8], &'a [u8]);

pub(crate) async fn check(flags: u8, input: &[u8]) {
    let export = if flags & RAW == 0 { sealed(input, flags & INCOMPLETE != 0) } else { input.to_vec() };
    let directory = tempfile::tempdir().unwrap();
    let config = config(directory.path()).build().unwrap();
    if FjallStore::import(&config, &export[..], Incomplete::Accept).is_err() {
        return;
    }
    reached("an import");

    let mut again = Vec::new();
    FjallStore::export(&config, &mut again).unwrap();
    let (written, read) = (completed(&export), completed(&again));
    for (key, record) in &written {
        assert_eq!(read.get(key), Some(record));
    }
    drop(FjallStore::verify(&config));
    let Ok(store) = FjallStore::open(config).await else { return };
    reached("an imported store that opens");
    for key in written.keys() {
        drop(store.get(key).await);
    }
    read_all(&store).await;
    drop(store.close().await);
}

/// Returns the frames of `export` without its trailer.
pub(crate) fn unsealed(export: &[u8]) -> Vec<u8> {
    frames(&export[START.len()..]).into_iter().filter(|(tag, ..)| *tag != b'z').flat_map(encode).collect()
}

fn sealed(input: &[u8], is_incomplete: bool) -> Vec<u8> {
    let frames = frames(input);
    let mut export: Vec<u8> = START.iter().copied().chain(frames.iter().copied().flat_map(encode)).collect();
    let counts = b"ruan".map(|tag| frames.iter().filter(|frame| frame.0 == tag).count() as u64);
    let missing: &[&str] = if is_incomplete { &["a batch"] } else { &[] };
    let checksum: [u8; 32] = Sha256::digest(&export).into();
    export.extend(encode((b'z', &[], &postcard::to_vec(&(1_u8, counts, missing, checksum)).unwrap())));
    export
}

/// Returns the completed records of an export. If a key has several frames, the last one counts.
fn completed(export: &[u8]) -> BTreeMap<DedupKey, Record> {
    let records = frames(&export[START.len()..]).into_iter().filter(|(tag, ..)| *tag == b'r');
    let last: BTreeMap<_, _> = records.map(|(_, key, value)| (key, value)).collect();
    let decode = |(key, value): (&[u8], &[u8])| {
        let (record, []) = postcard::take_from_bytes::<Record>(value.strip_prefix(&[1])?).ok()? else {
            return None;
        };
        matches!(record.phase, Phase::Completed(_)).then_some((DedupKey::decode(key)?, record))
    };
    last.into_iter().filter_map(decode).collect()
}

fn frames(mut bytes: &[u8]) -> Vec<Frame<'_>> {
    let next = || {
        let (&[tag, a, b, c, d, e, f, g, h], rest) = bytes.split_first_chunk()?;
        let (key, rest) = rest.split_at_checked(u32::from_be_bytes([a, b, c, d]) as usize)?;
        let (value, rest) = rest.split_at_checked(u32::from_be_bytes([e, f, g, h]) as usize)?;
        bytes = rest;
        Some((tag, key, value))
    };
    std::iter::from_fn(next).collect()
}

fn encode((tag, key, value): Frame<'_>) -> Vec<u8> {
    let len = |bytes: &[u8]| u32::try_from(bytes.len()).unwrap().to_be_bytes();
    [&[tag][..], &len(key), &len(value), key, value].concat()
}
