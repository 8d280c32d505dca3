//! A provider of one's own can do what the presets do.

use einmal_http::webhook::{Answer, Refused, Webhook};

use super::door::{Door, HOUR, Hook};
use super::*;

fn acme() -> Provider {
    Provider::custom("acme", |webhook| Ok(Verified::Event(webhook.id_at("/id"))))
}

#[tokio::test]
async fn a_check_can_wait_and_not_for_ever() {
    let provider = Provider::custom_async("acme", |webhook| {
        Box::pin(async move {
            tokio::task::yield_now().await;
            match webhook.header("token")? {
                "away" => Err(Refused::Unavailable),
                "silent" => std::future::pending().await,
                shown if Webhook::is_equal(b"hush", shown.as_bytes()) => {
                    Ok(Verified::Event(webhook.id_at("/id")))
                }
                _ => Err(Refused::Signature),
            }
        })
    });
    let door = Door::new(Ok(provider.secret_header("Token"))).await;
    let hook = |token| Hook::of(r#"{"id":1}"#).header("token", token);
    door.refuses(&hook("hus"), "signature").await;
    for reply in [door.ask(&hook("away")).await, in_time(&door.clock, door.start(&hook("silent"))).await] {
        assert_eq!((reply.status.as_u16(), reply.header("retry-after")), (503, Some("5")));
        assert_eq!(reply.code(), "not-checked");
    }
    door.takes(&hook("hush"), 1).await;
    let without_id = hook("hush").changed("id", "nr").header("x-trace", "1");
    assert_eq!(door.headers_kept(&without_id, &["token", "x-trace"]).await, ["x-trace"]);
    assert!(!Webhook::is_equal(b"", b""));
}

#[tokio::test]
async fn what_counts_as_received_is_said_for_a_dead_letter_too() {
    let several = Provider::custom("acme", |webhook| webhook.events("", |event| event.id_at("/id")));
    let door = Door::new(Ok(several.received(Answer::empty(StatusCode::ACCEPTED)))).await;
    for body in [r#"[{"id":1}]"#, "[]", "[{}]", "{}"] {
        assert_eq!(door.status(&Hook::of(body)).await, 202, "{body}");
    }
}

#[tokio::test]
async fn retention_follows_how_long_the_sender_repeats() {
    for (provider, new) in
        [(acme(), 1), (acme().repeats_for(90 * 24 * HOUR), 0), (acme().repeats_for(Duration::MAX), 0)]
    {
        let bench = Bench::new(provider).await;
        bench.work.let_go(2);
        for _ in 0..2 {
            assert_eq!(ask(bench.server, post("/hook", "", r#"{"id":1}"#)).await.status, 200);
            bench.clock.advance(90 * 24 * HOUR);
        }
        assert_eq!(bench.work.effects(), 1 + new);
    }
}

#[test]
fn what_can_not_work_fails_at_build() {
    for (provider, field) in [
        (acme().received(Answer::empty(StatusCode::FOUND)), "received"),
        (acme().handshake(http::Method::POST, |_| Ok(Answer::text("hello"))), "handshake"),
    ] {
        let handler = |_: Context| async { Ok::<(), Failure>(()) };
        let built = WebhookReceiver::builder(provider, "door").build(einmal::MemoryStore::default(), handler);
        assert_eq!(built.unwrap_err().field(), field);
    }
}

/// As docs/webhooks.md has it.
fn documented(token: &'static [u8]) -> Provider {
    let check = move |webhook: &Webhook<'_>| {
        let fits = Webhook::is_equal(token, webhook.header("acme-token")?.as_bytes());
        if fits { Ok(()) } else { Err(Refused::Signature) }
    };
    let acme = Provider::custom("acme", move |webhook| {
        check(webhook)?;
        Ok(match webhook.member("type").as_deref() {
            Some("ping") => Verified::Handshake(Answer::json(r#"{"pong":true}"#)),
            _ => Verified::Event(webhook.id_at("/id")),
        })
    });
    acme.secret_header("acme-token")
        .handshake(http::Method::GET, move |webhook| {
            check(webhook)?;
            Ok(Answer::text(webhook.query("challenge").unwrap_or_default()))
        })
        .received(Answer::empty(StatusCode::NO_CONTENT))
        .repeats_for(Duration::from_secs(14 * 24 * 3600))
}

#[tokio::test]
async fn handshakes_come_by_get_and_in_json() {
    let door = Door::new(Ok(documented(b"hush"))).await;
    let (get, ping) = (Hook::of("").by("GET").query("challenge=a%20b"), Hook::of(r#"{"type":"ping"}"#));
    for (hook, body, kind) in [(get, "a b", "text/plain"), (ping, r#"{"pong":true}"#, "application/json")] {
        door.refuses(&hook.clone().header("acme-token", "other"), "signature").await;
        let reply = door.greets(&hook.header("acme-token", "hush")).await;
        assert_eq!((&reply.body[..], reply.header("content-type")), (body.as_bytes(), Some(kind)));
    }
    assert_eq!(door.takes(&Hook::of(r#"{"id":1}"#).header("acme-token", "hush"), 1).await.status, 204);
}
