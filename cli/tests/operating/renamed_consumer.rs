//! Tests that `einmal doctor` finds a renamed consumer before it is deployed.

use einmal::check::Severity;
use einmal::operator::Operator;
use einmal::{SledConfig, SledStore};
use einmal_app::{Nats, Service, handler};
use einmal_nats::async_nats::{ConnectOptions, jetstream};
use einmal_services::nats::{Server, program_or_skip};
use einmal_services::wait::until_async;
use einmal_test_support::logs::Logs;
use serde_json::Value;

use crate::doctor::doctor;
use crate::harness::TIMEOUT;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renamed_consumer_is_told_its_old_scope_whether_or_not_the_worker_runs() {
    let Some(program) = program_or_skip() else { return };
    let (server, folder) = (Server::start(&program, "").unwrap(), tempfile::tempdir().unwrap());
    let (address, path) = (server.address(), folder.path().to_str().unwrap());
    let client =
        jetstream::new(ConnectOptions::new().retry_on_initial_connect().connect(&address).await.unwrap());
    until_async("the stream", TIMEOUT, async || client.create_stream("payments").await.is_ok()).await;
    client.publish("payments", r#"{"id": 1}"#.into()).await.unwrap().await.unwrap();

    let check_all = || {
        for (flags, severity) in [
            (&["ledger"][..], "passed"),
            (&["books"], "warning"),
            (&["books", "--scope", "ledger"], "passed"),
            (&["books", "--new-scope"], "passed"),
        ] {
            let arguments =
                ["--json", "--store", path, "nats", &address, "--stream=payments", "--declare", "--consumer"];
            let report: Value = serde_json::from_str(&doctor(&[&arguments, flags].concat(), &[], 0)).unwrap();
            let findings = report["targets"][0]["findings"].as_array().unwrap();
            let finding = findings.iter().find(|finding| finding["check"] == "scope").unwrap();
            assert_eq!(finding["severity"], severity, "{flags:?}: {finding}");
            assert!(
                severity == "passed" || finding["fix"].as_str().unwrap().contains(r#"`.scope("ledger")`"#)
            );
        }
    };
    let store = SledStore::open(SledConfig::new(path).unwrap()).await.unwrap();
    let operator = Operator::new(store.clone());
    let consumer = Nats::new(address.clone()).subscribe("payments", "ledger").id_at("/id");
    let stop = einmal_app::CancellationToken::new();
    // The service would otherwise install its own subscriber, and other tests could not capture their warnings.
    Logs::warnings();
    let service = Service::builder(store).consume(consumer, handler(|| async {}));
    let running = tokio::spawn(service.run_until(stop.clone().cancelled_owned()));
    let is_recorded =
        async || operator.check_scope("other", |_| true).await.unwrap().severity == Severity::Warning;
    until_async("the recorded origin", TIMEOUT, is_recorded).await;
    check_all();
    stop.cancel();
    running.await.unwrap().unwrap();
    check_all();
}
