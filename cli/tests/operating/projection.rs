//! Tests that `stats` and the doctor judge a store's capacity by the limits of the service and not their own.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use einmal::jobs::{Job, Jobs};
use einmal::store::queue::{Entry, EntryId, History, QueueName};
use einmal::{DedupStore, SledConfig, SledStore};
use serde_json::json;

use crate::doctor::doctor;

#[tokio::test]
async fn stats_and_doctor_warn_of_a_store_that_will_not_hold_its_retention() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().to_str().unwrap();
    let store = SledStore::open(SledConfig::new(path).unwrap()).await.unwrap();
    // The stored row of a service that has handled 200 messages a second for an hour.
    let step = UNIX_EPOCH.elapsed().unwrap().as_secs() / 300;
    let ids: BTreeMap<_, _> = (step - 12..=step).map(|step| (step, 60_000)).collect();
    let row = json!({
        "id": 1, "version": 1, "first_step": step - 12, "first_usage": { "keys": 0, "bytes": 0 },
        "usage": { "keys": 720_000, "key_capacity": 100_000_000, "bytes": 216_000_000 },
        "scopes": { "a": { "retention_seconds": 8 * 86_400, "ids": ids } },
    });
    let (queue, id) = (QueueName::new("einmal:growth").unwrap(), EntryId::from_bytes([1; 16]));
    let entry = Entry { queue, id, order: 0, delay: Duration::ZERO, body: row.to_string().into() };
    store.queue().unwrap().bury(entry, "row".to_owned(), History::default()).await.unwrap();
    store.close().await.unwrap();

    // The row has 300 bytes per ID, but sled takes about 750 once IDs expire.
    let stats = Command::new(env!("CARGO_BIN_EXE_einmal")).args(["stats", "--store", path]).output().unwrap();
    for output in [String::from_utf8(stats.stdout).unwrap(), doctor(&["--store", path, "--strict"], &[], 1)] {
        let output = output.split_whitespace().collect::<Vec<_>>().join(" ");
        for part in ["138.2 million message IDs (96.3 GiB)", "full in 5 days", "at most 4 days"] {
            assert!(output.contains(part), "{output}");
        }
    }
}

#[cfg(unix)]
#[tokio::test]
async fn doctor_fails_for_a_worker_at_a_limit_on_keys() {
    for (max_keys, per_scope, is_full) in [(1, 2, true), (2, 1, true), (usize::MAX, usize::MAX, false)] {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().to_str().unwrap();
        let config = SledConfig::builder(path).max_keys(max_keys).max_keys_per_scope(per_scope);
        let store = SledStore::open(config.build().unwrap()).await.unwrap();
        Jobs::builder(store.clone(), "mail").build().unwrap().enqueue(Job::new("a", "")).await.unwrap();
        let output = doctor(&["--store", path], &[], is_full.into());
        assert_eq!(output.contains("refuses new IDs"), is_full, "{output}");
        store.close().await.unwrap();
    }
}
