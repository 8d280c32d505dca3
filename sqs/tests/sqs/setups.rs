//! The setups in which a worker can't work or loses messages. The check and the worker must agree on each.

use einmal::check::{Finding, Severity};
use einmal::{MemoryStore, Policy};
use einmal_services::sqs::Queue;
use einmal_sqs::{DeadLetterQueue, check};
use einmal_tests::running::Runs;

use crate::gateway::{Fault, Gateway};
use crate::support::sleeping;
use crate::{SECOND, builder, config, new_queue, publish, publish_without_id, set_redrive_policy, start};

const RETENTION: &str = "MessageRetentionPeriod";
const MINUTE: (&str, &str) = (RETENTION, "60");
pub(crate) const FOUR_DAYS: (&str, &str) = (RETENTION, "345600");
pub(crate) const TWO_WEEKS: (&str, &str) = (RETENTION, "1209600");
const DENIED: Fault = Fault::Refuse(403, "AccessDenied");

async fn findings(gateway: &Gateway, queue: &Queue, severity: Severity) -> Vec<Finding> {
    let to = DeadLetterQueue::Automatic;
    let all = check(&config(&gateway.endpoint, queue), &Policy::default(), Some(&to)).await;
    all.into_iter().filter(|finding| finding.severity == severity).collect()
}

/// Asserts that the check and a starting worker give the same single warning, which contains `text`.
async fn assert_both_warn(gateway: &Gateway, queue: &Queue, to: Option<DeadLetterQueue>, text: &str) {
    let checked = check(&config(&gateway.endpoint, queue), &Policy::default(), to.as_ref()).await;
    let worker = builder(&gateway.endpoint, queue).store_dead_letters().dead_letters(to);
    let client = worker.build(MemoryStore::default(), Runs::default().counter()).unwrap().into_client();
    for mut found in [checked, client.subscribe().await.unwrap().findings] {
        found.retain(|finding| finding.severity >= Severity::Warning);
        assert!(found.len() == 1 && found[0].to_string().contains(text), "{text}: {found:?}");
    }
}

#[tokio::test]
async fn settings_that_lose_messages_cause_a_warning() {
    let Some(queue) = new_queue(false).await else { return };
    let gateway = Gateway::start(&queue).await;
    for (attributes, text) in [
        (Fault::Attributes(&[FOUR_DAYS], &[MINUTE]), "dead letters after 60 s"),
        (Fault::Attributes(&[FOUR_DAYS], &[FOUR_DAYS]), "dead letters after 345600 s"),
        (Fault::Attributes(&[MINUTE], &[TWO_WEEKS]), "unprocessed messages after 60 s"),
        (Fault::Attributes(&[TWO_WEEKS], &[TWO_WEEKS]), "a late duplicate"),
    ] {
        gateway.inject("GetQueueAttributes", attributes);
        assert_both_warn(&gateway, &queue, Some(DeadLetterQueue::Automatic), text).await;
    }
}

#[tokio::test]
async fn target_of_the_redrive_policy_is_checked_even_if_dead_letters_go_to_the_store() {
    let Some(queue) = new_queue(false).await else { return };
    let (gateway, target) = (Gateway::start(&queue).await, queue.dead_letters().await);
    set_redrive_policy(&queue, &target, 100).await;
    gateway.inject("GetQueueAttributes", Fault::Attributes(&[FOUR_DAYS], &[MINUTE]));
    assert_both_warn(&gateway, &queue, None, "dead letters after 60 s").await;
    target.delete().await;
    assert_both_warn(&gateway, &queue, None, "does not exist").await;
}

#[tokio::test]
async fn delivery_limit_must_cover_a_crash_loop() {
    let Some(queue) = new_queue(false).await else { return };
    let policy = Policy::builder().max_attempts(1).build().unwrap();
    // Eight crashes, and one more receive to dead-letter the message.
    for (limit, severity) in [(8, Severity::Warning), (9, Severity::Passed)] {
        set_redrive_policy(&queue, &queue.dead_letters().await, limit).await;
        let found = check(&config(&queue.endpoint, &queue), &policy, None).await;
        assert_eq!(
            found.iter().find(|finding| finding.check == "delivery_limit").unwrap().severity,
            severity
        );
    }
}

#[tokio::test]
async fn advised_delivery_limit_is_the_guides_for_any_usual_policy() {
    let Some(queue) = new_queue(false).await else { return };
    set_redrive_policy(&queue, &queue.dead_letters().await, 3).await;
    // A worker whose retries wait in the store is checked with one attempt.
    for policy in [Policy::default(), Policy::builder().max_attempts(1).build().unwrap()] {
        let found = check(&config(&queue.endpoint, &queue), &policy, None).await;
        let text = found.iter().find(|finding| finding.check == "delivery_limit").unwrap().to_string();
        assert!(text.contains("raise maxReceiveCount to 100") && !text.contains("may need"), "{text}");
    }
}

#[tokio::test]
async fn settings_that_were_not_read_are_unchecked() {
    let Some(queue) = new_queue(false).await else { return };
    let gateway = Gateway::start(&queue).await;
    for fault in [DENIED, Fault::Attributes(&[("RedrivePolicy", "{}")], &[])] {
        gateway.inject("GetQueueAttributes", fault);
        let found = findings(&gateway, &queue, Severity::Unchecked).await;
        for name in ["delivery_limit", "retention", "dead_letter"] {
            assert!(found.iter().any(|finding| finding.check.starts_with(name)), "{name}: {found:?}");
        }
    }
}

#[tokio::test]
async fn no_refusal_that_blocks_a_worker_passes_the_check() {
    use Severity::{Failed, Unchecked};

    // The cases run one after the other, because creating a gateway blocks the thread while a check's timeout runs.
    for (operation, fault, severity, text) in [
        ("GetQueueUrl", DENIED, Failed, "sqs:GetQueueUrl"),
        ("GetQueueUrl", Fault::Refuse(400, "QueueDoesNotExist"), Failed, "does not exist"),
        ("GetQueueUrl", Fault::Refuse(403, "InvalidClientTokenId"), Failed, "credentials"),
        ("GetQueueAttributes", Fault::Respond(""), Failed, "endpoint"),
        ("ReceiveMessage", DENIED, Unchecked, "sqs:ReceiveMessage"),
        ("ReceiveMessage", Fault::Refuse(400, "KmsDisabled"), Unchecked, "kms:Decrypt"),
        ("DeleteMessageBatch", DENIED, Unchecked, "sqs:DeleteMessage"),
        ("ChangeMessageVisibilityBatch", DENIED, Unchecked, "sqs:ChangeMessageVisibility"),
        ("SendMessage", DENIED, Unchecked, "sqs:SendMessage"),
    ] {
        let Some(queue) = new_queue(false).await else { return };
        queue.set("VisibilityTimeout", "5").await;
        publish(&queue, 0..1).await;
        publish_without_id(&queue, &["dead letter"]).await;
        let gateway = Gateway::start(&queue).await;
        gateway.inject("GetQueueAttributes", Fault::Attributes(&[("KmsMasterKeyId", "alias/orders")], &[]));
        gateway.inject(operation, fault);
        let found = findings(&gateway, &queue, severity).await;
        assert!(found.iter().any(|finding| finding.to_string().contains(text)), "{text}: {found:?}");
        let running = start(builder(&gateway.endpoint, &queue), sleeping(200 * SECOND, &Runs::default()));
        let is_reported =
            || Ok(running.worker().health().read_with_details().reasons.concat().contains(text));
        running.until(text, is_reported).await.unwrap();
        running.abandon().await;
    }
}
