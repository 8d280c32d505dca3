//! Tests of two servers that accept and run requests through one shared PostgreSQL store.

use std::time::Duration;

use einmal_tests::running::{WAIT_TIMEOUT, until};
use futures_util::future::join_all;
use tempfile::TempDir;

use super::process::{ServerConfig, StoreLocation};
use super::server::PAUSING_BODY;

/// Returns a configuration with a lease of one hour, so that a test fails if a server waits for a lease to expire.
async fn config() -> Option<(ServerConfig, TempDir)> {
    let folder = tempfile::tempdir().unwrap();
    let config = ServerConfig::new(StoreLocation::make("postgres", folder.path()).await?, folder.path());
    Some((ServerConfig { lease: Duration::from_secs(3600), ..config }, folder))
}

#[tokio::test]
async fn both_servers_see_an_operation_right_after_its_202_and_share_the_work() {
    let Some((config, _folder)) = config().await else { return };
    let servers: [_; 2] = tokio::join!(config.start(), config.start()).into();
    let both_have_worked = || {
        let runs = config.runs();
        servers.iter().all(|server| runs.iter().filter(|(_, pid)| *pid == server.child.id()).count() >= 50)
    };
    // The first requests reach both servers concurrently, so that they race to create the secret for the operation
    // URLs.
    let client = async |number: usize| {
        let (mut one, mut other, mut sent) =
            (servers[number % 2].client(), servers[1 - number % 2].client(), 0);
        while !both_have_worked() {
            let id = format!("{number}-{sent}");
            let operation_urls = one.post(&id, "order").await.operation_urls();
            let status = other.status(&operation_urls.0, |_| true).await;
            assert!(status["status"] == "running" || status["status"] == "succeeded", "{status}");
            for response in [other.get(&operation_urls.1).await, other.post(&id, "order").await] {
                assert!(
                    response.status == 201 || response.operation_urls() == operation_urls,
                    "{response:?}"
                );
            }
            sent += 1;
        }
        sent
    };
    let sent = tokio::time::timeout(WAIT_TIMEOUT, join_all((0..8).map(client)))
        .await
        .expect("one server does all the work");
    servers[0].wait_until_queue_is_empty().await;
    let sent: usize = sent.into_iter().sum();
    assert_eq!((servers[0].rows().await.len(), config.runs().len()), (sent, sent));
    drop(servers);
    config.location.remove().await;
}

#[tokio::test]
async fn graceful_shutdown_hands_over_all_operations_without_waiting_for_leases() {
    const RUNNING: usize = 4;
    let Some((config, _folder)) = config().await else { return };
    let first = ServerConfig { handlers: RUNNING, ..config.clone() }.start().await;
    let (ids, mut client, mut operation_urls) =
        (Vec::from_iter((0..40).map(|id| id.to_string())), first.client(), vec![]);
    for id in &ids {
        operation_urls.push(client.post(id, PAUSING_BODY).await.operation_urls());
    }
    until("the first server's handlers", || Ok(config.runs().len() == RUNNING)).await.unwrap();
    let second = config.start().await;
    first.stop().await;
    ids.iter().for_each(|id| config.resume(id));

    second.wait_until_queue_is_empty().await;
    let (rows, mut client) = (second.rows().await, second.client());
    for (id, (_, result)) in ids.iter().zip(&operation_urls) {
        assert_eq!(client.get(result).await.body, rows[id]);
    }
    assert_eq!(config.runs().iter().filter(|(_, pid)| *pid == second.child.id()).count(), ids.len());
    second.stop().await;
    config.location.remove().await;
}

#[tokio::test]
async fn progress_and_cancellation_propagate_between_servers() {
    let Some((config, _folder)) = config().await else { return };
    let frontend = ServerConfig { runs_worker: false, ..config.clone() }.start().await;
    let mut client = frontend.client();
    let (waiting_urls, runs) = (
        client.post("waits", "order").await.operation_urls(),
        client.post("runs", PAUSING_BODY).await.operation_urls(),
    );
    assert_eq!(client.call_server("DELETE", &waiting_urls.0, "waits", "").await.status, 200);

    let worker = config.start().await;
    let status = client.status(&runs.0, |status| !status["progress"].is_null()).await;
    assert_eq!(status["progress"], worker.child.id());
    assert_eq!(client.call_server("DELETE", &runs.0, "runs", "").await.json()["cancel_requested"], true);
    for (status, result) in [waiting_urls, runs] {
        assert_eq!(client.wait_for_final_status(&status).await, "canceled");
        assert_eq!(client.get(&result).await.status, 410);
    }
    frontend.wait_until_queue_is_empty().await;
    assert_eq!(
        (config.runs(), frontend.rows().await.len()),
        (vec![("runs".to_owned(), worker.child.id())], 0)
    );
    drop((frontend, worker));
    config.location.remove().await;
}
