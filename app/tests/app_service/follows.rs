//! A job queue is refused if a consumer that it follows can't tell what it has yet to handle.

use einmal_app::webhook::{Provider, Verified, WebhookReceiver, WebhookReceiverBuilder};
use einmal_app::{Consumer, Failure, Jobs, MemoryStore, Service, handler};
use einmal_testkit::manual_source;

use crate::common::refusal;

async fn nothing() -> Result<(), Failure> {
    Ok(())
}

fn receiver(name: &str) -> WebhookReceiverBuilder {
    WebhookReceiver::builder(
        Provider::custom("test", |webhook| Ok(Verified::Event(webhook.id_at("/id")))),
        name,
    )
}

#[tokio::test]
async fn source_that_cannot_be_followed_is_refused_with_the_reason() {
    let cases = [
        ("paymnets", "which this service does not run"),
        ("own", "only Kafka, RabbitMQ, NATS and accepted webhooks"),
        ("jobs:timers", "it is a job queue"),
        ("/waiting", "use `accept_webhook`"),
        ("/unordered", "its events have no ordering key"),
        ("/ordered", "remove `durable_retries(None)`"),
    ];
    for (name, reason) in cases {
        let store = MemoryStore::default();
        let timers = Jobs::builder(store.clone(), "timers").build().unwrap();
        let (_broker, source) = manual_source();
        let service = Service::builder(store)
            .consume(Consumer::jobs(&timers).durable_retries(None).follows(name), handler(nothing))
            .consume(Consumer::from_source(source, "own").order_by_key(), handler(nothing))
            .webhook("/waiting", receiver("waiting"), handler(nothing))
            .accept_webhook("/unordered", receiver("unordered"), handler(nothing))
            .accept_webhook("/ordered", receiver("ordered").ordering_key_at("/key"), handler(nothing));
        let error = refusal(service).await;
        assert!(error.contains("the worker of jobs:timers can't start") && error.contains(reason), "{error}");
    }
}
