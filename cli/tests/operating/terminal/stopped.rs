//! Tests `stats` against a service whose consumer has stopped at a hazard.

use einmal::__private::Deployment;
use einmal::{SledConfig, SledStore};
use einmal_app::{Consumer, Service, handler};
use einmal_test_support::service::Running;
use einmal_testkit::manual_source;
use serde_json::json;

use super::retries::NoBroker;
use super::{TestWorker, assert_contains};

#[test]
fn stopped_consumer_keeps_its_row_with_the_whole_reason() {
    let test = TestWorker::empty();
    let reason = format!("the store is behind{}: reset the offsets", " in this partition,".repeat(200));
    let hazard = reason.clone();
    let (has_stopped, stopped) = std::sync::mpsc::channel();
    let consumer = Consumer::from_adapter(NoBroker, move |worker, shutdown| async move {
        Deployment::new(&worker).stop(hazard, true);
        let (_broker, source) = manual_source();
        let result = worker.run(source, shutdown).await;
        has_stopped.send(()).unwrap();
        result
    });
    let store = test.runtime.block_on(SledStore::open(SledConfig::new(&test.address).unwrap())).unwrap();
    let service = Service::builder(store).consume(consumer.id_at("/id"), handler(|| async {}));
    let _running = test.runtime.block_on(async { Running::start(service) });
    stopped.recv().unwrap();

    let stats = test.expect_exit(0, "stats");
    assert_contains(&stats, &[&format!(":{}  stopped\n", std::process::id()), &reason]);
    assert!(!stats.contains("No worker is reporting"), "{stats}");
    let stats = test.json(0, "stats");
    assert_eq!((&stats["workers"], &stats["stopped_consumers"][0]["reason"]), (&json!([]), &json!(reason)));
}
