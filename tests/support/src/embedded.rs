//! The conformance harness for the embedded stores, generic over their storage engine.

use std::collections::BTreeMap;
use std::fs;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use async_trait::async_trait;
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine};
use einmal_testkit::ManualClock;
use einmal_testkit::conformance::{Bounds, Harness};
use tempfile::TempDir;

/// Opens each store in its own temporary directory. A case uses only one store, so a reopen always refers to the last
/// directory.
#[derive(Debug)]
pub struct Embedded<E> {
    clock: ManualClock,
    last: Mutex<Option<(TempDir, Bounds)>>,
    engine: PhantomData<E>,
}

impl<E> Default for Embedded<E> {
    fn default() -> Self {
        Self { clock: ManualClock::default(), last: Mutex::default(), engine: PhantomData }
    }
}

impl<E: Engine> Embedded<E> {
    async fn open_at(&self, directory: &Path, bounds: Bounds) -> EmbeddedStore<E> {
        let config = EmbeddedConfig::builder(directory)
            .max_keys(bounds.max_keys)
            .max_keys_per_scope(bounds.max_keys_per_scope)
            .clock(self.clock.shared())
            .build()
            .unwrap();
        EmbeddedStore::open(config).await.unwrap()
    }

    fn take_last(&self) -> (TempDir, Bounds) {
        self.last.lock().unwrap().take().unwrap()
    }

    async fn open_in(&self, directory: TempDir, bounds: Bounds) -> EmbeddedStore<E> {
        let store = self.open_at(directory.path(), bounds).await;
        *self.last.lock().unwrap() = Some((directory, bounds));
        store
    }
}

#[async_trait]
impl<E: Engine> Harness for Embedded<E> {
    type Store = EmbeddedStore<E>;

    async fn open(&self, bounds: Bounds) -> EmbeddedStore<E> {
        self.open_in(TempDir::new().unwrap(), bounds).await
    }

    async fn advance(&self, by: Duration) {
        self.clock.advance(by);
    }

    fn lists(&self) -> bool {
        true
    }

    async fn step_wall(&self, seconds: i64) -> bool {
        self.clock.step_wall(seconds);
        true
    }

    async fn reopen(&self, store: EmbeddedStore<E>) -> Option<EmbeddedStore<E>> {
        let (directory, bounds) = self.take_last();
        store.close().await.unwrap();
        Some(self.open_in(directory, bounds).await)
    }

    /// Simulates a crash by copying the files while the store is open. Later writes affect only the original files.
    async fn crash(&self, store: EmbeddedStore<E>) -> Option<EmbeddedStore<E>> {
        let (old, bounds) = self.take_last();
        let new = TempDir::new().unwrap();
        // Read until two consecutive reads agree, so that the copy is a consistent snapshot.
        let mut files = read_all_files(old.path());
        loop {
            let again = read_all_files(old.path());
            if again == files {
                break;
            }
            files = again;
        }
        for (name, bytes) in files {
            let path = new.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
        store.close().await.unwrap();
        Some(self.open_in(new, bounds).await)
    }
}

/// Reads all files under `directory`, keyed by their relative paths.
fn read_all_files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(next) = directories.pop() {
        for entry in fs::read_dir(next).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path);
            } else if let Ok(bytes) = fs::read(&path) {
                // A file that is deleted meanwhile is skipped. The caller's next read detects the change.
                files.insert(path.strip_prefix(directory).unwrap().to_owned(), bytes);
            }
        }
    }
    files
}
