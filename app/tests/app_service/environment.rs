//! The `EINMAL_` variables and `RUST_LOG`, which each case sets for a child process.

use std::process::Command;
use std::time::Duration;

use einmal::MemoryStore;
use einmal_app::api::{Accept, Api};
use einmal_app::{Consumer, Jobs, Policy, RateLimit, Service, axum, handler};
use serde_json::{Value, json};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::common::listener;
use crate::http::receiver;

/// Set in the child process, to the name of the service's constructor, and optionally ` after filter` for a
/// subscriber of the program's own.
const CONSTRUCTOR: &str = "EINMAL_TEST_CONSTRUCTOR";

async fn start_and_stop(constructor: &str) {
    async fn nothing() {}
    let (constructor, subscriber) = constructor.split_once(" after ").unwrap_or((constructor, ""));
    if subscriber == "filter" {
        let filter = Targets::new().with_target("shop", tracing::Level::ERROR);
        tracing_subscriber::fmt().finish().with(filter).init();
    }
    let store = MemoryStore::default();
    let jobs = |name: &str| {
        let jobs = Jobs::builder(store.clone(), name).build().unwrap();
        Consumer::jobs(&jobs).concurrency(2).rate_limit(RateLimit::per_second(1))
    };
    let policy = Policy::builder().retention(Duration::from_secs(7200)).build().unwrap();
    let service = Service::builder(store.clone())
        .consume(jobs("send-mail"), handler(nothing))
        .consume(jobs("exports").policy(policy), handler(nothing))
        .accept_webhook("/a", receiver("shop"), handler(nothing))
        .webhook("/w", receiver("billing"), handler(nothing));
    // Only an API with a worker logs its retention.
    let api = Api::new(axum::Router::new().route("/api", axum::routing::post(nothing))).unscoped();
    let api = api.long_running(Accept::new("reports", "/operations"));
    let service = if constructor == "api" { service.api(api) } else { service };
    if constructor == "start" {
        return service.start().await.unwrap().1.run_until(async {}).await.unwrap();
    }
    if let Err(error) = service.serve(listener().0, axum::Router::new()).run_until(async {}).await {
        eprintln!("refused: {error:#}");
    }
}

/// Returns the standard error of a service that runs with the space-separated `variables`. `~` is a space.
fn log(constructor: &str, variables: &str) -> String {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "environment::variables_override_the_code", "--nocapture"])
        .env_clear()
        .env(CONSTRUCTOR, constructor)
        .envs(
            variables
                .split(' ')
                .map(|pair| pair.split_once('=').unwrap())
                .map(|(name, value)| (name, value.replace('~', " "))),
        )
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

fn settings(log: &str) -> Value {
    let lines = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let settings = lines.filter(|line| line["message"] == "effective settings");
    settings.map(|line| json!([line["concurrency"], line["rate_limit"], line["retention"]])).collect()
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
    assert_eq!(
        settings(&log),
        json!([[3, "600 per 60s", "36h"], [8, "off", "36h"], [8, "600 per 60s", "31d"], [null, null, "40d"]])
    );
    assert!(!log.contains("EINMAL_"), "{log}");
}

#[test]
fn retention_without_a_scope_raises_that_of_apis_and_webhooks_and_never_lowers_it() {
    // Two consumers are followed by the webhooks `shop` and `billing`, and by the API.
    for (variables, expected) in [
        ("EINMAL_RETENTION=36h", ["36h", "36h", "31d", "31d", "8d"]),
        ("EINMAL_RETENTION=20d", ["20d", "20d", "31d", "31d", "20d"]),
        ("EINMAL_RETENTION=60d", ["60d"; 5]),
        ("EINMAL_RETENTION=60d EINMAL_RETENTION_SHOP=40d", ["60d", "60d", "40d", "60d", "60d"]),
    ] {
        let settings = settings(&log("api", &format!("EINMAL_LOG_FORMAT=json {variables}")));
        let retentions = settings.as_array().unwrap().iter().map(|part| part[2].as_str().unwrap());
        assert_eq!(Vec::from_iter(retentions), expected, "{variables}");
    }
}

#[test]
fn mistakes_are_named() {
    for (constructor, variables, expected) in [
        ("builder", "EINMAL_RETENTION=7", "refused: EINMAL_RETENTION must be a duration with a unit"),
        ("builder", "EINMAL_RETENTION=5s", "refused: EINMAL_RETENTION must be at least 30s"),
        ("builder", "EINMAL_RETENTION_SHOP=10s", "refused: EINMAL_RETENTION_SHOP must be at least 30s"),
        ("builder", "EINMAL_RATE_LIMIT=5k/s", "refused: EINMAL_RATE_LIMIT must be"),
        ("builder", "EINMAL_SHOP_CONCURRENCY=1 EINMAL_CONCURRENCY_SHOP=2", "have different values"),
        ("builder", "EINMAL_CONCURENCY=7", "did you mean EINMAL_CONCURRENCY?"),
        ("builder", "EINMAL_MAX_ATTEMPTS=7", "does not read EINMAL_MAX_ATTEMPTS"),
        ("builder", "EINMAL_CONCURRENCY_EXPORT=7", "\"JOBS_EXPORTS\""),
        ("builder", "EINMAL_CONCURRENCY_BILLING=7", "EINMAL_CONCURRENCY_BILLING has no effect"),
        ("builder", "RUST_LOG=shop=debug", "RUST_LOG hides"),
        ("start", "RUST_LOG=info", "has no `tracing` subscriber"),
        ("builder", "RUST_LOG=einmal_app=info", "RUST_LOG hides"),
        ("start after filter", "OTHER=1", "add `einmal=warn`"),
    ] {
        let log = log(constructor, variables);
        assert!(log.contains(expected), "{variables}: {log}");
    }
    let log =
        log("builder", "RUST_LOG=shop=debug,einmal=warn EINMAL_STORE=data EINMAL_ADMIN_SERVICE_PORT=80");
    assert!(!log.contains("EINMAL_") && !log.contains("RUST_LOG") && !log.contains("INFO"), "{log}");
}

#[test]
fn unsupported_directives_of_rust_log_are_named_and_the_others_apply() {
    for (filter, has_info, has_warning) in [
        ("", true, false),
        ("warn,~einmal=info,", true, false),
        ("info,", true, false),
        ("warn,einmal=loud", false, true),
        ("einmal[attempt{id=1}]=debug", true, true),
    ] {
        let log = log("builder", &format!("RUST_LOG={filter}"));
        assert_eq!(log.contains("effective settings"), has_info, "{filter}: {log}");
        assert_eq!(log.contains("in RUST_LOG is ignored"), has_warning, "{filter}: {log}");
    }
}

#[test]
fn rates_may_name_what_they_count_and_service_links_are_ignored() {
    let links = "EINMAL_RETENTION_PORT=tcp://127.0.0.1:80 EINMAL_RETENTION_SERVICE_HOST=127.0.0.1 \
        EINMAL_RETENTION_SERVICE_PORT_HTTP=80 EINMAL_RATE_LIMIT_PORT_80_TCP_PROTO=tcp";
    for (rate, expected) in [
        ("100~req/s", "100 per 1s"),
        ("100~requests/s", "100 per 1s"),
        ("10r/s", "10 per 1s"),
        ("5~jobs/min", "5 per 60s"),
    ] {
        let log = log("builder", &format!("EINMAL_RATE_LIMIT={rate} {links}"));
        assert!(log.contains(expected) && !log.contains("EINMAL_"), "{log}");
    }
}
