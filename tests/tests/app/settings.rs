//! Settings with which a service refuses to start.

use std::time::Duration;

use einmal::{InvalidSetting, MemoryStore};
use einmal_app::{Consumer, Kafka, Plain, Service};

use crate::common::{Collect, forward};

#[tokio::test]
async fn invalid_setting_is_named_with_its_part_before_anything_starts() {
    let service = || Service::builder(MemoryStore::default());
    let topic = |name: &str| Kafka::new("127.0.0.1:1").topic(name);
    let consume = |consumer: Consumer<_>| {
        service().task("early", async |_| panic!("a part has started")).consume(consumer, Plain(forward))
    };
    let grouped = || topic("a").group("g");
    for (service, expected) in [
        (service(), "service has nothing to run"),
        (service().shutdown_timeout(Duration::ZERO), "shutdown_timeout must be between 1s and 3600s"),
        (consume(topic("a")), "the Kafka consumer of a can't start: group must be set"),
        (consume(grouped().id_at("id")), "identify"),
        (consume(grouped().concurrency(0)), "must be between 1 and 100000"),
        (consume(grouped().drain(Duration::from_secs(16))), "drain must be at most 15s"),
        (
            consume(grouped()).consume(topic("b").group("g"), Plain(forward)),
            "scope \"g\" is used by two consumers",
        ),
        (
            service().destination("x", Collect::default()).destination("x", Collect::default()),
            "registered twice",
        ),
    ] {
        let error = service.run_until(async {}).await.unwrap_err();
        assert!(format!("{error:#}").contains(expected), "{error:#}");
        assert!(error.downcast_ref::<InvalidSetting>().is_some(), "{error:#}");
    }
}
