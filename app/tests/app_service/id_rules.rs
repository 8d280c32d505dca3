//! A changed ID rule on the ways in that have no broker. `tests/tests/app/mistakes` has the others.

use std::path::Path;

use einmal_app::axum::body::Body;
use einmal_app::axum::http::Request;
use einmal_app::webhook::{Provider, Verified, WebhookReceiver};
use einmal_app::{Consumer, Delivery, Position, Service, handler, store};
use einmal_test_support::logs::Logs;
use tower_service::Service as _;

use crate::common::until;

const EVENT: &str = r#"{"a": "1", "b": "2"}"#;

/// Handles one event on each way in. `fields` has the ID's field in the own loop, in wait mode and in accept mode.
async fn run(folder: &Path, fields: [&'static str; 3], accept: String) -> anyhow::Result<()> {
    async fn nothing() {}
    let logs = Logs::default();
    let _logs = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::DEBUG));
    let [in_loop, waiting, accepting] = fields;
    let provider = |field| Provider::custom("test", |_| Ok(Verified::Event(None))).id_from_fields([field]);
    let (payments, ledger) = Consumer::from_loop("ledger");
    let service = Service::builder(store::sled(folder).await?)
        .consume(payments.id_at(in_loop).configure(|builder| builder.accept(accept)), handler(nothing))
        .webhook("/wait", WebhookReceiver::builder(provider(waiting), "wait"), handler(nothing))
        .accept_webhook("/accept", WebhookReceiver::builder(provider(accepting), "accept"), handler(nothing));
    let (handle, running) = service.shutdown_delay(std::time::Duration::ZERO).start().await?;
    if ledger.process(Delivery::new(Position::in_queue("payments"), Some(EVENT.into()))).await.is_err() {
        return running.run_until(std::future::pending()).await;
    }
    for path in ["/wait", "/accept"] {
        let request = Request::post(path).body(Body::from(EVENT))?;
        assert!(handle.routes().call(request).await?.status().is_success());
    }
    running.run_until(until("the rules", || logs.count(&["recorded the ID rule"]) == 3)).await?;
    assert_eq!(logs.count(&["WARN", "message IDs"]), 0, "{}", logs.text());
    Ok(())
}

#[tokio::test]
async fn changed_rule_of_an_own_loop_or_a_webhook_is_refused_until_it_is_confirmed() {
    let folder = tempfile::tempdir().unwrap();
    let run = |fields, accept| Box::pin(run(folder.path(), fields, accept));
    run(["/a"; 3], String::new()).await.unwrap();
    for changed in [["/b", "/a", "/a"], ["/a", "/b", "/a"], ["/a", "/a", "/b"]] {
        let error = format!("{:#}", run(changed, String::new()).await.unwrap_err());
        assert!(error.contains("now takes them from") && error.contains("`/b`"), "{error}");
        let value = error.split_once("EINMAL_ACCEPT=").unwrap().1.split_once(',').unwrap().0;
        run(changed, value.to_owned()).await.unwrap();
    }
    for fields in [["/b"; 3], ["/a"; 3]] {
        run(fields, String::new()).await.unwrap();
    }
}
