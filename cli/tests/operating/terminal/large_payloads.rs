//! Tests that a list of large dead letters is complete, although the worker reads only the start of each.

use std::collections::BTreeMap;

use einmal::__private::without_payloads;
use einmal::operator::{Filter, Operator};
use einmal::store::embedded::SocketStore;

use super::{TestWorker, assert_contains};

/// Returns the sizes of the payloads that the worker sends for a list, sorted by ID, because an export has no order.
fn listed_sizes(worker: &TestWorker, archived: bool) -> Vec<usize> {
    worker.runtime.block_on(async {
        let store = SocketStore::connect(std::path::Path::new(&worker.address)).await.unwrap().unwrap();
        let operator = without_payloads(&Operator::new(store));
        let mut export = operator.export(&Filter { archived, ..Filter::default() }).await.unwrap();
        let mut sizes = BTreeMap::new();
        while let Some(dead_letter) = export.next().await.unwrap() {
            let id = dead_letter.key.unwrap().id().as_str().to_owned();
            sizes.insert(id, dead_letter.delivery.unwrap().payload().unwrap().len());
        }
        sizes.into_values().collect()
    })
}

#[test]
fn list_reads_only_the_start_of_a_large_dead_letter() {
    let mut worker = TestWorker::with_dead_letters(&[]);
    let payload = format!("{} the-end", "x".repeat(100_000));
    worker.deliver_record("large", "ada", &payload);
    // The start of this one ends within its key, so it is read whole.
    worker.deliver_record("long-key", "k".repeat(20_000), "small");

    for flags in ["", "--archived"] {
        assert_eq!(listed_sizes(&worker, !flags.is_empty()), [1024, 5]);
        let list = worker.expect_exit(0, &format!("dead-letters --list {flags}"));
        assert_contains(&list, &["no rate for large", "no rate for long-key"]);
        for filter in ["--record-key ada", "--payload-contains the-end"] {
            let found = worker.json(0, &format!("dead-letters --list {filter} {flags}"));
            assert_eq!((found.as_array().unwrap().len(), found[0]["key"]["id"].as_str()), (1, Some("large")));
        }
        let shown = worker.json(0, &format!("dead-letters --payload --id large {flags}"));
        assert!(shown[0]["payload"]["text"] == payload.as_str(), "--payload must show all of it");
        if flags.is_empty() {
            worker.expect_exit(0, "archive --scope orders --yes");
        }
    }
}
