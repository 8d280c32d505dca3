//! Opens a crashed store whose log or journal was torn or damaged.

use std::fs;

use einmal::{DedupStore, FjallStore};
use einmal_fuzz::reached;
use tempfile::TempDir;

use crate::store::{SAMPLE, config, keys, read_all};

const LOG: &str = "einmal.log.0";
const JOURNAL: &str = "einmal.started";

/// Replaces the log from `at` onwards by `garbage`. The store must open, with the outcomes up to some point.
pub(crate) async fn check_torn(at: usize, garbage: &[u8]) {
    let directory = crashed_store();
    let mut log = fs::read(directory.path().join(LOG)).unwrap();
    log.truncate(at % (log.len() + 1));
    fs::write(directory.path().join(LOG), [&log, garbage].concat()).unwrap();
    // The journal would show that the lost batches had been confirmed, which no power loss can cause.
    fs::write(directory.path().join(JOURNAL), "").unwrap();

    let store = FjallStore::open(config(directory.path()).build().unwrap()).await.unwrap();
    let mut records = Vec::new();
    for key in keys() {
        records.push(store.get(&key).await.unwrap());
    }
    let recovered: Vec<_> = records.iter().flatten().cloned().collect();
    assert!(SAMPLE.records.starts_with(&recovered), "{records:?}");
    reached(if recovered.is_empty() { "a torn log without outcomes" } else { "a torn log with outcomes" });
    store.close().await.unwrap();
}

/// Overwrites a part of the log or the journal. If the store opens, it has every outcome.
pub(crate) async fn check_damaged(file: u8, at: usize, damage: &[u8]) {
    let (directory, name) = (crashed_store(), if file.is_multiple_of(2) { LOG } else { JOURNAL });
    let mut bytes = fs::read(directory.path().join(name)).unwrap();
    let at = at % (bytes.len() + 1);
    bytes.splice(at..bytes.len().min(at + damage.len()), damage.iter().copied());
    fs::write(directory.path().join(name), bytes).unwrap();

    let config = config(directory.path()).build().unwrap();
    let Ok(store) = FjallStore::open(config.clone()).await else {
        reached("a damaged store that is refused");
        drop((FjallStore::verify(&config), FjallStore::export(&config, std::io::sink())));
        return;
    };
    reached("a damaged store that opens");
    for (key, record) in keys().iter().zip(&SAMPLE.records) {
        assert_eq!(store.get(key).await.unwrap().as_ref(), Some(record));
    }
    read_all(&store).await;
    drop(store.close().await);
}

fn crashed_store() -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    for (path, content) in &SAMPLE.files {
        let path = directory.path().join(path);
        match content {
            Some(bytes) => fs::write(path, bytes).unwrap(),
            None => fs::create_dir(path).unwrap(),
        }
    }
    directory
}
