//! Tests that a setting for IDs, scope or order is refused if it would be discarded, and accepted otherwise.

use einmal::outbox::Bound;
use einmal::worker::{DurableRetries, Lanes, WorkerConfig};
use einmal::{Context, Failure, InvalidSetting, MemoryStore};
use einmal_http::webhook::{Provider, WebhookReceiver, WebhookReceiverBuilder};
use einmal_http::{IdempotencyLayer, IdempotencyLayerBuilder};
use einmal_test_support::logs::Logs;
use tower::ServiceExt;

use crate::common::post;

fn refused<T>(built: Result<T, InvalidSetting>) -> Option<&'static str> {
    built.err().map(|error| error.field())
}

async fn nothing(_: Context) -> Result<(), Failure> {
    Ok(())
}

fn provider() -> Provider {
    Provider::shopify(["hush"]).unwrap()
}

#[test]
fn scope_function_may_not_be_replaced_before_its_layer_is_built() {
    let new = || IdempotencyLayer::builder(MemoryStore::default());
    let scoped = |builder: IdempotencyLayerBuilder| builder.scope(|_| async { Ok("ada".to_owned()) });
    let built = scoped(new()).build().unwrap();
    let cases = [
        (new().unscoped().unscoped(), None),
        (scoped(new().unscoped()), None),
        (built.to_builder(), None),
        (built.to_builder().unscoped(), None),
        (scoped(built.to_builder()), None),
        (scoped(new()).unscoped(), Some("scope")),
        (scoped(scoped(new())), Some("scope")),
        (scoped(built.to_builder()).unscoped(), Some("scope")),
    ];
    for (case, (builder, expected)) in cases.into_iter().enumerate() {
        assert_eq!(refused(builder.build()), expected, "case {case}");
    }
}

#[tokio::test]
async fn provider_may_not_discard_a_setting_for_ids() {
    let cloud_events = Provider::cloud_events_from_anyone;
    let cases = [
        (provider().or_body_as_id().or_body_as_id(), None),
        (provider().id_from_fields(["/a"]).id_from_fields(["/a"]), None),
        (provider().id_from_fields(["/a"]).or_at_least_once(), None),
        (cloud_events().or_at_least_once(), None),
        (provider().id_from_fields(["/a"]).id_from_fields(["/b"]), Some("id_from_fields")),
        (provider().or_body_as_id().or_at_least_once(), Some("or_body_as_id")),
        (provider().or_at_least_once().or_body_as_id(), Some("or_body_as_id")),
        (cloud_events().or_body_as_id(), Some("or_body_as_id")),
    ];
    for (case, (provider, expected)) in cases.into_iter().enumerate() {
        let builder = || WebhookReceiver::builder(provider.clone(), "events");
        assert_eq!(refused(builder().build(MemoryStore::default(), nothing)), expected, "case {case}");
        assert_eq!(
            refused(builder().build_accepting(MemoryStore::default(), nothing)),
            expected,
            "case {case}"
        );
    }
}

#[tokio::test]
async fn tenant_loses_no_event_because_its_provider_discards_a_setting() {
    let provider = || Provider::cloud_events_from_anyone().or_body_as_id();
    let builder = WebhookReceiver::per_tenant(
        "shops",
        |_| Some("ada".into()),
        move |_| async move { Ok(Some(provider())) },
    );
    let mut request = post("/", "none", r#"{"specversion":"1.0","source":"s","id":"1"}"#);
    request.headers_mut().insert("content-type", "application/cloudevents+json".parse().unwrap());
    let receiver = builder.build(MemoryStore::default(), nothing).unwrap();
    assert_eq!(receiver.oneshot(request).await.unwrap().status(), 200);
}

#[tokio::test]
async fn receiver_may_not_discard_a_setting_for_the_order() {
    let new = || WebhookReceiver::builder(provider(), "events");
    let with = |lanes| new().worker(WorkerConfig { lanes, ..WorkerConfig::default() });
    let cases = [
        (with(Lanes::default()), None),
        (with(Lanes::default()).ordering_key_at("/a"), None),
        (with(Lanes::Key).ordering_key_at("/a"), None),
        (with(Lanes::None), None),
        (new().ordering_key_at("/a").ordering_key_at("/a"), None),
        (with(Lanes::Key), Some("lanes")),
        (with(Lanes::None).ordering_key_at("/a"), Some("lanes")),
        (new().ordering_key_at("/a").ordering_key_at("/b"), Some("ordering_key")),
        (new().ordering_key(|_| None).ordering_key_at("/a"), Some("ordering_key")),
    ];
    for (case, (builder, expected)) in cases.into_iter().enumerate() {
        assert_eq!(
            refused(builder.build_accepting(MemoryStore::default(), nothing)),
            expected,
            "case {case}"
        );
    }
    assert_eq!(refused(with(Lanes::Key).build(MemoryStore::default(), nothing)), Some("lanes"));
}

#[tokio::test]
async fn wait_mode_refuses_durable_retries_even_if_a_later_call_turns_them_off() {
    let build = |builder: WebhookReceiverBuilder| refused(builder.build(MemoryStore::default(), nothing));
    let new = || WebhookReceiver::builder(provider(), "events");
    assert_eq!(build(new().durable_retries(None)), None);
    let with_retries = || new().durable_retries(DurableRetries::default());
    assert_eq!(build(with_retries()), Some("durable_retries"));
    assert_eq!(build(with_retries().durable_retries(None)), Some("durable_retries"));
}

#[tokio::test]
async fn second_durable_retries_may_not_drop_a_field_of_the_first() {
    let holding = DurableRetries::default().dead_letter_holds_key(true);
    let builder =
        WebhookReceiver::builder(provider(), "events").ordering_key_at("/a").durable_retries(holding);
    let builder = builder.durable_retries(DurableRetries::default());
    assert!(refused(builder.build_accepting(MemoryStore::default(), nothing)).is_some());
}

#[tokio::test]
async fn wait_mode_warns_of_queue_settings_even_if_they_have_their_default_values() {
    let warnings = Logs::warnings();
    let new = |name| WebhookReceiver::builder(provider(), name);
    for (builder, name, expected) in [
        (new("sets-nothing"), "sets-nothing", 0),
        (new("sets-bound").bound(Bound::default()), "sets-bound", 1),
        (new("sets-worker").worker(WorkerConfig::default()), "sets-worker", 1),
    ] {
        builder.build(MemoryStore::default(), nothing).unwrap();
        assert_eq!(warnings.count(&["no effect outside accept mode", name]), expected, "{name}");
    }
}
