//! The checks of the server's settings, and of our own.

use einmal::Policy;
use einmal::check::Severity::{self, Failed, Unreachable, Warning};
use einmal_nats::{DeadLetterSubject, NatsConfig, NatsConfigBuilder, NatsDestination, check};
use einmal_tests::running::Runs;
use serde_json::{Value, json};

use crate::fixture::{Nats, SECOND, start};

async fn issues(config: NatsConfigBuilder, dead_letters: Option<&str>) -> Vec<(&'static str, Severity)> {
    let dead_letters = dead_letters.map(|subject| DeadLetterSubject::Fixed(subject.into()));
    let findings = check(&config.build().unwrap(), &Policy::default(), dead_letters.as_ref()).await;
    findings
        .iter()
        .filter(|found| found.severity >= Warning)
        .map(|found| (found.check, found.severity))
        .collect()
}

#[tokio::test]
async fn unsafe_consumer_settings_are_reported_and_stop_a_worker_before_any_delivery() {
    let Some(nats) = Nats::start("").await else { return };
    nats.send_numbered(0..1).await;
    let second = SECOND.as_nanos();
    for (settings, expected) in [
        (json!({}), &[][..]),
        (json!({ "ack_policy": "all" }), &[("ack_policy", Failed)]),
        (json!({ "ack_policy": "none" }), &[("ack_policy", Failed)]),
        (json!({ "deliver_subject": "push" }), &[("consumer", Failed)]),
        (json!({ "headers_only": true }), &[("consumer", Failed)]),
        (json!({ "inactive_threshold": 600 * second }), &[("consumer", Warning)]),
        (json!({ "ack_wait": 30 }), &[("ack_wait", Failed)]),
        (json!({ "ack_wait": second }), &[("ack_wait", Warning)]),
        (
            json!({ "backoff": [9 * second], "max_deliver": 9 }),
            &[("ack_wait", Warning), ("delivery_limit", Warning)],
        ),
        (
            json!({ "backoff": [second, 1], "max_deliver": 9 }),
            &[("ack_wait", Failed), ("delivery_limit", Warning)],
        ),
        (json!({ "max_ack_pending": 10 }), &[("max_ack_pending", Warning)]),
        (json!({ "max_bytes": 1000 }), &[("max_bytes", Warning)]),
        (json!({ "max_deliver": 1 }), &[("delivery_limit", Failed)]),
    ] {
        nats.create_consumer(settings.clone()).await;
        assert_eq!(issues(nats.config(), None).await, expected, "{settings}");
        if let [(_, Failed), ..] = expected {
            let error = start(nats.config().declare(), Runs::default().counter()).end().await.unwrap_err();
            assert!(error.to_string().contains("orders.billing"), "{error}");
        }
        assert_eq!(nats.deliveries().await, 0, "{settings}");
        nats.delete_consumer().await;
    }
}

#[tokio::test]
async fn check_inspects_the_streams_and_creates_nothing() {
    let Some(mut nats) = Nats::start("").await else { return };
    assert_eq!(issues(nats.config(), Some("dead")).await, [("consumer", Failed), ("dead_letters", Warning)]);
    assert_eq!(issues(nats.config().declare(), Some("dead")).await, []);
    let other = NatsConfig::builder(nats.server.address(), "other", "billing");
    assert_eq!(issues(other.clone().declare(), None).await, [("consumer", Failed)]);
    assert_eq!(issues(other.declare_stream(["other"]), None).await, [("retention", Warning)]);
    let account = nats.api("INFO", Value::Null).await;
    assert_eq!([&account["streams"], &account["consumers"]], [1, 0]);

    assert_eq!(issues(nats.config().declare(), Some("orders.dead")).await, [("dead_letters", Failed)]);
    nats.replace_stream(json!({ "max_age": 0, "retention": "workqueue" })).await;
    nats.create_consumer(json!({ "filter_subject": "orders.*" })).await;
    assert_eq!(issues(nats.config(), Some("orders.dead")).await, [("dead_letters", Failed)]);
    assert_eq!(issues(nats.config(), Some("orders.dead.billing")).await, []);
    assert_eq!(issues(nats.config().filter("orders.paid"), None).await, [("consumer", Failed)]);
    nats.create_stream("memory", "memory", json!({ "storage": "memory" })).await;
    assert_eq!(issues(nats.config(), Some("memory")).await, [("dead_letters", Warning)]);
    nats.create_stream("interest", "interest", json!({ "retention": "interest" })).await;
    assert_eq!(issues(nats.config(), Some("interest")).await, [("dead_letters", Failed)]);
    nats.server.kill();
    assert_eq!(issues(nats.config(), None).await, [("connection", Unreachable)]);
}

#[tokio::test]
async fn settings_that_change_under_a_running_worker_are_checked_again() {
    let Some(nats) = Nats::start("").await else { return };
    nats.create_consumer(json!({})).await;
    nats.send_numbered(0..1).await;
    let running = start(nats.config(), Runs::default().counter());
    nats.until_settled().await;
    nats.create_consumer(json!({ "ack_wait": 1_000_000 })).await;
    assert!(running.end().await.unwrap_err().to_string().contains("redelivers after 1ms"));
}

#[test]
fn invalid_settings_are_named_without_showing_secrets() {
    for address in ["", "ws://host", "amqp://u:hush@host", "nats://u:1/hush@host", "nats://host?token=hush"] {
        let config = NatsConfig::builder(address, "orders", "billing");
        let error = config.clone().build().unwrap_err();
        assert!(error.field() == "address" && !format!("{config:?}{error}").contains("hush"), "{address}");
    }
    let config = NatsConfig::builder("nats://u:hush@a, [::1]:1", "orders", "billing");
    assert!(!format!("{config:?}").contains("hush"));
    assert_eq!(config.clone().build().unwrap().broker(), "nats://a:4222,nats://[::1]:1");
    assert_eq!(config.filter("a b").build().unwrap_err().field(), "filter");
    assert_eq!(NatsConfig::builder("host", "orders.*", "billing").build().unwrap_err().field(), "stream");
    for subject in ["a.>", "a..b", "$JS.API.INFO"] {
        assert_eq!(NatsDestination::subject("host", subject).build().unwrap_err().field(), "subject");
    }
}

#[tokio::test]
async fn missing_stream_is_named_as_the_cause_and_has_no_durability() {
    let Some(nats) = Nats::start("").await else { return };
    let config = NatsConfig::builder(nats.server.address(), "typo", "billing").declare().build().unwrap();
    let findings = check(&config, &Policy::default(), None).await;
    assert_eq!(findings.iter().map(|found| found.check).collect::<Vec<_>>(), ["connection", "consumer"]);
    assert!(findings[1].to_string().contains("declare_stream"), "{findings:?}");
}

#[tokio::test]
async fn max_ack_pending_below_the_batch_size_is_reported() {
    let Some(nats) = Nats::start("").await else { return };
    nats.create_consumer(json!({ "max_ack_pending": 1000 })).await;
    for (size, is_reported) in [(1000, false), (1001, true)] {
        let policy = Policy::builder().batch(size, SECOND).build().unwrap();
        let findings = check(&nats.config().build().unwrap(), &policy, None).await;
        let finding = findings.iter().find(|found| found.check == "max_ack_pending").unwrap();
        assert_eq!(finding.severity == Warning, is_reported, "{finding}");
    }
}
