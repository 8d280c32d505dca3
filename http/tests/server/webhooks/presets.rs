//! Tests of the presets whose secrets or keys are configured in advance rather than fetched.

use serde_json::{Value, json};

use super::compatibility::{hex, sha256};
use super::harness::{HOUR, RecordingReceiver, TestWebhook};
use super::*;

/// Builds a Meta webhook. The test signs it; it is not a published vector.
fn meta_webhook(entries: Value) -> TestWebhook {
    let body = json!({ "object": "whatsapp_business_account", "entry": entries }).to_string();
    TestWebhook::new(&body).header("x-hub-signature-256", &format!("sha256={}", hex(sha256("hush", &body))))
}

#[tokio::test]
async fn meta_verifies_signatures_and_the_get_handshake() {
    let receiver = RecordingReceiver::new(Provider::meta(["old", "hush\n"], " typed\n")).await;
    let hook = TestWebhook::self_made("meta");
    receiver.assert_refused(&hook.replacing("hello", "hallo"), "signature").await;
    assert_eq!(receiver.assert_accepted(&hook, 1).await.status, 200);
    assert_eq!(receiver.ids(), ["10/text:wamid.A"]);
    assert_eq!(receiver.payloads(), [serde_json::from_str::<Value>(&hook.body).unwrap()]);

    let handshake_request =
        |query: &str| TestWebhook::new("").with_method("GET").query(&format!("hub.challenge=115&{query}"));
    let reply = receiver.handshake(&handshake_request("hub.mode=subscribe&hub.verify_token=typed")).await;
    assert_eq!((reply.status.as_u16(), &reply.body[..]), (200, &b"115"[..]));
    receiver
        .assert_refused(&handshake_request("hub.mode=subscribe&hub.verify_token=other"), "hub.verify_token")
        .await;
    receiver.assert_refused(&handshake_request("hub.mode=subscribe"), "hub.verify_token").await;
    receiver.assert_refused(&handshake_request("hub.mode=other&hub.verify_token=typed"), "hub.mode").await;
    assert_eq!(receiver.status(&handshake_request("").with_method("PUT")).await, 405);
}

#[tokio::test]
async fn meta_event_is_deduplicated_across_batches() {
    let receiver = RecordingReceiver::new(Provider::meta(["hush"], "typed")).await;
    let whatsapp = |value: Value| json!({ "id": "10", "changes": [{ "field": "messages", "value": value }] });
    let message = |id: &str, from: &str| json!({ "id": id, "from": from, "type": "text" });
    let status = |status: &str| json!({ "id": "wamid.A", "status": status, "timestamp": "1" });
    let contacts = json!([{ "wa_id": "1" }, { "wa_id": "2" }]);
    let messages = [message("wamid.A", "1"), message("wamid.B", "2")];
    let first = json!([
        whatsapp(json!({ "contacts": contacts, "messages": messages })),
        whatsapp(json!({ "statuses": [status("sent"), status("delivered")] })),
    ]);
    receiver.assert_accepted(&meta_webhook(first), 4).await;
    let single = whatsapp(json!({ "contacts": [{ "wa_id": "2" }], "messages": [messages[1]] }));
    assert_eq!(receiver.payloads()[1]["entry"], json!([single]));
    let again = json!({ "statuses": [status("read"), status("sent")], "messages": [messages[1]] });
    receiver.assert_accepted(&meta_webhook(json!([whatsapp(again)])), 1).await;

    let sent = |time: u32| json!({ "timestamp": time, "message": { "mid": "m" } });
    receiver
        .assert_accepted(&meta_webhook(json!([{ "id": "7", "time": 1, "messaging": [sent(1), sent(2)] }])), 2)
        .await;
    receiver
        .assert_accepted(&meta_webhook(json!([{ "id": "7", "time": 9, "messaging": [sent(2), sent(3)] }])), 1)
        .await;
    let renamed =
        |time: u32| json!({ "id": "7", "time": time, "changes": [{ "field": "name", "value": "A" }] });
    receiver
        .assert_accepted(
            &meta_webhook(json!([renamed(1), renamed(2), { "id": "7", "changed_fields": ["name"] }])),
            3,
        )
        .await;

    for unreadable in [json!(7), json!(vec![json!({}); 10_001])] {
        assert_eq!(receiver.status(&meta_webhook(unreadable)).await, 200);
    }
    assert_eq!(receiver.dead_letters.published().len(), 2);
}

#[tokio::test]
async fn meta_webhook_whose_events_would_fill_the_memory_is_one_dead_letter() {
    let receiver = RecordingReceiver::new(Provider::meta(["hush"], "typed")).await;
    let value = json!({ "metadata": "x".repeat(1 << 20), "statuses": vec![0; 100] });
    let hook = meta_webhook(json!([{ "changes": [{ "value": value }] }]));
    assert_eq!(receiver.status(&hook).await, 200);
    assert_eq!((receiver.ids().len(), receiver.dead_letters.published().len()), (0, 1));
}

#[tokio::test]
async fn slack_ssl_check_gets_an_empty_200_without_the_handler() {
    let receiver = RecordingReceiver::new(Provider::slack(["hush"]).map(Provider::or_body_as_id)).await;
    for body in ["ssl_check=1", "ssl_check=1&token=abc", "token=abc&ssl_check=1"] {
        let reply = receiver.handshake(&TestWebhook::new(body)).await;
        assert_eq!((reply.status.as_u16(), reply.body.len()), (200, 0), "{body}");
    }
    for body in ["", "token=abc", "ssl_check=0", "ssl_check=1&command=%2Fdeploy"] {
        receiver.assert_refused(&TestWebhook::new(body), "x-slack-request-timestamp").await;
    }

    let body = r#"{"event_id":"Ev1","text":"a&ssl_check=1&b"}"#;
    let signature = format!("v0={}", hex(sha256("hush", &format!("v0:1:{body}"))));
    let event = TestWebhook::new(body).header("x-slack-request-timestamp", "1");
    receiver.assert_accepted(&event.header("x-slack-signature", &signature), 1).await;
    assert_eq!(receiver.ids(), ["Ev1"]);
}

#[tokio::test]
async fn shopify_accepts_headers_with_and_without_the_prefix() {
    let receiver = RecordingReceiver::new(Provider::shopify(["hush"])).await;
    let signature = STANDARD.encode(sha256("hush", "{}"));
    let newer = TestWebhook::new("{}").header("shopify-hmac-sha256", &signature);
    let newer = newer.header("shopify-webhook-id", "1");
    receiver.assert_refused(&newer.replacing("{}", "[]"), "signature is invalid").await;
    receiver.assert_refused(&TestWebhook::new("{}"), "x-shopify-hmac-sha256").await;
    receiver.assert_accepted(&newer, 1).await;

    let older = TestWebhook::new("{}").header("x-shopify-hmac-sha256", &signature);
    receiver.assert_accepted(&older.header("x-shopify-webhook-id", "1"), 0).await;
    let both = newer.header("x-shopify-hmac-sha256", &signature).header("x-shopify-webhook-id", "2");
    receiver.assert_accepted(&both, 1).await;
    assert_eq!(receiver.ids(), ["1", "2"]);
}

const ADYEN: &str = "44782DEF547AAA06C910C43932B1EB0C71FC68D9D0C057550C48EC2ACF6BA056";

#[tokio::test]
async fn adyen_verifies_the_signature_of_each_item() {
    let receiver =
        RecordingReceiver::new(Provider::adyen(["00ff", &format!("\"{}\"\r\n", ADYEN.to_lowercase())])).await;
    let hook = TestWebhook::published("adyen");
    let item = serde_json::from_str::<Value>(&hook.body).unwrap()["notificationItems"][0].clone();
    let batch = |items: Value| TestWebhook::new(json!({ "notificationItems": items }));
    let mut failed = item.clone();
    failed["NotificationRequestItem"]["success"] = json!("false");
    for forged in
        [hook.replacing("1130", "1"), batch(json!([item, failed])), batch(json!([])), TestWebhook::new("{")]
    {
        receiver.assert_refused(&forged, "signature").await;
    }
    receiver.assert_refused(&TestWebhook::new("{}"), "`hmacsignature` is missing").await;
    assert_eq!(receiver.assert_accepted(&hook, 1).await.body, "[accepted]");
    assert_eq!(receiver.payloads(), std::slice::from_ref(&item));
    receiver.assert_accepted(&hook.replacing("2019-05-06", "2019-05-07"), 0).await;

    // The test signs this item; it is not a published vector.
    let key: Vec<u8> =
        (0..32).map(|index| u8::from_str_radix(&ADYEN[2 * index..][..2], 16).unwrap()).collect();
    let signed = "7914073381342284::TestMerchant:TestPayment-1407325143704:1130:EUR:AUTHORISATION:false";
    let signature = Hmac::<sha2::Sha256>::new_from_slice(&key).unwrap().chain_update(signed).finalize();
    failed["NotificationRequestItem"]["additionalData"]["hmacSignature"] =
        json!(STANDARD.encode(signature.into_bytes()));
    receiver.assert_accepted(&batch(json!([failed, item])), 1).await;

    let platform = TestWebhook::self_made("adyen platform");
    receiver.assert_refused(&platform.replacing("created", "updated"), "signature").await;
    receiver.assert_accepted(&platform, 1).await;
}

#[tokio::test]
async fn hubspot_verifies_the_url_and_separates_events_with_one_event_id() {
    let (secret, url) =
        ("cfc68c0b-4b4e-4ef8-b764-95350e4ea479", "https://webhook.site/335453f5-94b3-49d9-b684-a55354d4b8df");
    let receiver = RecordingReceiver::new(Provider::hubspot([secret], format!("{url}?to=a\n"))).await;
    let hook = TestWebhook::published("hubspot");
    receiver.assert_refused(&hook.replacing("CREATED", "DELETED"), "signature").await;
    receiver.assert_refused(&hook.clone().query("to=b"), "signature").await;
    receiver.assert_refused(&hook.clone().later(Duration::from_secs(301)), "away from").await;
    receiver.assert_accepted(&hook, 1).await;

    // The test signs these webhooks; they are not published vectors.
    let signed = |body: &str| {
        let signature = STANDARD.encode(sha256(secret, &format!("POST{url}?to=a@b%20c{body}1000")));
        let hook = TestWebhook::new(body).query("to=a%40b%20c").header("x-hubspot-request-timestamp", "1000");
        hook.header("x-hubspot-signature-v3", &signature)
    };
    let first = r#"[{"eventId":1,"objectId":9007199254740992,"attemptNumber":0},
        {"eventId":1,"objectId":9007199254740993,"attemptNumber":0}]"#;
    receiver.assert_accepted(&signed(first), 2).await;
    receiver
        .assert_accepted(
            &signed(r#"[{"eventId":2},{"attemptNumber":1,"objectId":9007199254740993,"eventId":1}]"#),
            1,
        )
        .await;
    // This ID is the SHA-256 of `{"eventId":2}`. It must not change, because users' stores contain such IDs.
    assert_eq!(receiver.ids()[3], "3972e6ee2ff48222bcbf679c98d9196235efaf003df779368c715de2a5cee88c");
}

#[tokio::test]
async fn zoom_handshake_is_signed_only_after_verification() {
    let receiver = RecordingReceiver::new(Provider::zoom(["old", "hush\n"])).await;
    let hook = TestWebhook::self_made("zoom");
    receiver.assert_refused(&hook.replacing("completed", "deleted"), "signature").await;
    receiver.assert_refused(&hook.clone().later(3 * HOUR), "away from").await;
    receiver.assert_accepted(&hook, 1).await;
    receiver
        .assert_accepted(&TestWebhook::self_made("zoom again").later(Duration::from_secs(85 * 60)), 0)
        .await;
    receiver.assert_accepted(&TestWebhook::self_made("zoom later"), 1).await;

    let handshake_request = TestWebhook::self_made("zoom validation");
    receiver.assert_refused(&handshake_request.replacing("\"plain\"", "\"v0:1:{}\""), "signature").await;
    let reply = receiver.handshake(&handshake_request).await;
    let wanted = json!({ "plainToken": "plain", "encryptedToken": hex(sha256("hush", "plain")) });
    assert_eq!(serde_json::from_slice::<Value>(&reply.body).unwrap(), wanted);
    assert_eq!(reply.header("content-type"), Some("application/json"));
}

const DISCORD: &str = include_str!("vectors/discord.hex");

#[tokio::test]
async fn discord_gets_204_for_valid_and_401_for_invalid_signatures() {
    let receiver = RecordingReceiver::new(Provider::discord([DISCORD])).await;
    let (hook, ping) = (TestWebhook::self_made("discord"), TestWebhook::self_made("discord ping"));
    receiver.assert_refused(&hook.replacing("AUTHORIZED", "DEAUTHORIZED"), "signature").await;
    receiver.assert_refused(&hook.clone().later(HOUR), "away from").await;
    receiver.assert_refused(&ping.clone().header("x-signature-ed25519", &"00".repeat(64)), "signature").await;
    let pong = receiver.handshake(&ping).await;
    assert_eq!((pong.status.as_u16(), pong.header("content-type")), (204, Some("application/json")));
    assert_eq!(receiver.assert_accepted(&hook, 1).await.status, 204);
    receiver.assert_accepted(&hook.later(Duration::from_secs(600)), 0).await;
    receiver.assert_accepted(&TestWebhook::self_made("discord later"), 1).await;
}

#[tokio::test]
async fn discord_interaction_gets_the_handler_result() {
    let receiver = RecordingReceiver::new(Provider::discord_interactions([DISCORD])).await;
    let (ping, command) =
        (TestWebhook::self_made("discord interaction ping"), TestWebhook::self_made("discord command"));
    receiver.assert_refused(&ping.replacing("\"5\"", "\"4\""), "signature").await;
    assert_eq!(receiver.handshake(&ping).await.body, r#"{"type":1}"#);
    assert_eq!(receiver.assert_accepted(&command, 1).await.body, "result");
    let provider = Provider::discord_interactions([DISCORD]).map(|it| it.not_reading().comes_back(true));
    let ignores_result = RecordingReceiver::new(provider).await;
    assert_eq!(ignores_result.assert_accepted(&command, 1).await.body, "");
}

#[tokio::test]
async fn event_grid_validation_requires_the_token() {
    let receiver = RecordingReceiver::new(Provider::event_grid(["a+b/c=\n"])).await;
    let handshake_request = TestWebhook::published("event grid validation");
    let options =
        TestWebhook::new("").with_method("OPTIONS").header("webhook-request-origin", "eventgrid.azure.net");
    for hook in [&handshake_request, &options, &TestWebhook::new(r#"[{"id":"1"}]"#)] {
        for query in ["", "token=", "token=a", "token=a+b/c=&token=a"] {
            receiver.assert_refused(&hook.clone().query(query), "token").await;
        }
        receiver.assert_refused(&hook.clone().header("authorization", "Bearer a"), "token").await;
    }
    let bearer = handshake_request.clone().header("authorization", "Bearer a+b/c=");
    for hook in [
        handshake_request.clone().query("token=a+b/c="),
        handshake_request.query("x=1&token=a%2Bb%2Fc%3D"),
        bearer,
    ] {
        let reply = receiver.handshake(&hook).await;
        assert_eq!(reply.status, 200);
        assert_eq!(reply.body, r#"{"validationResponse":"512d38b6-c7b8-40c8-89fe-f46f9e9622b6"}"#);
    }
    let agreed = receiver.handshake(&options.query("token=a+b/c=")).await;
    assert_eq!(agreed.header("webhook-allowed-origin"), Some("eventgrid.azure.net"));
}

#[tokio::test]
async fn event_grid_id_is_qualified_by_its_topic() {
    let receiver = RecordingReceiver::new(Provider::event_grid(["hush"])).await;
    let hook = |body: Value| TestWebhook::new(body).query("token=hush");
    let event = |topic: &str, id: &str| json!({ "topic": topic, "id": id });
    receiver.assert_accepted(&hook(json!([event("/a", "1"), event("/b", "1")])), 2).await;
    receiver
        .assert_accepted(&hook(json!([event("/a", "b/1"), event("/b", "1"), event("/a/b", "1")])), 2)
        .await;
    receiver.assert_accepted(&hook(json!([event(&"/long".repeat(300), "1")])), 1).await;
    let cloud = |id: &str| json!({ "specversion": "1.0", "source": "/c", "id": id });
    receiver.assert_accepted(&hook(cloud("1")), 1).await;
    receiver.assert_accepted(&hook(json!([cloud("1"), cloud("2")])), 1).await;
    assert_eq!(receiver.ids()[..3], ["/a/1", "/b/1", "/a/b%2F1"]);

    let batch = hook(json!([{}])).header("content-type", "application/cloudevents-batch+json");
    assert_eq!(receiver.status(&batch).await, 200);
    let dead_letter = receiver.dead_letters.published().pop().unwrap();
    assert_eq!(
        dead_letter.delivery.header("content-type").flatten().next().unwrap(),
        "application/cloudevents+json"
    );
}

#[tokio::test]
async fn pubsub_with_token_accepts_wrapped_and_unwrapped_messages() {
    let receiver = RecordingReceiver::new(Provider::pubsub_with_token(["hush"])).await;
    let wrapped = |subscription: &str| {
        TestWebhook::new(json!({ "message": { "messageId": "1" }, "subscription": subscription }))
    };
    receiver.assert_refused(&wrapped("s").query("token=other"), "token").await;
    receiver.assert_accepted(&wrapped("s").query("token=hush"), 1).await;
    receiver.assert_accepted(&wrapped("t").query("token=hush"), 1).await;
    let unwrapped = wrapped("s").query("token=hush").header("x-goog-pubsub-subscription-name", "s");
    receiver.assert_accepted(&unwrapped.header("x-goog-pubsub-message-id", "2"), 1).await;
    assert_eq!(receiver.ids(), ["s/1", "t/1", "s/2"]);
}

#[tokio::test]
async fn token_appears_in_neither_dead_letters_nor_debug() {
    for provider in [Provider::event_grid(["hush"]), Provider::pubsub_with_token(["hush"])] {
        assert!(!format!("{provider:?}").contains("hush"));
        let hook = TestWebhook::new("{}").query("token=hush").header("authorization", "Bearer hush");
        let hook = hook.header("x-original-url", "/hook?token=hush").header("x-trace", "1");
        let receiver = RecordingReceiver::new(provider).await;
        assert_eq!(
            receiver.dead_letter_headers(&hook, &["authorization", "x-original-url", "x-trace"]).await,
            ["x-trace"]
        );
    }
}

#[test]
fn invalid_setting_names_its_field_but_not_its_value() {
    for (provider, field) in [
        (Provider::meta(["hush"], "\n"), "verify_token"),
        (Provider::meta([""], "hush"), "secrets"),
        (Provider::adyen(["hush"]), "keys"),
        (Provider::adyen([" "]), "keys"),
        (Provider::adyen([""; 0]), "keys"),
        (Provider::hubspot(["hush"], "/hook"), "url"),
        (Provider::discord(["hush"]), "public_keys"),
        (Provider::discord([&DISCORD[2..]]), "public_keys"),
        (Provider::event_grid(["hush", "\"\""]), "tokens"),
        (Provider::pubsub_with_token([""; 0]), "tokens"),
    ] {
        let error = provider.unwrap_err();
        assert!(error.field() == field && !error.to_string().contains("hush"), "{error}");
    }
    for provider in [Provider::stripe([""]), Provider::adyen([""]), Provider::event_grid([""])] {
        let error = provider.unwrap_err().to_string();
        assert!(error.contains("of the webhook provider must be set and not empty"), "{error}");
    }
}
