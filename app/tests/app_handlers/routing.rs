//! Routers.

use einmal::{Delivery, Idempotent, MemoryStore, Position, Scope, Settings, SledTx};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Failure, IntoHandler, Message, MessageId, Plain, Router, Sender, State, Unknown, handler};

use crate::common::{consume, dead_letter, delivery, sled};

async fn report(State(route): State<&'static str>, out: Sender) -> anyhow::Result<()> {
    out.send(Message::to("out").json(route)?)?;
    Ok(())
}

async fn route_of(router: Router, message: Delivery) -> String {
    let to = |route| handler(report).with_state(route);
    let router = router.route("7", to("7")).route("orders", to("orders")).fallback(to("fallback"));
    let test = Harness::new(Plain(router)).destination("out");
    assert_eq!(test.process(&message).await, Outcome::Handled);
    test.sent("out").await.remove(0)
}

#[tokio::test]
async fn each_selector_finds_its_route_or_the_fallback() {
    let structured = [("content-type", "Application/CloudEvents+json"), ("ce_type", "7")];
    let event = r#"{"id":"1","source":"s","type":"orders"}"#;
    let binary = [("ce_id", "1"), ("ce_source", "s"), ("ce_type", "7")];
    for (router, payload, headers, expected) in [
        (Router::by_topic(), "", &[][..], "orders"),
        (Router::by_header("Kind"), "", &[("kind", "7")], "7"),
        (Router::by_header("kind"), "", &[("kind", "8")], "fallback"),
        (Router::by_header("kind"), "", &[], "fallback"),
        (Router::by_cloud_event_type(), "", &binary, "7"),
        (Router::by_cloud_event_type(), event, &structured, "orders"),
        (Router::by_json_field("/a/b"), r#"{"a":{"b":7}}"#, &[], "7"),
        (Router::by_json_field("type"), event, &[], "orders"),
        (Router::by_json_field("type"), "{}", &[], "fallback"),
    ] {
        assert_eq!(
            route_of(router, delivery("a", payload, headers)).await,
            expected,
            "{payload} {headers:?}"
        );
    }
}

#[tokio::test]
async fn unknown_type_is_skipped_retried_or_dead_lettered() {
    for (unknown, expected) in [
        (Unknown::Skip, Outcome::Skipped),
        (Unknown::Retry, Outcome::Postponed),
        (Unknown::DeadLetter, Outcome::DeadLettered),
    ] {
        let test =
            Harness::new(Router::by_json_field("type").route("a", handler(|| async {})).unknown(unknown));
        assert_eq!(test.process(&delivery("a", r#"{"type":"b"}"#, &[])).await, expected);
        assert_eq!(test.process(&delivery("b", "no JSON", &[])).await, Outcome::DeadLettered);
    }
}

#[tokio::test]
async fn plain_and_transactional_routes_can_be_mixed_and_classified() {
    async fn write(id: MessageId, tx: &mut SledTx) -> anyhow::Result<()> {
        Ok(tx.append("ids", id.as_str())?)
    }
    let router = Router::by_json_field("/0")
        .route("write", handler(write))
        .route("fail", handler(|| async { Err::<(), _>("broken") }))
        .unknown(Unknown::Skip)
        .classify(|_| Some(Failure::reject("classified")));
    let (_dir, store) = sled().await;
    let test = Harness::with_store(store.clone(), router.clone());
    assert_eq!(test.deliver("a", &["write"]).await, Outcome::Handled);
    assert_eq!(test.deliver("b", &["fail"]).await, Outcome::DeadLettered);
    assert_eq!(dead_letter(&test), ("classified".into(), "broken".into()));

    let as_tx_handler = Idempotent::in_tx(store.clone(), router, Settings::new(Scope::new("other").unwrap()));
    consume(&as_tx_handler.unwrap(), &[r#"["write"]"#, r#"["other"]"#]).await;
    assert_eq!(store.view("ids").unwrap().len().unwrap(), 2);
}

#[tokio::test]
async fn type_with_two_routes_is_refused() {
    let (store, nothing) = (MemoryStore::default(), handler(|| async {}));
    let router = Router::by_topic().route("a", nothing.clone()).route("a", nothing).unknown(Unknown::Skip);
    let run = router.into_run(&store);
    let refused = Idempotent::from_run(store, run, Settings::new(Scope::new("test").unwrap())).err().unwrap();
    assert!(refused.to_string().contains(r#"is set twice for "a""#), "{refused}");
}

const UNKNOWN: &str = r#"{"type":"viewed"}"#;
const TYPELESS: &str = "{}";

/// Asserts that of several messages without an ID, only these are skipped, and the others are dead-lettered.
async fn assert_skips(router: impl IntoHandler<MemoryStore>, skipped: &[&str]) {
    let test = Harness::new(router);
    for payload in [UNKNOWN, r#"{"type":"paid"}"#, TYPELESS, "no JSON"] {
        let expected = if skipped.contains(&payload) { Outcome::Skipped } else { Outcome::DeadLettered };
        let message = Delivery::new(Position::in_log("orders", 0, 0), Some(payload.into()));
        assert_eq!(test.process(&message).await, expected, "{payload}");
    }
}

#[tokio::test]
async fn only_a_message_that_the_router_skips_needs_no_id() {
    let orders = || Router::by_json_field("type").route("paid", handler(|| async {}));
    let skipping = || orders().unknown(Unknown::Skip);
    assert_skips(skipping(), &[UNKNOWN]).await;
    assert_skips(Router::by_topic().route("orders", skipping()).unknown(Unknown::DeadLetter), &[UNKNOWN])
        .await;
    assert_skips(skipping().layer(tower::layer::util::Identity::new()), &[UNKNOWN]).await;
    assert_skips(orders().missing_type(Unknown::Skip).unknown(Unknown::Retry), &[TYPELESS]).await;
    assert_skips(orders().fallback(handler(|| async {})), &[]).await;
}
