//! The embedded store that the checks damage, and the reading of everything in a store.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use einmal::claim::Record;
use einmal::jobs::{Job, Jobs};
use einmal::store::queue::ListKind;
use einmal::{
    DeadLetters, DedupKey, DedupStore, Fingerprint, FjallConfig, FjallConfigBuilder, FjallStore, Idempotent,
    MessageId, Scope, Settings,
};
use einmal_fuzz::{block_on, message};

use crate::entries::dead_letter;

/// One ID for each form of a compact key.
const IDS: [&str; 3] = ["order-1", "00ff", "E9FFA42E-8744-494C-A48D-F3362D2FC074"];

pub(crate) struct Sample {
    /// The files of the store as a crash would leave them, with all batches only in the log.
    pub(crate) files: BTreeMap<PathBuf, Option<Vec<u8>>>,
    /// The records of [`keys`], in the order in which they were written.
    pub(crate) records: Vec<Record>,
    pub(crate) export: Vec<u8>,
}

pub(crate) static SAMPLE: LazyLock<Sample> = LazyLock::new(|| block_on(write_sample()));

pub(crate) fn config(path: &Path) -> FjallConfigBuilder {
    FjallConfig::builder(path).socket(false).watch_free_space(false)
}

pub(crate) fn keys() -> [DedupKey; 3] {
    IDS.map(|id| DedupKey::new(Scope::new("fuzz").unwrap(), MessageId::new(id).unwrap()))
}

/// Reads what a damaged or imported store contains. Any call may fail.
pub(crate) async fn read_all(store: &FjallStore) {
    drop((store.stats().await, store.expired_claims(10).await, store.purge_expired(10).await));
    let queue = store.queue().unwrap();
    for counts in queue.look().await.unwrap_or_default() {
        for kind in [ListKind::Waiting, ListKind::Dead] {
            drop(queue.list(&counts.queue, kind, None, 10).await);
        }
    }
}

async fn write_sample() -> Sample {
    let directory = tempfile::tempdir().unwrap();
    let config = config(directory.path()).build().unwrap();
    let store = FjallStore::open(config.clone()).await.unwrap();
    let once =
        Idempotent::without_handler(store.clone(), Settings::new(Scope::new("fuzz").unwrap())).unwrap();
    let mut records = Vec::new();
    for key in keys() {
        let work = || async { Ok::<_, std::io::Error>("result".to_owned()) };
        let _ = once.run(&key, Some(Fingerprint::raw(None)), work).await.unwrap();
        records.push(store.get(&key).await.unwrap().unwrap());
    }
    let jobs = Jobs::builder(store.clone(), "jobs").without_origin_tracking().build().unwrap();
    jobs.enqueue(Job::new("job-1", "{}").ordering_key("k")).await.unwrap();
    jobs.publish(dead_letter(message::delivery(b"a: b\n\n{}"))).await.unwrap();

    let mut files = BTreeMap::new();
    read_files(directory.path(), Path::new(""), &mut files);
    store.close().await.unwrap();
    let mut export = Vec::new();
    FjallStore::export(&config, &mut export).unwrap();
    Sample { files, records, export }
}

/// A directory has no content.
fn read_files(root: &Path, directory: &Path, files: &mut BTreeMap<PathBuf, Option<Vec<u8>>>) {
    for entry in fs::read_dir(root.join(directory)).unwrap() {
        let path = directory.join(entry.unwrap().file_name());
        if root.join(&path).is_dir() {
            read_files(root, &path, files);
            files.insert(path, None);
        } else {
            // The logs are preallocated, and copying their zeroes would take most of the time.
            let mut bytes = fs::read(root.join(&path)).unwrap();
            if bytes.len() > 64 << 10 {
                bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 64));
            }
            files.insert(path, Some(bytes));
        }
    }
}
