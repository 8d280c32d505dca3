//! Checks that the current code reads the stores that the releases wrote, and computes the same message IDs and
//! fingerprints.

mod brokers;
mod embedded;
mod postgres;
mod records;
mod redis;
mod unfinished;
mod waiting;

use std::path::{Path, PathBuf};
use std::process::Command;

use einmal::claim::Record;
use einmal::{DedupKey, MessageId, Scope, StoreFormat};
use tempfile::TempDir;

use crate::ids;

#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Release {
    V0_1_0,
    /// Version 0.1.1 added queues and the Redis store.
    V0_1_1,
    /// Version 0.1.2 added single writes, job pools, pauses and the index of dead letters.
    V0_1_2,
    /// Version 0.1.3 added compact records, waiting messages, steps, formats and MQTT.
    V0_1_3,
}

impl Release {
    fn store_format(self) -> StoreFormat {
        if self >= Self::V0_1_3 { StoreFormat::Compact } else { StoreFormat::Original }
    }

    fn data(self) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join(match self {
            Self::V0_1_0 => "released/data",
            Self::V0_1_1 => "released/data/0.1.1",
            Self::V0_1_2 => "released/data/0.1.2",
            Self::V0_1_3 => "released/data/0.1.3",
        })
    }
}

/// A store that a release wrote, unpacked into a temporary directory.
struct ReleasedStore {
    release: Release,
    directory: TempDir,
    /// Every key that the release claimed, with the record that the release last read for it.
    records: Vec<(DedupKey, Option<Record>)>,
}

impl ReleasedStore {
    fn unpack(release: Release, store: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let archive = release.data().join(format!("{store}.tar.gz"));
        let tar = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(directory.path()).status();
        assert!(tar.unwrap().success(), "tar");
        let lines = std::fs::read_to_string(directory.path().join("records.jsonl")).unwrap();
        let record = |line: &str| {
            let (scope, id, record): (String, String, _) = serde_json::from_str(line).unwrap();
            (DedupKey::new(Scope::new(scope).unwrap(), MessageId::new(id).unwrap()), record)
        };
        Self { release, directory, records: lines.lines().map(record).collect() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap()
    }

    /// Returns the number of keys that are not in `records`. They belong to the unfinished work.
    fn other_keys(&self) -> u64 {
        if self.release == Release::V0_1_0 { 0 } else { self.read("other-keys.txt").parse().unwrap() }
    }
}

/// A stored outcome is found only if its key is computed in the same way, byte for byte.
#[tokio::test]
async fn ids_and_fingerprints_match_0_1_0() {
    let computed = ids::compute().await.unwrap();
    let released = std::fs::read_to_string(Release::V0_1_0.data().join("ids.txt")).unwrap();
    assert_eq!(computed.lines().count(), released.lines().count());
    for (computed, released) in computed.lines().zip(released.lines()) {
        // The key must be unchanged, and so must the fingerprint, with one exception. IDs that are derived from a
        // position may have a new fingerprint version, because a position can be reused for another message. A record
        // of the release is still replayed then, because fingerprints of different versions never conflict.
        let is_position = released.starts_with("position");
        let without_fingerprint = |line: &str| line.rsplit_once("\tv").map(|(key, _)| key.to_owned());
        if is_position && fingerprint_version(computed) != fingerprint_version(released) {
            assert_eq!(without_fingerprint(computed), without_fingerprint(released));
        } else {
            assert_eq!(computed, released);
        }
    }
}

#[tokio::test]
async fn ids_and_fingerprints_match_the_later_releases() {
    let computed = ids::compute().await.unwrap();
    for release in [Release::V0_1_1, Release::V0_1_2, Release::V0_1_3] {
        for released in std::fs::read_to_string(release.data().join("ids.txt")).unwrap().lines() {
            assert!(computed.lines().any(|computed| computed == released), "{released}");
        }
    }
}

fn fingerprint_version(line: &str) -> Option<&str> {
    line.rsplit_once("\tv")?.1.split(' ').next()
}
