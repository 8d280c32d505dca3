//! What the release stored and found is read and found today.

mod answers;
mod embedded;
mod postgres;
mod redis;
mod unfinished;

use std::path::{Path, PathBuf};
use std::process::Command;

use einmal::claim::Record;
use einmal::{DedupKey, MessageId, Scope};
use tempfile::TempDir;

use crate::ids;

#[derive(Clone, Copy, PartialEq)]
enum Release {
    V0_1_0,
    /// The first with queues, and with Redis.
    V0_1_1,
}

impl Release {
    fn data(self) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join(match self {
            Self::V0_1_0 => "released/data",
            Self::V0_1_1 => "released/data/0.1.1",
        })
    }
}

/// One of its stores, in a folder of the test's own.
struct Made {
    release: Release,
    directory: TempDir,
    /// Each key that was ever claimed, with its record as it was read last.
    records: Vec<(DedupKey, Option<Record>)>,
}

impl Made {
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

    /// How many keys it has besides those in `records`: they belong to its unfinished work.
    fn other_keys(&self) -> u64 {
        if self.release == Release::V0_1_0 { 0 } else { self.read("other-keys.txt").parse().unwrap() }
    }
}

/// What is stored under a key is looked for under it, byte for byte.
#[tokio::test]
async fn messages_have_the_ids_and_fingerprints_that_they_had() {
    let found = ids::found().await.unwrap();
    let released = std::fs::read_to_string(Release::V0_1_0.data().join("ids.txt")).unwrap();
    assert_eq!(found.lines().count(), released.lines().count());
    for (found, released) in found.lines().zip(released.lines()) {
        // Prints of two versions are not compared with each other, so that a record of the release answers all the same.
        // Only what is named by its place may have got another: there a place can come to hold another message.
        let of_place = released.starts_with("position");
        let known = |line: &str| line.rsplit_once("\tv").map(|(key, _)| key.to_owned());
        if of_place && print_version(found) != print_version(released) {
            assert_eq!(known(found), known(released));
        } else {
            assert_eq!(found, released);
        }
    }
}

#[tokio::test]
async fn messages_have_exactly_the_ids_and_fingerprints_that_0_1_1_found() {
    let found = ids::found().await.unwrap();
    for released in std::fs::read_to_string(Release::V0_1_1.data().join("ids.txt")).unwrap().lines() {
        assert!(found.lines().any(|found| found == released), "{released}");
    }
}

fn print_version(line: &str) -> Option<&str> {
    line.rsplit_once("\tv")?.1.split(' ').next()
}
