//! Tests failover between several hosts, refused logins, and password rotation.

use einmal::{MemoryStore, Password};
use einmal_amqp::{AmqpConfig, AmqpConfigBuilder, AmqpWorker, Queues};
use einmal_services::proxy::Proxy;
use einmal_services::{Url, free_port};
use einmal_tests::amqp::Queue;
use einmal_tests::running::{Running, Runs};

async fn proxy(url: &Url) -> Proxy {
    Proxy::start(format!("{}:{}", url.host, url.port.unwrap_or(5672))).await.unwrap()
}

/// Returns a configuration whose address has wrong credentials, which the builder's settings must override.
fn config_for(hosts: impl std::fmt::Display, queue: &Queue) -> AmqpConfigBuilder {
    let url = Url::parse(&queue.address).unwrap();
    AmqpConfig::builder(format!("amqp://no:no@{hosts}/"), &queue.name)
        .user(url.user.as_deref().unwrap_or("guest"))
        .password(url.password.as_deref().unwrap_or("guest"))
        .vhost(url.path.as_deref().unwrap_or("/"))
}

fn start(config: AmqpConfigBuilder) -> Running<AmqpWorker> {
    let worker = AmqpWorker::builder(config.build().unwrap());
    Running::start(worker.build(MemoryStore::default(), Runs::default().counter()).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn several_hosts_are_tried_in_turn() {
    let test = "several_hosts_are_tried_in_turn";
    let Some(queue) = Queue::for_test(test, Queues::classic()).await.unwrap() else { return };
    let url = Url::parse(&queue.address).unwrap();
    let (one, two, closed_port) = (proxy(&url).await, proxy(&url).await, free_port().unwrap());
    let hosts =
        format!("127.0.0.1:{closed_port},{},{},127.0.0.1:{closed_port}", one.address(), two.address());
    let running = start(config_for(hosts, &queue));
    queue.publish(0..1).await.unwrap();
    running.until_processed(1).await.unwrap();
    one.cut();
    drop(one);
    queue.publish(10..11).await.unwrap();
    running
        .until("a delivery through the next host", || Ok(running.worker().summary().ran_ok == 2))
        .await
        .unwrap();
    running.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fail_on_refusal_stops_only_the_first_login_and_a_new_password_is_used() {
    let test = "fail_on_refusal_stops_only_the_first_login_and_a_new_password_is_used";
    let Some(queue) = Queue::for_test(test, Queues::classic()).await.unwrap() else { return };
    let url = Url::parse(&queue.address).unwrap();
    let proxy = proxy(&url).await;
    let config = config_for(proxy.address(), &queue).fail_on_refusal(true);
    for (wrong, expected) in
        [(config.clone().password("hush"), "ACCESS_REFUSED"), (config.clone().vhost("none"), "vhost none")]
    {
        let message = start(wrong).end().await.unwrap_err().to_string();
        assert!(
            message.contains(expected) && message.contains("check user") && !message.contains("hush"),
            "{message}"
        );
    }

    let (file, right) =
        (tempfile::NamedTempFile::new().unwrap(), url.password.unwrap_or("guest".into()) + "\n");
    std::fs::write(&file, &right).unwrap();
    let running = start(config.password(Password::file(file.path())));
    queue.until_has_consumer().await.unwrap();
    // Simulate a password that has changed on the broker but not yet in the file.
    std::fs::write(&file, "outdated").unwrap();
    proxy.cut();
    running.until_not_ready("ACCESS_REFUSED").await.unwrap();
    std::fs::write(&file, &right).unwrap();
    queue.publish(0..1).await.unwrap();
    running.until_processed(1).await.unwrap();
    running.stop().await.unwrap();
}
