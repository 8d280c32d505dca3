//! The `EINMAL_` variables and `RUST_LOG`, which each case sets for a child process.

use std::process::Command;

use einmal::MemoryStore;
use einmal_app::{Consumer, Jobs, RateLimit, Service, axum, handler};
use serde_json::{Value, json};

use crate::common::listener;
use crate::http::receiver;

/// Set in the child process, to the name of the service's constructor.
const CONSTRUCTOR: &str = "EINMAL_TEST_CONSTRUCTOR";

async fn start_and_stop(constructor: &str) {
    async fn nothing() {}
    let store = MemoryStore::default();
    let jobs = |name: &str| {
        let jobs = Jobs::builder(store.clone(), name).build().unwrap();
        Consumer::jobs(&jobs).concurrency(2).rate_limit(RateLimit::per_second(1))
    };
    let new = if constructor == "new" { Service::new } else { Service::builder };
    let service = new(store.clone())
        .consume(jobs("send-mail"), handler(nothing))
        .consume(jobs("exports"), handler(nothing))
        .accept_webhook("/a", receiver("shop"), handler(nothing))
        .webhook("/w", receiver("billing"), handler(nothing));
    if let Err(error) = service.serve(listener().0, axum::Router::new()).run_until(async {}).await {
        eprintln!("refused: {error:#}");
    }
}

/// Returns the standard error of a service that runs with the space-separated `variables`.
fn log(constructor: &str, variables: &str) -> String {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "environment::variables_override_the_code", "--nocapture"])
        .env_clear()
        .env(CONSTRUCTOR, constructor)
        .envs(variables.split(' ').map(|pair| pair.split_once('=').unwrap()))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[tokio::test]
async fn variables_override_the_code() {
    if let Ok(constructor) = std::env::var(CONSTRUCTOR) {
        return start_and_stop(&constructor).await;
    }
    let log = log(
        "builder",
        "EINMAL_LOG_FORMAT=JSON EINMAL_CONCURRENCY=\"8\" EINMAL_CONCURRENCY_SEND_MAIL=3 EINMAL_RATE_LIMIT=600/min \
         einmal_jobs_exports__rate_limit=off EINMAL_RETENTION=36h EINMAL_RETENTION_BILLING=40d EINMAL_RETENTION_SHOP=",
    );
    let lines = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let settings = lines.filter(|line| line["message"] == "effective settings");
    assert_eq!(
        Value::from_iter(settings.map(|line| json!([
            line["concurrency"],
            line["rate_limit"],
            line["retention"]
        ]))),
        json!([[3, "600 per 60s", "36h"], [8, "off", "36h"], [8, "600 per 60s", "31d"], [null, null, "40d"]])
    );
    assert!(!log.contains("EINMAL_"), "{log}");
}

#[test]
fn mistakes_are_named() {
    for (constructor, variables, expected) in [
        ("builder", "EINMAL_RETENTION=7", "refused: EINMAL_RETENTION must be a duration with a unit"),
        ("new", "EINMAL_RETENTION=7", "ignored: EINMAL_RETENTION must be"),
        ("builder", "EINMAL_RETENTION=5s", "retention must be between 30s"),
        ("builder", "EINMAL_SHOP_CONCURRENCY=1 EINMAL_CONCURRENCY_SHOP=2", "have different values"),
        ("builder", "EINMAL_CONCURENCY=7", "did you mean EINMAL_CONCURRENCY?"),
        ("builder", "EINMAL_MAX_ATTEMPTS=7", "does not read EINMAL_MAX_ATTEMPTS"),
        ("builder", "EINMAL_CONCURRENCY_EXPORT=7", "\"JOBS_EXPORTS\""),
        ("builder", "EINMAL_CONCURRENCY_BILLING=7", "EINMAL_CONCURRENCY_BILLING has no effect"),
        ("builder", "RUST_LOG=shop=debug", "RUST_LOG hides"),
        ("new", "RUST_LOG=einmal_app=info", "RUST_LOG hides"),
    ] {
        let log = log(constructor, variables);
        assert!(log.contains(expected), "{variables}: {log}");
    }
    let log =
        log("builder", "RUST_LOG=shop=debug,einmal=warn EINMAL_STORE=data EINMAL_ADMIN_SERVICE_PORT=80");
    assert!(!log.contains("EINMAL_") && !log.contains("RUST_LOG") && !log.contains("INFO"), "{log}");
}
