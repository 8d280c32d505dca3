//! Checks that the current code reads the stores that the releases wrote, and computes the same message IDs and
//! fingerprints.

mod auctions;
mod brokers;
mod embedded;
mod meters;
mod postgres;
mod records;
mod redis;
mod step_tables;
mod unfinished;
mod waiting;

use std::path::{Path, PathBuf};
use std::process::Command;

use einmal::claim::{Phase, Record};
use einmal::identity::Fingerprint;
use einmal::store::DedupStoreExt;
use einmal::store::embedded::StoreFormat;
use einmal::{DedupKey, MemoryStore, MessageId, Scope};
use tempfile::TempDir;

use crate::format_ids::Identity;
use crate::{derived_ids, ids, nested_route};

#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Release {
    V0_1_0,
    /// Version 0.1.1 added queues and the Redis store.
    V0_1_1,
    /// Version 0.1.2 added single writes, job pools, pauses and the index of dead letters.
    V0_1_2,
    /// Version 0.1.3 added compact records, waiting messages, steps, formats and MQTT.
    V0_1_3,
    /// Version 0.1.4 added transactional steps, shared payloads, and IDs from fields, content and tenants.
    V0_1_4,
    /// Version 0.1.5 changed no format, but added the prefix of a nested route to its fingerprint.
    V0_1_5,
    /// Version 0.1.6 added the ID rules of each scope, and the identity of the database.
    V0_1_6,
    /// Version 0.1.7 added the topics for which a Kafka group has had an offset.
    V0_1_7,
    /// Version 0.1.8 changed no format.
    V0_1_8,
    /// Version 0.1.9 changed no format.
    V0_1_9,
    /// Version 0.1.10 changed no format.
    V0_1_10,
    /// Version 0.2.0 added the jobs of dead-letter hooks, doubts, held timers and the positions in logs.
    V0_2_0,
    /// Version 0.3.0 added the stand-in IDs of messages that have none.
    V0_3_0,
}

impl Release {
    /// Returns this release and all later ones.
    fn and_later(self) -> impl Iterator<Item = Self> {
        use Release::*;
        let all = [
            V0_1_0, V0_1_1, V0_1_2, V0_1_3, V0_1_4, V0_1_5, V0_1_6, V0_1_7, V0_1_8, V0_1_9, V0_1_10, V0_2_0,
            V0_3_0,
        ];
        all.into_iter().filter(move |release| *release >= self)
    }

    fn store_format(self) -> StoreFormat {
        if self >= Self::V0_1_3 { StoreFormat::Compact } else { StoreFormat::Original }
    }

    fn data(self) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join(match self {
            Self::V0_1_0 => "released/data",
            Self::V0_1_1 => "released/data/0.1.1",
            Self::V0_1_2 => "released/data/0.1.2",
            Self::V0_1_3 => "released/data/0.1.3",
            Self::V0_1_4 => "released/data/0.1.4",
            Self::V0_1_5 => "released/data/0.1.5",
            Self::V0_1_6 => "released/data/0.1.6",
            Self::V0_1_7 => "released/data/0.1.7",
            Self::V0_1_8 => "released/data/0.1.8",
            Self::V0_1_9 => "released/data/0.1.9",
            Self::V0_1_10 => "released/data/0.1.10",
            Self::V0_2_0 => "released/data/0.2.0",
            Self::V0_3_0 => "released/data/0.3.0",
        })
    }

    fn identities(self, file: &str) -> Vec<Identity> {
        let lines = std::fs::read_to_string(self.data().join(file)).unwrap();
        lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    fn unpack(self, name: &str) -> TempDir {
        let directory = tempfile::tempdir().unwrap();
        let archive = self.data().join(format!("{name}.tar.gz"));
        let tar = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(directory.path()).status();
        assert!(tar.unwrap().success(), "tar");
        directory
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
        let directory = release.unpack(store);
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
            assert!(line_matches(computed, released), "{computed} does not match {released}");
        }
    }
}

#[tokio::test]
async fn ids_and_fingerprints_match_the_later_releases() {
    let computed = ids::compute().await.unwrap();
    for release in Release::V0_1_1.and_later() {
        for released in std::fs::read_to_string(release.data().join("ids.txt")).unwrap().lines() {
            assert!(computed.lines().any(|computed| line_matches(computed, released)), "{released}");
        }
    }
}

#[tokio::test]
async fn ids_from_fields_content_deliveries_and_tenants_match_the_releases() {
    let computed = derived_ids::compute().await.unwrap();
    for released in Release::V0_1_4.and_later().flat_map(|release| release.identities("derived-ids.jsonl")) {
        let matches = |(name, id, fingerprint): &Identity| {
            (name, id) == (&released.0, &released.1) && fingerprint_matches(*fingerprint, released.2)
        };
        assert!(computed.iter().any(matches), "{released:?} is not in {computed:#?}");
    }
}

/// The fingerprint of 0.1.4 lacks the prefix of the path.
#[tokio::test]
async fn response_of_a_nested_route_is_replayed_and_detects_conflicts() {
    for release in Release::V0_1_4.and_later() {
        check_nested_route(release).await;
    }
}

async fn check_nested_route(release: Release) {
    let json = std::fs::read_to_string(release.data().join("nested-route.json")).unwrap();
    let (scope, id, record): (String, String, Record) = serde_json::from_str(&json).unwrap();
    let Phase::Completed(outcome) = record.phase else { panic!("not completed") };
    let (store, key) =
        (MemoryStore::default(), DedupKey::new(Scope::new(scope).unwrap(), MessageId::new(id).unwrap()));
    let claim = records::expect_acquired(records::claim(&store, &key, record.fingerprint).await);
    let _ = store.complete(&claim, outcome.result.bytes().cloned()).await.unwrap();

    let retry = nested_route::transfer(&store, "100", "today").await.unwrap();
    assert_eq!(retry, (200, "100 sent by the release".to_owned()), "{release:?}");
    assert_eq!(nested_route::transfer(&store, "200", "today").await.unwrap().0, 422, "{release:?}");
}

/// Returns whether the fingerprints are equal, or `computed` has only gained a type, an address or an envelope. It then has
/// the other form of its version, and every store compares the two by the first half of their digests.
fn fingerprint_matches(computed: Option<Fingerprint>, released: Option<Fingerprint>) -> bool {
    let has_gained = |(computed, released): (Fingerprint, Fingerprint)| {
        computed.version() == released.version() ^ 32 && !computed.conflicts_with(&released)
    };
    computed == released || computed.zip(released).is_some_and(has_gained)
}

/// Compares two lines of `ids.txt`.
fn line_matches(computed: &str, released: &str) -> bool {
    fn parse(line: &str) -> (&str, Option<Fingerprint>) {
        let Some((key, fingerprint)) = line.rsplit_once("\tv") else { return (line, None) };
        let (version, hex) = fingerprint.split_once(' ').unwrap();
        let digest = Vec::from_iter((0..32).map(|at| u8::from_str_radix(&hex[2 * at..][..2], 16).unwrap()));
        let json = serde_json::json!({ "version": version.parse::<u8>().unwrap(), "digest": digest });
        (key, Some(serde_json::from_value(json).unwrap()))
    }
    let (computed, released) = (parse(computed), parse(released));
    computed.0 == released.0 && fingerprint_matches(computed.1, released.1)
}

fn fingerprint_version(line: &str) -> Option<&str> {
    line.rsplit_once("\tv")?.1.split(' ').next()
}
