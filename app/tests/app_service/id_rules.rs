//! A changed ID rule on the ways in that have no broker. `tests/tests/app/mistakes.rs` has the others.

use einmal_app::axum::body::Body;
use einmal_app::axum::http::Request;
use einmal_app::webhook::{Provider, Verified, WebhookReceiver};
use einmal_app::{Consumer, Delivery, Position, Service, handler, store};
use einmal_test_support::logs::Logs;
use tower_service::Service as _;

use crate::common::until;

const EVENT: &str = r#"{"a": "1", "b": "2"}"#;

#[tokio::test]
async fn changed_rule_is_reported_once_for_an_own_loop_and_for_webhooks() {
    async fn nothing() {}
    let folder = tempfile::tempdir().unwrap();
    for (field, warnings) in [("/a", 0), ("/a", 0), ("/b", 3), ("/b", 0)] {
        let logs = Logs::default();
        let _logs = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::DEBUG));
        let provider = Provider::custom("test", |_| Ok(Verified::Event(None))).id_from_fields([field]);
        let (payments, ledger) = Consumer::from_loop("ledger");
        let service = Service::builder(store::sled(&folder).await.unwrap())
            .consume(payments.id_at(field), handler(nothing))
            .webhook("/wait", WebhookReceiver::builder(provider.clone(), "wait"), handler(nothing))
            .accept_webhook("/accept", WebhookReceiver::builder(provider, "accept"), handler(nothing));
        let (handle, running) = service.shutdown_delay(std::time::Duration::ZERO).start().await.unwrap();
        ledger.process(Delivery::new(Position::in_queue("payments"), Some(EVENT.into()))).await.unwrap();
        for path in ["/wait", "/accept"] {
            let request = Request::post(path).body(Body::from(EVENT)).unwrap();
            assert!(handle.routes().call(request).await.unwrap().status().is_success());
        }
        running.run_until(until("the rules", || logs.count(&["recorded the ID rule"]) == 3)).await.unwrap();
        assert_eq!(logs.count(&["WARN", "took its message IDs from"]), warnings, "{}", logs.text());
    }
}
