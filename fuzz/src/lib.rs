//! What the fuzz targets share: the limit on memory, the text form of a message, and the seeds.

pub mod message;
pub mod seeds;

use std::alloc::System;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// An input that needs more memory aborts the process, and libFuzzer saves it.
#[global_allocator]
static ALLOCATOR: cap::Cap<System> = cap::Cap::new(System, 256 << 20);

/// Runs `future` on a runtime of its own, so that no task outlives its input.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(future)
}

/// Counts an input that got past validation, and prints the count at each power of ten. A line that is missing from
/// the output shows that a check is never reached.
pub fn reached(stage: &'static str) {
    static COUNTS: Mutex<BTreeMap<&str, u64>> = Mutex::new(BTreeMap::new());
    let mut counts = COUNTS.lock().unwrap();
    let count = counts.entry(stage).or_default();
    *count += 1;
    if *count == 10_u64.pow(count.ilog10()) {
        eprintln!("reached: {stage}: {count}");
    }
}

/// Splits `bytes` around the first `separator`.
#[must_use]
pub fn split_once<'a>(bytes: &'a [u8], separator: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let at = bytes.windows(separator.len()).position(|window| window == separator)?;
    Some((&bytes[..at], &bytes[at + separator.len()..]))
}
