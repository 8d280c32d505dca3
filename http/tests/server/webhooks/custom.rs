//! Tests that a custom provider can use every feature that the presets use.

use einmal_http::webhook::{Answer, Refused, Webhook};

use super::harness::{HOUR, RecordingReceiver, TestWebhook};
use super::*;

fn acme() -> Provider {
    Provider::custom("acme", |webhook| Ok(Verified::Event(webhook.id_at("/id"))))
}

#[tokio::test]
async fn async_check_gives_503_when_unavailable_or_timed_out() {
    let provider = Provider::custom_async("acme", |webhook| {
        Box::pin(async move {
            tokio::task::yield_now().await;
            match webhook.header("token")? {
                "unavailable" => Err(Refused::Unavailable),
                "silent" => std::future::pending().await,
                shown if Webhook::is_equal(b"hush", shown.as_bytes()) => {
                    Ok(Verified::Event(webhook.id_at("/id")))
                }
                _ => Err(Refused::Signature),
            }
        })
    });
    let receiver = RecordingReceiver::new(Ok(provider)).await;
    let hook = |token| TestWebhook::new(r#"{"id":1}"#).header("token", token);
    receiver.assert_refused(&hook("hus"), "signature").await;
    for reply in [
        receiver.fetch(&hook("unavailable")).await,
        advance_clock_until_done(&receiver.clock, receiver.start(&hook("silent"))).await,
    ] {
        assert_eq!((reply.status.as_u16(), reply.header("retry-after")), (503, Some("5")));
        assert_eq!(reply.code(), "not-checked");
    }
    receiver.assert_accepted(&hook("hush"), 1).await;
    let without_id = hook("hush").replacing("id", "nr").header("x-trace", "1");
    assert_eq!(receiver.dead_letter_headers(&without_id, &["token", "x-trace"]).await, ["x-trace"]);
    assert!(!Webhook::is_equal(b"", b""));
}

#[tokio::test]
async fn headers_with_secret_names_are_dropped_only_for_a_custom_provider() {
    let names =
        ["x-gitlab-token", "X-Hook-Secret", "x-password", "x-api-key", "apikey", "x-pin", "x-signature"];
    let without_id = names.iter().fold(TestWebhook::new("{}"), |hook, name| hook.header(name, "hush"));
    let custom = RecordingReceiver::new(Ok(acme().secret_header("X-Pin"))).await;
    assert_eq!(custom.dead_letter_headers(&without_id, &names).await, ["x-signature"]);
    let preset = RecordingReceiver::new(Ok(Provider::cloud_events_from_anyone())).await;
    assert_eq!(preset.dead_letter_headers(&without_id, &names).await, names);
}

#[tokio::test]
async fn custom_received_response_is_also_used_for_dead_letters() {
    let several = Provider::custom("acme", |webhook| webhook.events("", |event| event.id_at("/id")));
    let receiver = RecordingReceiver::new(Ok(several.received(Answer::empty(StatusCode::ACCEPTED)))).await;
    for body in [r#"[{"id":1}]"#, "[]", "[{}]", "{}"] {
        assert_eq!(receiver.status(&TestWebhook::new(body)).await, 202, "{body}");
    }
}

#[tokio::test]
async fn retention_follows_repeats_for() {
    for (provider, new) in
        [(acme(), 1), (acme().repeats_for(90 * 24 * HOUR), 0), (acme().repeats_for(Duration::MAX), 0)]
    {
        let fixture = Fixture::new(provider).await;
        fixture.work.release(2);
        for _ in 0..2 {
            assert_eq!(fetch(fixture.server, post("/hook", "", r#"{"id":1}"#)).await.status, 200);
            fixture.clock.advance(90 * 24 * HOUR);
        }
        assert_eq!(fixture.work.effects(), 1 + new);
    }
}

#[test]
fn invalid_provider_is_rejected_at_build() {
    for (provider, field) in [
        (acme().received(Answer::empty(StatusCode::FOUND)), "received"),
        (acme().handshake(http::Method::POST, |_| Ok(Answer::text("hello"))), "handshake"),
    ] {
        let handler = |_: Context| async { Ok::<(), Failure>(()) };
        let built = WebhookReceiver::builder(provider, "test").build(einmal::MemoryStore::default(), handler);
        assert_eq!(built.unwrap_err().field(), field);
    }
}

/// The example provider from docs/guides/webhooks.md.
fn documented_provider(token: &'static [u8]) -> Provider {
    let check = move |webhook: &Webhook<'_>| {
        let is_valid = Webhook::is_equal(token, webhook.header("acme-token")?.as_bytes());
        if is_valid { Ok(()) } else { Err(Refused::Signature) }
    };
    let acme = Provider::custom("acme", move |webhook| {
        check(webhook)?;
        Ok(match webhook.member("type").as_deref() {
            Some("ping") => Verified::Handshake(Answer::json(r#"{"pong":true}"#)),
            _ => Verified::Event(webhook.id_at("/id")),
        })
    });
    acme.handshake(http::Method::GET, move |webhook| {
        check(webhook)?;
        Ok(Answer::text(webhook.query("challenge").unwrap_or_default()))
    })
    .received(Answer::empty(StatusCode::NO_CONTENT))
    .repeats_for(Duration::from_secs(14 * 24 * 3600))
}

#[tokio::test]
async fn handshake_works_by_get_and_by_json_post() {
    let receiver = RecordingReceiver::new(Ok(documented_provider(b"hush"))).await;
    let (get, ping) = (
        TestWebhook::new("").with_method("GET").query("challenge=a%20b"),
        TestWebhook::new(r#"{"type":"ping"}"#),
    );
    for (hook, body, kind) in [(get, "a b", "text/plain"), (ping, r#"{"pong":true}"#, "application/json")] {
        receiver.assert_refused(&hook.clone().header("acme-token", "other"), "signature").await;
        let reply = receiver.handshake(&hook.header("acme-token", "hush")).await;
        assert_eq!((&reply.body[..], reply.header("content-type")), (body.as_bytes(), Some(kind)));
    }
    assert_eq!(
        receiver
            .assert_accepted(&TestWebhook::new(r#"{"id":1}"#).header("acme-token", "hush"), 1)
            .await
            .status,
        204
    );
}

#[tokio::test]
async fn pointer_to_the_events_may_contain_array_indexes() {
    let body = r#"{"entry": [ {"0": [{"id":1}]}, {"changes": [{"id":2}, {"id":3}]} ]}"#;
    for (pointer, events) in
        [("/entry/1/changes", 2), ("/entry/0/0", 1), ("/entry/2/changes", 0), ("/entry/01/changes", 0)]
    {
        let provider =
            Provider::custom("acme", move |webhook| webhook.events(pointer, |event| event.id_at("/id")));
        let fixture = Fixture::new(provider).await;
        fixture.work.release(10);
        fetch(fixture.server, fixture.signed("unused", body)).await;
        assert_eq!(fixture.work.effects(), events, "{pointer}");
    }
}

#[tokio::test]
async fn time_limit_leaves_the_attempts_and_backoff_of_wait_mode_unchanged() {
    let policy = einmal::Policy::builder().time_limit(HOUR).build().unwrap();
    let failing = async |_: Context| Err::<(), _>(Failure::retry("the bank is down"));
    let receiver = WebhookReceiver::builder(acme(), "payments").policy(policy);
    let receiver = receiver.build(einmal::MemoryStore::default(), failing).unwrap();
    let server = serve(Router::new().route_service("/hook", receiver)).await;
    for _ in 0..7 {
        assert_eq!(fetch(server, post("/hook", "none", r#"{"id":1}"#)).await.status.as_u16(), 500);
    }
}
