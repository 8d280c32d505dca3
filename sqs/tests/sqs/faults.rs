//! Failed batch entries, refused requests, outages and crashes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use einmal::Policy;
use einmal::check::Severity;
use einmal_services::proxy::Proxy;
use einmal_services::sqs::{Queue, client};
use einmal_sqs::{DeadLetterQueue, SqsConfig, SqsDestination, SqsWorker, check};
use einmal_test_support::logs::Logs;
use einmal_tests::running::{Running, Runs};

use crate::gateway::{Fault, Gateway};
use crate::support::relay::{TestRelay, message};
use crate::support::{sleeping, slow_until};
use crate::{SECOND, builder, config, new_queue, publish, start, until_empty};

#[tokio::test]
async fn only_the_failed_or_omitted_entry_of_a_delete_is_sent_again() {
    for code in [Some("InternalError"), None] {
        let Some(queue) = new_queue(false).await else { return };
        publish(&queue, 0..30).await;
        let gateway = Gateway::start(&queue).await;
        gateway.inject("DeleteMessageBatch", Fault::FailEntry(code));
        let running = start(builder(&gateway.endpoint, &queue), Runs::default().counter());
        until_empty(&queue).await;
        assert_eq!((running.stop().await.unwrap().received, gateway.entries("Delete").len()), (30, 31));
        assert!(gateway.requests("Delete").len() < 30, "deletes must be batched");
    }
}

#[tokio::test]
async fn failed_extension_is_sent_again_unless_its_receipt_is_invalid() {
    let case = async |code, is_retried| {
        let Some(queue) = new_queue(false).await else { return };
        queue.set("VisibilityTimeout", "9").await;
        publish(&queue, 0..2).await;
        let gateway = Gateway::start(&queue).await;
        gateway.inject("ChangeMessageVisibilityBatch", Fault::FailEntry(Some(code)));
        let running = start(builder(&gateway.endpoint, &queue), sleeping(200 * SECOND, &Runs::default()));
        running.until("two more extensions", || Ok(gateway.entries("Change").len() >= 4)).await.unwrap();
        running.abandon().await;
        let entries = gateway.entries("Change");
        let is_first = |entry: &serde_json::Value| entry["ReceiptHandle"] == entries[0]["ReceiptHandle"];
        assert_eq!(entries[1..].iter().any(is_first), is_retried, "{code}");
    };
    tokio::join!(case("InternalError", true), case("ReceiptHandleIsInvalid", false));
}

#[tokio::test]
async fn outage_fails_readiness_and_loses_no_message() {
    let Some(queue) = new_queue(false).await else { return };
    queue.set("VisibilityTimeout", "3").await;
    publish(&queue, 0..200).await;
    let proxy = Proxy::start(queue.endpoint.trim_start_matches("http://")).await.unwrap();
    let (runs, has_ended) = (Runs::default(), Arc::new(AtomicBool::new(false)));
    let builder = builder(&format!("http://{}", proxy.address()), &queue).concurrency(10);
    let running = start(builder, slow_until(&has_ended, SECOND / 5, &runs));
    running.until("the first runs", || Ok(runs.ids() >= 20)).await.unwrap();
    proxy.down();
    running.until_not_ready("failed on the queue").await.unwrap();
    has_ended.store(true, Ordering::SeqCst);
    proxy.resume();
    until_empty(&queue).await;
    running.until("readiness", || Ok(running.worker().health().read().ready)).await.unwrap();
    running.stop().await.unwrap();
    assert_eq!(runs.once().unwrap().len(), 200);
}

#[tokio::test]
async fn messages_of_a_crashed_worker_are_redelivered() {
    let Some(queue) = new_queue(true).await else { return };
    queue.set("VisibilityTimeout", "2").await;
    publish(&queue, 0..9).await;
    let (interrupted, runs) = (Runs::default(), Runs::default());
    let first = start(builder(&queue.endpoint, &queue), sleeping(200 * SECOND, &interrupted));
    first.until("a run in each group", || Ok(interrupted.ids() == 3)).await.unwrap();
    first.abandon().await;
    let second = start(builder(&queue.endpoint, &queue), runs.counter());
    until_empty(&queue).await;
    second.stop().await.unwrap();
    assert_eq!(runs.once().unwrap().len(), 9);
}

#[tokio::test]
async fn worker_names_a_missing_queue_or_permission_and_recovers() {
    let Some(queue) = new_queue(false).await else { return };
    queue.delete().await;
    let gateway = Gateway::start(&queue).await;
    gateway.inject("ReceiveMessage", Fault::Refuse(403, "AccessDenied"));
    let running = start(builder(&gateway.endpoint, &queue), Runs::default().counter());
    running.until_not_ready("does not exist; create it").await.unwrap();
    publish(&Queue::create(&queue.endpoint, &queue.name, &[]).await, 0..1).await;
    running.until_not_ready("allow sqs:ReceiveMessage").await.unwrap();

    // The worker does not need to read the queue's attributes.
    gateway.clear_faults();
    gateway.inject("GetQueueAttributes", Fault::Refuse(403, "AccessDenied"));
    gateway.inject("DeleteMessageBatch", Fault::Refuse(403, "AccessDenied"));
    running.until_degraded("allow sqs:DeleteMessage on").await.unwrap();
    gateway.clear_faults();
    until_empty(&queue).await;
    assert_eq!(running.stop().await.unwrap().ran_ok, 1);
}

#[tokio::test]
async fn expired_token_is_explained_everywhere_but_in_the_error_that_an_outbox_stores() {
    let logs = Logs::warnings();
    let Some(queue) = new_queue(false).await else { return };
    let gateway = Gateway::start(&queue).await;
    for operation in ["GetQueueAttributes", "SendMessage"] {
        gateway.inject(operation, Fault::Refuse(403, "ExpiredToken"));
    }
    let is_explained = |text: &str| {
        text.contains("only once")
            && text.contains("credential_process")
            && !text.contains("check the credentials")
    };
    let findings = check(&config(&gateway.endpoint, &queue), &Policy::default(), None).await;
    assert!(findings[0].severity == Severity::Failed && is_explained(&findings[0].found), "{findings:?}");
    let running = start_by_url(&gateway, &queue);
    let reason = running.until_not_ready("ExpiredToken").await.unwrap();
    assert!(is_explained(&reason), "{reason}");
    running.abandon().await;

    let relay =
        TestRelay::start(SqsDestination::queue(client(&gateway.endpoint), &queue.url).build().unwrap());
    relay.send([message()]).await;
    let error =
        relay.until_health_issue("ExpiredToken: refused; check the credentials, region and endpoint").await;
    assert!(!error.contains("credential_process"), "{error}");
    assert_eq!(logs.count(&["SendMessage", &queue.name, "credential_process"]), 1);
}

#[tokio::test]
async fn worker_consumes_without_the_permission_to_read_attributes() {
    let Some(queue) = new_queue(false).await else { return };
    publish(&queue, 0..1).await;
    let gateway = Gateway::start(&queue).await;
    gateway.inject("GetQueueAttributes", Fault::Refuse(403, "AccessDenied"));
    let dead_letters = Some(DeadLetterQueue::Automatic);
    let worker = builder(&gateway.endpoint, &queue).store_dead_letters().dead_letters(dead_letters.clone());
    let running = start(worker, Runs::default().counter());
    let findings = check(&config(&gateway.endpoint, &queue), &Policy::default(), dead_letters.as_ref()).await;
    let mut passed = findings.iter().filter(|finding| finding.severity == Severity::Passed);
    assert!(passed.all(|finding| ["connection", "visibility_timeout"].contains(&finding.check)));
    running.until("the run", || Ok(running.worker().summary().ran_ok == 1)).await.unwrap();
    running.stop().await.unwrap();
    assert_eq!(queue.count().await, 0);
}

#[tokio::test]
async fn worker_consumes_although_its_dead_letter_queue_cannot_be_checked() {
    let Some(queue) = new_queue(false).await else { return };
    queue.dead_letters().await;
    publish(&queue, 0..1).await;
    let gateway = Gateway::start(&queue).await;
    gateway.inject("GetQueueAttributes", Fault::RefuseForDeadLetters(400, "UnsupportedOperation"));
    let dead_letters = Some(DeadLetterQueue::Automatic);
    let findings = check(&config(&gateway.endpoint, &queue), &Policy::default(), dead_letters.as_ref()).await;
    let finding = findings.iter().find(|finding| finding.check == "dead_letters").unwrap();
    assert_eq!(finding.severity, Severity::Unchecked, "{finding}");
    let running =
        start(builder(&gateway.endpoint, &queue).dead_letters(dead_letters), Runs::default().counter());
    running.until("the run", || Ok(running.worker().summary().ran_ok == 1)).await.unwrap();
    running.stop().await.unwrap();
}

/// Starts a worker whose first request is for the queue's attributes, because it knows the queue's URL.
fn start_by_url(gateway: &Gateway, queue: &Queue) -> Running<SqsWorker> {
    let config = SqsConfig::builder(client(&gateway.endpoint), &queue.url).wait_time(SECOND).build().unwrap();
    start(SqsWorker::builder(config).store_dead_letters().dead_letters(None), Runs::default().counter())
}

#[tokio::test]
async fn worker_is_never_ready_while_its_endpoint_does_not_respond() {
    let Some(queue) = new_queue(false).await else { return };
    let gateway = Gateway::start(&queue).await;
    gateway.inject("GetQueueAttributes", Fault::Hang);
    gateway.inject("ReceiveMessage", Fault::Hang);
    let running = start_by_url(&gateway, &queue);
    let has_tried_again = || {
        let requests = gateway.requests("").len();
        let health = running.worker().health().read();
        assert!(requests == 0 || !health.ready, "ready after {requests} requests without a response");
        Ok(requests >= 2)
    };
    running.until("a second request", has_tried_again).await.unwrap();
    running.abandon().await;
}

#[tokio::test]
async fn visibility_timeout_of_the_queue_applies_after_the_first_request_was_lost() {
    let Some(queue) = new_queue(false).await else { return };
    queue.set("VisibilityTimeout", "600").await;
    let gateway = Gateway::start(&queue).await;
    gateway.inject("GetQueueAttributes", Fault::Hang);
    let running = start_by_url(&gateway, &queue);
    running.until("the first request", || Ok(!gateway.requests("").is_empty())).await.unwrap();
    gateway.clear_faults();
    running.until("a receive", || Ok(!gateway.requests("ReceiveMessage").is_empty())).await.unwrap();
    assert_eq!(gateway.requests("ReceiveMessage")[0]["VisibilityTimeout"], 600);
    running.stop().await.unwrap();
}
