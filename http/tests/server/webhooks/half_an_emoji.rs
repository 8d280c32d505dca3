//! Tests bodies that have half of a UTF-16 surrogate pair, as JavaScript writes it for a text that was cut.

use super::compatibility::{hex, sha256};
use super::harness::{RecordingReceiver, TestWebhook};
use super::*;

fn by_id() -> Provider {
    Provider::custom("acme", |webhook| Ok(Verified::Event(webhook.id_at("/id"))))
}

fn meta_webhook(messages: &str) -> TestWebhook {
    let body = r#"{"entry":[{"id":"10","changes":[{"value":{"messages":[ALL]}}]}]}"#.replace("ALL", messages);
    TestWebhook::new(&body).header("x-hub-signature-256", &format!("sha256={}", hex(sha256("hush", &body))))
}

async fn dead_letter_detail(receiver: &RecordingReceiver, hook: &TestWebhook) -> String {
    assert_eq!(receiver.status(hook).await, 200);
    receiver.dead_letters.published().pop().unwrap().reason.detail().unwrap().to_owned()
}

#[tokio::test]
async fn every_message_of_a_meta_webhook_runs() {
    let receiver = RecordingReceiver::new(Provider::meta(["hush"], "typed")).await;
    let intact = r#"{"id":"B","type":"text"}"#;
    let hook = meta_webhook(&[r#"{"id":"A","type":"text","text":"a\ud83d"}"#, intact].join(","));
    receiver.assert_refused(&hook.replacing("ud83d", "ufffd"), "signature").await;
    receiver.assert_accepted(&hook, 2).await;
    assert_eq!(receiver.ids(), ["10/text:A", "10/text:B"]);
    receiver.assert_accepted(&meta_webhook(intact), 0).await;

    let detail = dead_letter_detail(&receiver, &meta_webhook(r#""\ud83d",NaN"#)).await;
    assert!(detail.contains("it has NaN"), "{detail}");
}

#[tokio::test]
async fn event_is_identified_unless_its_id_has_the_surrogate() {
    let receiver = RecordingReceiver::new(Ok(by_id())).await;
    receiver.assert_accepted(&TestWebhook::new(r#"{"id":"7","text":"\ud83d"}"#), 1).await;
    assert_eq!(receiver.ids(), ["7"]);
    let detail = dead_letter_detail(&receiver, &TestWebhook::new(r#"{"id":"7\ud83d"}"#)).await;
    assert!(detail.contains("half an emoji") && !detail.contains("no message id"), "{detail}");
}

#[tokio::test]
async fn events_in_a_list_are_identified() {
    let provider = Provider::custom("acme", |webhook| webhook.events("/all", |event| event.id_at("/id")));
    let receiver = RecordingReceiver::new(Ok(provider)).await;
    let hook = TestWebhook::new(r#"{"\ud83d":0,"all":[{"id":"7","text":"\ud83d"},{"id":"8"}]}"#);
    receiver.assert_accepted(&hook, 2).await;
    assert_eq!(receiver.ids(), ["7", "8"]);
}

#[tokio::test]
async fn fallback_id_does_not_change() {
    let receiver = RecordingReceiver::new(Ok(by_id().or_body_as_id())).await;
    receiver.assert_accepted(&TestWebhook::new(r#"{"id":"7","text":"\ud83d"}"#), 1).await;
    assert_ne!(receiver.ids(), ["7"]);
}
