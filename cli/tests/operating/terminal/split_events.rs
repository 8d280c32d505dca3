//! Tests that the commands show and erase events that share one original, on every store.

use einmal::format::JsonArray;
use einmal::worker::{Lanes, Worker, WorkerConfig};
use einmal::{Context, Failure, IdSource, Idempotent, Identify, Scope, Settings};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::assert_contains;
use crate::harness::{Deployment, StoreKind};

#[test]
fn erase_deletes_other_events_only_with_whole_messages() {
    let order = |n| json!({ "id": format!("order{n}"), "to": format!("c{n}@example.com") });
    let array = (0..40).map(order).collect::<Value>().to_string();
    for kind in [StoreKind::Sled, StoreKind::Fjall, StoreKind::Postgres, StoreKind::Redis] {
        let Some(deployment) = Deployment::new(kind) else { continue };
        let (mut test, store) = super::erasure::start(&deployment);
        let worker = test.runtime.block_on(async {
            let settings =
                Settings::new(Scope::new("arrays").unwrap()).format(JsonArray).store_dead_letters();
            let settings = settings.identify(Identify::new([IdSource::json_pointer("/id")]));
            let handler = async |_: Context| Err::<(), _>(Failure::reject("no stock"));
            let config = WorkerConfig { lanes: Lanes::None, ..WorkerConfig::default() };
            Worker::new(&Idempotent::new(store, handler, settings).unwrap(), config).unwrap()
        });
        let ((controller, source), stop) = (einmal_testkit::manual_source(), CancellationToken::new());
        let stopped = stop.clone();
        let task = test.runtime.spawn(async move { drop(worker.run(source, stopped).await) });
        let _other_worker = test.running.replace((controller, stop, task));
        test.deliver_record("", "shop", &array);

        let printed = test.expect_exit(3, "erase c2@example.com --yes");
        assert_contains(&printed, &["1 dead letter is deleted", "39 matches remain", "--whole-messages"]);
        assert_eq!(
            test.expect_exit(0, "dead-letters --payload --all --json").matches("c39@example.com").count(),
            39
        );
        let report = test.json(0, "erase c2@example.com --whole-messages --yes");
        assert_eq!((&report["dead_letters"], &report["originals"]), (&json!(39), &json!(1)));
        assert_contains(&test.expect_exit(1, "erase c2@example.com --yes"), &["Nothing matches"]);
    }
}
