//! `einmal_kafka::check`, the checks of `einmal doctor`, on a new broker that enforces ACLs.

use std::collections::BTreeSet;
use std::time::Duration;

use einmal::check::Severity::{self, Failed, Passed, Unchecked, Unreachable, Warning};
use einmal_kafka::{DeadLetterTopic, KafkaConfig};
use einmal_services::{Service, address_or_skip, skip};
use einmal_tests::kafka::{Topic, WAIT_TIMEOUT, options, until};
use einmal_tests::kafka_acls::Resource;
use einmal_tests::kafka_broker::{DedicatedBroker, NO_DEDICATED_BROKER};
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, NewTopic, TopicReplication};

fn config(brokers: String, topics: &[&str]) -> KafkaConfig {
    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", brokers).set("group.id", "billing").set("group.instance.id", "replica-1");
    client.set("allow.auto.create.topics", "true").set("message.max.bytes", "1050000");
    KafkaConfig::builder(client).topics(topics.iter().copied()).build().unwrap()
}

/// Repeats the check until it has the `expected` findings, because new ACLs take effect asynchronously.
async fn assert_finds(brokers: String, topics: &[&str], expected: &[(Severity, &str)]) {
    let config = config(brokers, topics);
    einmal_services::wait::until_async("the findings", WAIT_TIMEOUT, async || {
        let findings =
            einmal_kafka::check(&config, Duration::from_secs(60), Some(DeadLetterTopic::default())).await;
        println!("{findings:?}");
        expected.iter().all(|(severity, text)| {
            findings.iter().any(|finding| finding.severity == *severity && finding.to_string().contains(text))
        })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_reports_each_problem_and_creates_no_topic_or_group() {
    let test = "check_reports_each_problem_and_creates_no_topic_or_group";
    if address_or_skip(Service::Kafka, test).is_none() {
        return;
    }
    // This check only waits, so it runs while the broker starts.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let config = config(silent.local_addr().unwrap().to_string(), &["orders"]);
    let unreachable = tokio::spawn(async move { einmal_kafka::check(&config, Duration::ZERO, None).await });
    let Some(broker) = DedicatedBroker::start_with_acls().await.unwrap() else {
        return skip(test, Service::Kafka, NO_DEDICATED_BROKER);
    };
    let address = broker.proxy.address();
    let admin: AdminClient<_> =
        ClientConfig::new().set("bootstrap.servers", address.to_string()).create().unwrap();
    let names = ["orders", "refunds", "refunds.dead-letter"];
    admin
        .create_topics(&names.map(|name| NewTopic::new(name, 1, TopicReplication::Fixed(1))), &options())
        .await
        .unwrap();
    let topics = || -> BTreeSet<String> {
        let metadata = admin.inner().fetch_metadata(None, WAIT_TIMEOUT).unwrap();
        metadata.topics().iter().map(|topic| topic.name().to_owned()).collect()
    };
    let expected = [
        (Passed, "1 broker"),
        (Failed, "there is no topic typo"),
        (Failed, "^none matches no topic"),
        (Warning, "topic refunds keeps messages for 7d"),
        (Warning, "orders.dead-letter does not exist"),
        (Warning, "raise max.message.bytes of refunds.dead-letter to 1050000"),
        (Warning, "typo.dead-letter does not exist"),
        (Warning, "goes to the store instead"),
        (Unchecked, "the ACLs were not checked"),
    ];
    assert_finds(address.to_string(), &["orders", "^ref", "typo", "^none"], &expected).await;
    assert_eq!(Vec::from_iter(topics()), names, "not even the offsets topic may be created");

    // The observer of this topic looks up its group, as any other consumer in the cluster would.
    let other = Topic::create(address.to_string(), "other", 1, &[]).await.unwrap();
    until("the offsets topic", || Ok(other.committed().is_ok())).await.unwrap();
    let expected = [
        (Passed, "may read the topic orders"),
        (Passed, "may describe the group"),
        (Unchecked, "READ ACL on the group"),
        (Unchecked, "WRITE ACL"),
    ];
    assert_finds(address.to_string(), &["orders"], &expected).await;
    assert!(admin.inner().fetch_group_list(Some("billing"), WAIT_TIMEOUT).unwrap().groups().is_empty());

    for topic in ["orders", "refunds.dead-letter"] {
        Resource::Topic(topic).allow_only_describe(address).unwrap();
    }
    Resource::Group("billing").hide(address).unwrap();
    let expected = [
        (Failed, "may not read the topic orders"),
        (Passed, "may read the topic refunds"),
        (Failed, "may not read the group billing"),
        (Unchecked, "dead-letter topic refunds.dead-letter could not be read"),
    ];
    assert_finds(address.to_string(), &["orders", "refunds"], &expected).await;
    let findings = unreachable.await.unwrap();
    assert_eq!(findings[0].severity, Unreachable);
    assert!(findings.iter().any(|finding| (finding.check, finding.severity) == ("topic", Unchecked)));
}
