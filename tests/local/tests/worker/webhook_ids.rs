//! Tests of webhook IDs in bodies with a byte order mark, and of two senders that share an endpoint name.

use crate::common::*;
use bytes::Bytes;
use einmal::{Context, Failure, Handler, MemoryStore};
use einmal_http::webhook::{Provider, Verified, WebhookReceiver};
use einmal_test_support::logs::TraceCapture;
use http::{Request, StatusCode};
use http_body_util::Full;
use tower::ServiceExt;

const WITH_BOM: &[u8] = b"\xef\xbb\xbf{\"id\":\"a\"}";

fn recording_handler(journal: &Journal) -> impl Handler + use<> {
    let journal = journal.clone();
    move |context: Context| {
        journal.append(context.key().id().as_str());
        async { Ok::<_, Failure>(()) }
    }
}

fn provider_with_json_id() -> Provider {
    Provider::custom("acme", |webhook| Ok(Verified::Event(webhook.member("id"))))
}

async fn post(receiver: &WebhookReceiver, path: &str, body: &'static [u8]) -> StatusCode {
    let request = Request::post(path).body(Full::new(Bytes::from_static(body))).unwrap();
    receiver.clone().oneshot(request).await.unwrap().status()
}

#[tokio::test]
async fn member_reads_behind_a_byte_order_mark_unless_that_changes_a_released_id() {
    let with_fallback = || {
        Provider::custom("acme", |webhook| {
            Ok(Verified::Event(webhook.member("id").or(Some("fallback".into()))))
        })
    };
    let utf16: &[u8] = b"\xff\xfe{\0}\0";
    // The length tells the IDs apart: 1 is the member "a", 64 is the hash of the body, and `None` is a refused
    // webhook.
    for (case, provider, body, id_len, warnings) in [
        ("no fallback", provider_with_json_id(), WITH_BOM, Some(1), 0),
        ("a fallback", with_fallback(), WITH_BOM, Some("fallback".len()), 1),
        ("a fallback, strict", with_fallback().strict_json(), WITH_BOM, Some(1), 0),
        ("the hash", provider_with_json_id().or_body_as_id(), WITH_BOM, Some(64), 1),
        ("the hash, strict", provider_with_json_id().or_body_as_id().strict_json(), WITH_BOM, Some(1), 0),
        ("the hash of UTF-16", provider_with_json_id().or_body_as_id(), utf16, Some(64), 1),
        ("the hash of UTF-16, strict", provider_with_json_id().or_body_as_id().strict_json(), utf16, None, 0),
        (
            "the hash of a form",
            provider_with_json_id().or_body_as_id().strict_json(),
            b"text=hi",
            Some(64),
            0,
        ),
    ] {
        let (capture, journal, clock) =
            (TraceCapture::start(), Journal::default(), einmal_testkit::ManualClock::new());
        let builder = WebhookReceiver::builder(provider, "orders").clock(clock.shared());
        let receiver = builder.build(MemoryStore::default(), recording_handler(&journal)).unwrap();
        for _ in 0..2 {
            assert_eq!(post(&receiver, "/", body).await.is_success(), id_len.is_some(), "{case}");
        }
        assert_eq!(
            journal.lines().iter().map(String::len).collect::<Vec<_>>(),
            Vec::from_iter(id_len),
            "{case}"
        );
        assert_eq!(capture.messages("Provider::strict_json").len(), warnings, "{case}");
    }
}

#[tokio::test]
async fn two_senders_of_one_endpoint_name_are_reported_without_their_tokens() {
    const WITH_TOKEN: &str = "/hooks/0123456789abcdef0123";
    for (second_path, is_shared, warnings) in
        [(WITH_TOKEN, false, 1), (WITH_TOKEN, true, 0), ("/hooks/eu/?x=1", false, 0)]
    {
        let (capture, store, journal) = (TraceCapture::start(), MemoryStore::default(), Journal::default());
        let builder = || {
            let builder = WebhookReceiver::builder(provider_with_json_id(), "orders");
            if is_shared { builder.shared_across_origins() } else { builder }
        };
        let waiting = builder().build(store.clone(), recording_handler(&journal)).unwrap();
        let (accepting, _worker) = builder().build_accepting(store, recording_handler(&journal)).unwrap();
        assert!(post(&waiting, "/hooks/eu", br#"{"id":"1"}"#).await.is_success());
        assert!(post(&accepting, second_path, br#"{"id":"1"}"#).await.is_success());
        let logged = capture.messages("different origins");
        assert_eq!(logged.len(), warnings, "{second_path}: {logged:?}");
        for warning in logged {
            assert!(
                ["(path /hooks/eu)", "(path /hooks/…", "endpoint name"]
                    .iter()
                    .all(|part| warning.contains(part))
            );
            assert!(!warning.contains("0123456789"), "{warning}");
        }
    }
}
