//! The setups in which a worker can't work or loses messages. The doctor's checks and a worker must agree on each.

use einmal::check::Finding;
use einmal::check::Severity::{self, Failed, Passed, Unchecked, Warning};
use einmal::{MemoryStore, Policy};
use einmal_nats::{DeadLetterSubject, NatsConfig, NatsConfigBuilder, check, collector};
use einmal_services::free_port;
use einmal_services::wait::until_async;
use einmal_tests::running::{Runs, WAIT_TIMEOUT};
use serde_json::{Value, json};

use crate::cluster::proxy;
use crate::fixture::{
    DAY, DEAD_LETTER_SUBJECT, DEAD_LETTERS, Nats, SECOND, builder, fetch_one, server, start, subscribe,
    until_healthy,
};

async fn doctor(config: &NatsConfigBuilder) -> Vec<Finding> {
    check(&config.clone().build().unwrap(), &Policy::default(), Some(&DeadLetterSubject::default())).await
}

/// Asserts that the doctor's worst finding has this severity and names `cause`. A worker must refuse to subscribe
/// after a failure, and otherwise have the same warnings.
async fn assert_agree(config: NatsConfigBuilder, severity: Severity, cause: &str) {
    let findings = doctor(&config).await;
    let is_expected = |found: &Finding| found.severity == severity && found.to_string().contains(cause);
    assert!(findings.iter().any(is_expected), "{cause}: {findings:#?}");
    assert!(findings.iter().all(|found| found.severity <= severity.max(Unchecked)), "{cause}: {findings:#?}");

    let worker = builder(config).build(MemoryStore::default(), Runs::default().counter()).unwrap();
    let own = worker.into_client().subscribe().await.map(|subscription| subscription.findings);
    let own = own.unwrap_or_else(|error| vec![error.finding()]);
    assert_eq!(own.iter().any(Finding::is_failure), severity == Failed, "{cause}: {own:#?}");
    let warnings =
        |all: Vec<Finding>| Vec::from_iter(all.into_iter().filter(|found| found.severity == Warning));
    if severity == Failed {
        assert!(own.iter().any(|found| found.to_string().contains(cause)), "{cause}: {own:#?}");
    } else {
        assert_eq!(warnings(own), warnings(findings));
    }
}

async fn add_other_consumer(nats: &Nats, stream: &str, filter: &str) {
    let config = json!({ "durable_name": "other", "ack_policy": "explicit", "filter_subject": filter });
    let body = json!({ "stream_name": stream, "config": config });
    nats.change(&format!("CONSUMER.DURABLE.CREATE.{stream}.other"), body).await;
}

#[tokio::test]
async fn settings_of_the_stream_and_the_consumer() {
    let Some(nats) = Nats::start("").await else { return };
    for (stream, consumer, severity, cause) in [
        (json!({}), json!({}), Unchecked, "sync_interval"),
        (json!({ "max_age": 0 }), json!({}), Warning, "forever"),
        (json!({ "max_age": 30 * DAY }), json!({}), Warning, "for 30d"),
        (json!({ "max_age": 0, "retention": "workqueue" }), json!({}), Passed, "acknowledged"),
        (json!({ "max_age": DAY / 144 }), json!({}), Warning, "MaxAge 10min"),
        (json!({ "max_msgs": 100 }), json!({}), Warning, "MaxMsgs 100"),
        (json!({ "max_bytes": 9000 }), json!({}), Warning, "MaxBytes 9000"),
        (json!({ "max_msgs": 100, "discard": "new" }), json!({}), Passed, "unread"),
        (json!({ "max_msgs_per_subject": 1, "discard": "new" }), json!({}), Warning, "MaxMsgsPerSubject 1"),
        (json!({ "allow_rollup_hdrs": true }), json!({}), Warning, "Nats-Rollup"),
        (json!({ "storage": "memory" }), json!({}), Warning, "in memory"),
        (json!({}), json!({ "mem_storage": true }), Warning, "in memory"),
        (json!({}), json!({ "replay_policy": "original" }), Warning, "replay policy"),
        (json!({}), json!({ "max_waiting": 1 }), Warning, "MaxWaiting"),
        (json!({}), json!({ "filter_subject": "orders.*.eu" }), Passed, "orders.*.eu"),
    ] {
        nats.replace_stream(stream).await;
        nats.create_consumer(consumer).await;
        assert_agree(nats.config().declare(), severity, cause).await;
    }
    nats.update_stream("orders", json!({ "sealed": true })).await;
    assert_agree(nats.config(), Warning, "sealed").await;
}

#[tokio::test]
async fn filter_that_matches_no_subject() {
    let Some(nats) = Nats::start("").await else { return };
    assert_agree(nats.config().declare().filter("order.paid"), Failed, "matches none").await;
    assert_eq!(
        nats.pending().await,
        None,
        "a consumer with the wrong filter would refuse the corrected worker"
    );
    nats.create_consumer(json!({ "filter_subject": "orders.0" })).await;
    nats.send_numbered(0..1).await;
    nats.update_stream("orders", json!({ "subjects": ["orders.1"] })).await;
    assert_agree(nats.config().declare(), Warning, "matches none").await;
    nats.change("STREAM.PURGE.orders", Value::Null).await;
    assert_agree(nats.config(), Failed, "matches none").await;

    let running = start(nats.config(), Runs::default().counter());
    running.until_not_ready("matches none").await.unwrap();
    nats.update_stream("orders", json!({ "subjects": ["orders.*"] })).await;
    until_healthy(&running).await;

    nats.create_stream("eu", "eu.>", json!({})).await;
    nats.replace_stream(json!({ "sources": [{ "name": "eu" }] })).await;
    assert_agree(nats.config().declare().filter("eu.paid"), Unchecked, "other streams").await;
}

#[tokio::test]
async fn settings_of_the_dead_letter_stream() {
    let Some(nats) = Nats::start("").await else { return };
    nats.create_consumer(json!({})).await;
    for (settings, reader, severity, cause) in [
        (json!({}), None, Unchecked, "may publish"),
        (json!({ "no_ack": true }), None, Warning, "NoAck"),
        (json!({ "max_age": DAY }), None, Warning, "MaxAge 1d"),
        (json!({ "max_msgs": 5 }), None, Warning, "MaxMsgs 5"),
        (json!({ "max_msgs": 1, "discard": "new" }), None, Warning, "is full"),
        (json!({ "retention": "interest" }), Some("dead-letter.other"), Failed, "discards dead letters"),
        (json!({ "retention": "interest" }), Some("dead-letter.orders.*"), Passed, "dead letters"),
    ] {
        nats.create_stream(DEAD_LETTERS, "dead-letter.>", settings).await;
        if let Some(filter) = reader {
            add_other_consumer(&nats, DEAD_LETTERS, filter).await;
        }
        if cause == "is full" {
            nats.send(DEAD_LETTER_SUBJECT, &[], b"{}").await;
        }
        assert_agree(nats.config(), severity, cause).await;
        nats.change(&format!("STREAM.DELETE.{DEAD_LETTERS}"), Value::Null).await;
    }
}

#[tokio::test]
async fn missing_permissions() {
    // The denied subject, and whether the worker declares. The first worker that can declare does so.
    let cases = [
        ("$JS.API.STREAM.CREATE", true, Failed),
        ("$JS.API.CONSUMER.DURABLE.CREATE", true, Failed),
        ("$JS.ACK", true, Failed),
        ("$JS.ACK", false, Failed),
        ("$JS.API.CONSUMER.MSG.NEXT", false, Failed),
        ("$JS.API.CONSUMER.INFO", false, Failed),
        ("$JS.API.STREAM.INFO", true, Failed),
        ("$JS.API.STREAM.INFO", false, Unchecked),
        ("$JS.API.STREAM.MSG.GET", false, Warning),
    ];
    let users = cases.iter().enumerate().map(|(n, (denied, ..))| {
        format!("{{ user: u{n}, password: p, permissions: {{ publish: {{ deny: \"{denied}.>\" }} }} }}\n")
    });
    let users = String::from_iter(users);
    let settings =
        format!("no_auth_user: a\nauthorization {{ users: [{users} {{ user: a, password: p }}] }}");
    let Some(nats) = Nats::start(&settings).await else { return };
    nats.send_numbered(0..1).await;
    for (n, (denied, declares, severity)) in cases.into_iter().enumerate() {
        let address = nats.server.address().replace("//", &format!("//u{n}:p@"));
        let config = NatsConfig::builder(address, "orders", "billing");
        assert_agree(if declares { config.declare() } else { config }, severity, denied).await;
    }
    assert_eq!((nats.deliveries().await, nats.pending().await), (0, Some(1)));
}

#[tokio::test]
async fn declarations_that_other_streams_and_consumers_prevent() {
    let Some(nats) = Nats::start("").await else { return };
    let overlapping = NatsConfig::builder(nats.server.address(), "paid", "billing");
    assert_agree(overlapping.declare_stream(["orders.paid"]), Failed, "overlap").await;
    nats.create_stream(DEAD_LETTERS, "earlier", json!({})).await;
    assert_agree(nats.config().declare(), Failed, "already in use").await;
    nats.change(&format!("STREAM.DELETE.{DEAD_LETTERS}"), Value::Null).await;
    for (settings, filter, severity, cause) in [
        (json!({ "max_consumers": 1 }), "orders.b", Failed, "maximum"),
        (json!({ "retention": "workqueue" }), "orders.a", Failed, "workqueue"),
        (json!({ "retention": "workqueue" }), "orders.b", Unchecked, "will create"),
    ] {
        nats.replace_stream(settings).await;
        add_other_consumer(&nats, "orders", "orders.a").await;
        assert_agree(nats.config().declare().filter(filter), severity, cause).await;
    }
}

fn account(limits: &str) -> String {
    format!(
        "no_auth_user: a\naccounts {{ A {{ users: [{{ user: a, password: p }}], jetstream {{ {limits} }} }} }}"
    )
}

#[tokio::test]
async fn declarations_that_the_account_prevents() {
    for (limits, cause) in [("max_bytes_required: true", "create it yourself"), ("max_streams: 1", "maximum")]
    {
        let Some(server) = server(&account(limits)) else { return };
        let config = NatsConfig::builder(server.address(), "orders", "billing");
        assert_agree(config.declare_stream(["orders.>"]), Failed, cause).await;
    }
}

#[tokio::test]
async fn worker_and_collector_declare_within_a_limit_on_max_ack_pending() {
    let Some(nats) = Nats::start(&account("max_ack_pending: 500")).await else { return };
    nats.send_numbered(0..1).await;
    fetch_one(&*subscribe(nats.config().declare()).await).await;
    assert_eq!(nats.consumer().await["config"]["max_ack_pending"], 500);
    let operator = einmal::operator::Operator::new(MemoryStore::default());
    let collector = collector(nats.server.address(), DEAD_LETTER_SUBJECT).await.unwrap();
    collector.collect(&operator, None, |error| panic!("{error}")).await.unwrap();
}

#[tokio::test]
async fn too_few_replicas_in_a_cluster() {
    let addresses = [(); 3].map(|()| format!("127.0.0.1:{}", free_port().unwrap()));
    let routes = addresses.each_ref().map(|address| format!("nats://{address}"));
    let node = |n: usize| {
        server(&format!(
            "server_name: n{n}\ncluster {{ name: c, listen: {:?}, routes: {routes:?} }}",
            addresses[n]
        ))
    };
    let [Some(server), _second, _third] = [0, 1, 2].map(node) else { return };
    let nats = Nats { client: async_nats::connect(server.address()).await.unwrap(), server };
    let body = json!({ "name": "orders", "max_age": DAY, "num_replicas": 3 }).to_string();
    until_async("a leader", WAIT_TIMEOUT, async || {
        let request = async_nats::Request::new().payload(body.clone().into()).timeout(Some(SECOND));
        let response = nats.client.send_request("$JS.API.STREAM.CREATE.orders", request).await;
        response.is_ok_and(|response| String::from_utf8_lossy(&response.payload).contains("\"leader\""))
    })
    .await;
    nats.create_consumer(json!({ "num_replicas": 1 })).await;
    assert_agree(nats.config(), Warning, "consumer \"orders.billing\" has fewer than three replicas").await;
    let is_affected = nats.client.server_info().version.starts_with("2.10.");
    let replicated = if is_affected { "can skip redeliveries" } else { "has 3 replicas" };
    assert!(doctor(&nats.config()).await.iter().any(|found| found.found.contains(replicated)));
    let single = NatsConfig::builder(nats.server.address(), "single", "billing").declare_stream(["single"]);
    assert_agree(single, Warning, "stream \"single\" has fewer than three replicas").await;
}

/// A proxy adds the settings to the server's responses, because NATS 2.9 does not have them.
#[tokio::test]
async fn settings_of_newer_servers() {
    let Some(nats) = Nats::start("").await else { return };
    subscribe(nats.config().declare()).await;
    for (beside, setting, cause) in [
        (r#""retention":"#, r#""persist_mode":"async""#, "persist_mode"),
        (r#""retention":"#, r#""allow_msg_schedules":true"#, "schedule"),
        (r#""num_pending":"#, r#""paused":true"#, "paused"),
    ] {
        let config = proxy(&nats, move |mut frame| {
            if let Some((line, body)) = frame.split_once("\r\n").filter(|_| frame.contains(beside)) {
                let body = body.replace(beside, &format!("{setting},{beside}"));
                frame = format!("{} {}\r\n{body}", line.rsplit_once(' ').unwrap().0, body.len() - 2);
            }
            vec![(std::time::Duration::ZERO, frame)]
        });
        assert_agree(config.await, Warning, cause).await;
    }
}
