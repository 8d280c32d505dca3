//! Tests that the commands show and erase events that share one original, on every store.

use std::sync::Arc;

use einmal::format::JsonArray;
use einmal::operator::Operator;
use einmal::store::queue::{ListKind, QueueName};
use einmal::worker::{Lanes, Worker, WorkerConfig};
use einmal::{Context, DedupStore, Failure, IdSource, Idempotent, Identify, Scope, Settings};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{assert_contains, erased_exit};
use crate::harness::{Deployment, StoreKind, until};

#[test]
fn erase_deletes_other_events_only_with_whole_messages() {
    // Each erasure waits for a minute, because its message is recent.
    std::thread::scope(|scope| {
        for kind in [StoreKind::Sled, StoreKind::Fjall, StoreKind::Postgres, StoreKind::Redis] {
            scope.spawn(move || erase_on(kind));
        }
    });
}

/// On a shared store, events share their original only after all workers have had three seconds to report.
async fn has_reported(store: &Arc<dyn DedupStore>) -> bool {
    let workers = Operator::new(store.clone()).workers().await.unwrap();
    let watchers = QueueName::new("einmal:watchers").unwrap();
    let requests = store.queue().unwrap().list(&watchers, ListKind::Dead, None, 9).await.unwrap().entries;
    workers.iter().any(|worker| worker.scope.as_str() == "arrays")
        && requests.iter().any(|request| request.age.as_secs() >= 3)
}

fn erase_on(kind: StoreKind) {
    let order = |n| json!({ "id": format!("order{n}"), "to": format!("c{n}@example.com") });
    let array = (0..40).map(order).collect::<Value>().to_string();
    let Some(deployment) = Deployment::new(kind) else { return };
    let (mut test, store) = super::erasure::start(&deployment);
    let worker = test.runtime.block_on(async {
        let settings = Settings::new(Scope::new("arrays").unwrap()).format(JsonArray).store_dead_letters();
        let settings = settings.identify(Identify::new([IdSource::json_pointer("/id")]));
        let handler = async |_: Context| Err::<(), _>(Failure::reject("no stock"));
        let config = WorkerConfig { lanes: Lanes::None, ..WorkerConfig::default() };
        Worker::new(&Idempotent::new(store.clone(), handler, settings).unwrap(), config).unwrap()
    });
    let ((controller, source), stop) = (einmal_testkit::manual_source(), CancellationToken::new());
    let stopped = stop.clone();
    let task = test.runtime.spawn(async move { drop(worker.run(source, stopped).await) });
    let _other_worker = test.running.replace((controller, stop, task));
    until("a report", || test.runtime.block_on(has_reported(&store)));
    test.deliver_record("", "shop", &array);

    let printed = test.expect_exit(3, "erase c2@example.com --yes");
    assert_contains(&printed, &["1 dead letter is deleted", "39 matches remain", "--whole-messages"]);
    assert_eq!(
        test.expect_exit(0, "dead-letters --payload --all --json").matches("c39@example.com").count(),
        39
    );
    let report = test.json(erased_exit(kind), "erase c2@example.com --whole-messages --yes");
    assert_eq!(report["remaining"], 0);
    assert_eq!((&report["dead_letters"], &report["originals"]), (&json!(39), &json!(1)));
    assert_contains(&test.expect_exit(1, "erase c2@example.com --yes"), &["Nothing matches"]);
}
