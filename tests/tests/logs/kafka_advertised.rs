//! A cluster whose bootstrap address works, but which advertises brokers that can't be reached.

use std::time::Duration;

use einmal::check::{Finding, Severity};
use einmal_kafka::{KafkaDestination, KafkaWorker};
use einmal_tests::broker_support::relay::{TestRelay, message, single_attempt};
use einmal_tests::kafka::{Topic, until};
use einmal_tests::kafka_proxy::KafkaProxy;
use einmal_tests::kafka_worker::Running;
use rdkafka::types::RDKafkaApiKey as Api;
use tokio::net::TcpSocket;

use crate::capture::capture_logs;

const SETTING: &str = "advertised.listeners";

struct Cluster {
    topic: Topic,
    proxy: KafkaProxy,
    closed_port: u16,
    /// Reserves the closed port, without listening on it.
    _socket: TcpSocket,
}

impl Cluster {
    async fn new(test: &str) -> Option<Self> {
        // Otherwise the topic would install another subscriber.
        capture_logs();
        let topic = Topic::for_test(test, 1, &[]).await.unwrap()?;
        // This creates the offsets topic, without which the ACLs are not checked.
        until("the offsets topic", || Ok(topic.committed().is_ok())).await.unwrap();
        let proxy = KafkaProxy::start(&topic).await.unwrap();
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        Some(Self { topic, proxy, closed_port: socket.local_addr().unwrap().port(), _socket: socket })
    }

    async fn check(&self) -> Vec<Finding> {
        let config = self.topic.config(self.proxy.member(&self.topic)).build().unwrap();
        einmal_kafka::check(&config, Duration::from_secs(8 * 86_400), None).await
    }

    async fn assert_check_fails(&self, host: &str) {
        let findings = self.check().await;
        assert_eq!(
            (findings[0].check, findings[0].severity),
            ("connection", Severity::Failed),
            "{findings:#?}"
        );
        let text = findings[0].to_string();
        println!("{text}");
        assert!(text.contains(&format!("{host}:{}", self.closed_port)) && text.contains(SETTING), "{text}");
        assert!(
            findings.iter().all(|finding| finding.severity != Severity::Passed || finding.check == "offsets")
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_fails_for_a_closed_port_or_an_unknown_name() {
    let Some(cluster) = Cluster::new("check_fails_for_a_closed_port_or_an_unknown_name").await else {
        return;
    };
    for host in ["127.0.0.1", "kafka.invalid"] {
        cluster.proxy.advertise(host, cluster.closed_port);
        cluster.assert_check_fails(host).await;
    }
}

/// Docker does this for a published port on which the container does not listen.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_fails_for_a_port_that_closes_each_connection() {
    let Some(cluster) = Cluster::new("check_fails_for_a_port_that_closes_each_connection").await else {
        return;
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let cluster = Cluster { closed_port: listener.local_addr().unwrap().port(), ..cluster };
    tokio::spawn(async move { while listener.accept().await.map(drop).is_ok() {} });
    cluster.proxy.advertise("127.0.0.1", cluster.closed_port);
    cluster.assert_check_fails("127.0.0.1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_names_an_advertised_port_that_stays_silent() {
    let Some(cluster) = Cluster::new("check_names_an_advertised_port_that_stays_silent").await else {
        return;
    };
    // The kernel accepts the connections.
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    cluster.proxy.advertise("127.0.0.1", port);
    let findings = cluster.check().await;
    assert_eq!(
        (findings[0].check, findings[0].severity),
        ("connection", Severity::Unreachable),
        "{findings:#?}"
    );
    let text = findings[0].to_string();
    assert!(text.contains(&format!("127.0.0.1:{port} (it accepts")) && text.contains(SETTING), "{text}");
}

/// The client closes its bootstrap connection after the response to its own request, which can be before the check's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_fails_even_if_its_own_request_gets_no_response() {
    let Some(cluster) = Cluster::new("check_fails_even_if_its_own_request_gets_no_response").await else {
        return;
    };
    cluster.proxy.advertise("127.0.0.1", cluster.closed_port);
    cluster.proxy.lose_topic_metadata();
    cluster.assert_check_fails("127.0.0.1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_warns_of_one_dead_broker_of_two() {
    let Some(cluster) = Cluster::new("check_warns_of_one_dead_broker_of_two").await else { return };
    cluster.proxy.add_broker(cluster.closed_port);
    let findings = cluster.check().await;
    assert!(findings[0].found.contains("2 brokers"), "{findings:#?}");
    assert_eq!((findings[1].check, findings[1].severity), ("connection", Severity::Warning), "{findings:#?}");
    assert!(findings[1].found.contains(&format!(":{} (", cluster.closed_port)), "{findings:#?}");
    assert_ne!(findings[2].check, "connection", "{findings:#?}");
    assert!(!findings.iter().any(Finding::is_failure), "{findings:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_reply_stays_unchecked() {
    let Some(cluster) = Cluster::new("slow_reply_stays_unchecked").await else { return };
    cluster.proxy.delay(&[Api::Fetch]);
    let findings = cluster.check().await;
    let permissions = findings.iter().find(|finding| finding.check == "permissions").unwrap();
    assert_eq!(permissions.severity, Severity::Unchecked, "{findings:#?}");
    assert!(!findings.iter().any(Finding::is_failure), "{findings:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_names_the_setting_and_is_not_ready_until_it_is_corrected() {
    let test = "worker_names_the_setting_and_is_not_ready_until_it_is_corrected";
    let Some(Cluster { topic, proxy, closed_port, _socket }) = Cluster::new(test).await else { return };
    proxy.advertise("127.0.0.1", closed_port);
    let config = topic.config(proxy.member(&topic)).build().unwrap();
    let (worker, _) = Running::counting(KafkaWorker::builder(config)).unwrap();
    let reason = worker.until_not_ready(&format!("127.0.0.1:{closed_port}")).await.unwrap();
    println!("{reason}");
    assert!(reason.contains(SETTING), "{reason}");

    // The bootstrap server keeps responding, which must not clear the issue.
    let enough = proxy.connections() + 40;
    let stays_reported = || {
        let health = worker.worker().health().read_with_details();
        assert!(!health.ready && health.reasons.iter().any(|reason| reason.contains(SETTING)), "{health:?}");
        Ok(proxy.connections() >= enough)
    };
    worker.until("more bootstrap connections", stays_reported).await.unwrap();
    proxy.resume();
    worker.until_healthy().await.unwrap();
    worker.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn destination_logs_the_setting_but_omits_it_from_its_error() {
    let logs = capture_logs();
    let test = "destination_logs_the_setting_but_omits_it_from_its_error";
    let Some(Cluster { topic, proxy, closed_port, _socket }) = Cluster::new(test).await else { return };
    proxy.advertise("127.0.0.1", closed_port);
    let destination = KafkaDestination::builder(proxy.member(&topic), &topic.name).policy(single_attempt());
    let relay = TestRelay::start(destination.build().unwrap());
    relay.send([message()]).await;
    let error = relay.until_health_issue(&format!("127.0.0.1:{closed_port}")).await;
    assert!(!error.contains(SETTING), "{error}");
    assert_eq!(logs.count(&["WARN", &topic.name, SETTING]), 1);
}
