//! Senders whose keys are known beforehand.

use serde_json::{Value, json};

use super::door::{Door, HOUR, Hook};
use super::senders::{hex, sha256};
use super::*;

/// Signed here, and not by Meta.
fn of_meta(entries: Value) -> Hook {
    let body = json!({ "object": "whatsapp_business_account", "entry": entries }).to_string();
    Hook::of(&body).header("x-hub-signature-256", &format!("sha256={}", hex(sha256("hush", &body))))
}

#[tokio::test]
async fn meta_signs_its_events_and_asks_by_get() {
    let door = Door::new(Provider::meta(["old", "hush\n"], " typed\n")).await;
    let hook = Hook::self_made("meta");
    door.refuses(&hook.changed("hello", "hallo"), "signature").await;
    assert_eq!(door.takes(&hook, 1).await.status, 200);
    assert_eq!(door.ids(), ["10/text:wamid.A"]);
    assert_eq!(door.payloads(), [serde_json::from_str::<Value>(&hook.body).unwrap()]);

    let asks = |query: &str| Hook::of("").by("GET").query(&format!("hub.challenge=115&{query}"));
    let reply = door.greets(&asks("hub.mode=subscribe&hub.verify_token=typed")).await;
    assert_eq!((reply.status.as_u16(), &reply.body[..]), (200, &b"115"[..]));
    door.refuses(&asks("hub.mode=subscribe&hub.verify_token=other"), "hub.verify_token").await;
    door.refuses(&asks("hub.mode=subscribe"), "hub.verify_token").await;
    door.refuses(&asks("hub.mode=other&hub.verify_token=typed"), "hub.mode").await;
    assert_eq!(door.status(&asks("").by("PUT")).await, 405);
}

#[tokio::test]
async fn each_event_of_meta_is_known_in_any_batch() {
    let door = Door::new(Provider::meta(["hush"], "typed")).await;
    let whatsapp = |value: Value| json!({ "id": "10", "changes": [{ "field": "messages", "value": value }] });
    let message = |id: &str, from: &str| json!({ "id": id, "from": from, "type": "text" });
    let status = |status: &str| json!({ "id": "wamid.A", "status": status, "timestamp": "1" });
    let contacts = json!([{ "wa_id": "1" }, { "wa_id": "2" }]);
    let messages = [message("wamid.A", "1"), message("wamid.B", "2")];
    let first = json!([
        whatsapp(json!({ "contacts": contacts, "messages": messages })),
        whatsapp(json!({ "statuses": [status("sent"), status("delivered")] })),
    ]);
    door.takes(&of_meta(first), 4).await;
    let alone = whatsapp(json!({ "contacts": [{ "wa_id": "2" }], "messages": [messages[1]] }));
    assert_eq!(door.payloads()[1]["entry"], json!([alone]));
    let again = json!({ "statuses": [status("read"), status("sent")], "messages": [messages[1]] });
    door.takes(&of_meta(json!([whatsapp(again)])), 1).await;

    let sent = |time: u32| json!({ "timestamp": time, "message": { "mid": "m" } });
    door.takes(&of_meta(json!([{ "id": "7", "time": 1, "messaging": [sent(1), sent(2)] }])), 2).await;
    door.takes(&of_meta(json!([{ "id": "7", "time": 9, "messaging": [sent(2), sent(3)] }])), 1).await;
    let renamed =
        |time: u32| json!({ "id": "7", "time": time, "changes": [{ "field": "name", "value": "A" }] });
    door.takes(&of_meta(json!([renamed(1), renamed(2), { "id": "7", "changed_fields": ["name"] }])), 3).await;

    for unreadable in [json!(7), json!(vec![json!({}); 10_001])] {
        assert_eq!(door.status(&of_meta(unreadable)).await, 200);
    }
    assert_eq!(door.letters.0.lock().unwrap().len(), 2);
}

const ADYEN: &str = "44782DEF547AAA06C910C43932B1EB0C71FC68D9D0C057550C48EC2ACF6BA056";

#[tokio::test]
async fn adyen_signs_each_item() {
    let door = Door::new(Provider::adyen(["00ff", &format!("\"{}\"\r\n", ADYEN.to_lowercase())])).await;
    let hook = Hook::published("adyen");
    let item = serde_json::from_str::<Value>(&hook.body).unwrap()["notificationItems"][0].clone();
    let batch = |items: Value| Hook::of(json!({ "notificationItems": items }));
    let mut failed = item.clone();
    failed["NotificationRequestItem"]["success"] = json!("false");
    for forged in [hook.changed("1130", "1"), batch(json!([item, failed])), batch(json!([])), Hook::of("{")] {
        door.refuses(&forged, "signature").await;
    }
    assert_eq!(door.takes(&hook, 1).await.body, "[accepted]");
    assert_eq!(door.payloads(), std::slice::from_ref(&item));
    door.takes(&hook.changed("2019-05-06", "2019-05-07"), 0).await;

    // Signed here, and not by Adyen.
    let key: Vec<u8> = (0..32).map(|at| u8::from_str_radix(&ADYEN[2 * at..][..2], 16).unwrap()).collect();
    let signed = "7914073381342284::TestMerchant:TestPayment-1407325143704:1130:EUR:AUTHORISATION:false";
    let signature = Hmac::<sha2::Sha256>::new_from_slice(&key).unwrap().chain_update(signed).finalize();
    failed["NotificationRequestItem"]["additionalData"]["hmacSignature"] =
        json!(STANDARD.encode(signature.into_bytes()));
    door.takes(&batch(json!([failed, item])), 1).await;

    let platform = Hook::self_made("adyen platform");
    door.refuses(&platform.changed("created", "updated"), "signature").await;
    door.takes(&platform, 1).await;
}

#[tokio::test]
async fn hubspot_signs_its_address_and_gives_two_events_one_id() {
    let (secret, url) =
        ("cfc68c0b-4b4e-4ef8-b764-95350e4ea479", "https://webhook.site/335453f5-94b3-49d9-b684-a55354d4b8df");
    let door = Door::new(Provider::hubspot([secret], format!("{url}?to=a\n"))).await;
    let hook = Hook::published("hubspot");
    door.refuses(&hook.changed("CREATED", "DELETED"), "signature").await;
    door.refuses(&hook.clone().query("to=b"), "signature").await;
    door.refuses(&hook.clone().later(Duration::from_secs(301)), "away from").await;
    door.takes(&hook, 1).await;

    // Signed here, and not by HubSpot.
    let signed = |body: &str| {
        let signature = STANDARD.encode(sha256(secret, &format!("POST{url}?to=a@b%20c{body}1000")));
        let hook = Hook::of(body).query("to=a%40b%20c").header("x-hubspot-request-timestamp", "1000");
        hook.header("x-hubspot-signature-v3", &signature)
    };
    let first = r#"[{"eventId":1,"objectId":9007199254740992,"attemptNumber":0},
        {"eventId":1,"objectId":9007199254740993,"attemptNumber":0}]"#;
    door.takes(&signed(first), 2).await;
    door.takes(&signed(r#"[{"eventId":2},{"attemptNumber":1,"objectId":9007199254740993,"eventId":1}]"#), 1)
        .await;
    // Stores hold it: the SHA-256 of `{"eventId":2}`.
    assert_eq!(door.ids()[3], "3972e6ee2ff48222bcbf679c98d9196235efaf003df779368c715de2a5cee88c");
}

#[tokio::test]
async fn zoom_gets_a_signature_only_for_its_own() {
    let door = Door::new(Provider::zoom(["old", "hush\n"])).await;
    let hook = Hook::self_made("zoom");
    door.refuses(&hook.changed("completed", "deleted"), "signature").await;
    door.refuses(&hook.clone().later(3 * HOUR), "away from").await;
    door.takes(&hook, 1).await;
    door.takes(&Hook::self_made("zoom again").later(Duration::from_secs(85 * 60)), 0).await;
    door.takes(&Hook::self_made("zoom later"), 1).await;

    let asks = Hook::self_made("zoom validation");
    door.refuses(&asks.changed("\"plain\"", "\"v0:1:{}\""), "signature").await;
    let reply = door.greets(&asks).await;
    let wanted = json!({ "plainToken": "plain", "encryptedToken": hex(sha256("hush", "plain")) });
    assert_eq!(serde_json::from_slice::<Value>(&reply.body).unwrap(), wanted);
    assert_eq!(reply.header("content-type"), Some("application/json"));
}

const DISCORD: &str = include_str!("vectors/discord.hex");

#[tokio::test]
async fn discord_wants_204_and_401() {
    let door = Door::new(Provider::discord([DISCORD])).await;
    let (hook, ping) = (Hook::self_made("discord"), Hook::self_made("discord ping"));
    door.refuses(&hook.changed("AUTHORIZED", "DEAUTHORIZED"), "signature").await;
    door.refuses(&hook.clone().later(HOUR), "away from").await;
    door.refuses(&ping.clone().header("x-signature-ed25519", &"00".repeat(64)), "signature").await;
    let pong = door.greets(&ping).await;
    assert_eq!((pong.status.as_u16(), pong.header("content-type")), (204, Some("application/json")));
    assert_eq!(door.takes(&hook, 1).await.status, 204);
    door.takes(&hook.later(Duration::from_secs(600)), 0).await;
    door.takes(&Hook::self_made("discord later"), 1).await;
}

#[tokio::test]
async fn an_interaction_of_discord_gets_the_handlers_answer() {
    let door = Door::new(Provider::discord_interactions([DISCORD])).await;
    let (ping, command) = (Hook::self_made("discord interaction ping"), Hook::self_made("discord command"));
    door.refuses(&ping.changed("\"5\"", "\"4\""), "signature").await;
    assert_eq!(door.greets(&ping).await.body, r#"{"type":1}"#);
    assert_eq!(door.takes(&command, 1).await.body, "result");
    let deaf = Door::new(Provider::discord_interactions([DISCORD]).map(Provider::not_reading)).await;
    assert_eq!(deaf.takes(&command, 1).await.body, "");
}

#[tokio::test]
async fn event_grid_shows_a_token_to_be_validated() {
    let door = Door::new(Provider::event_grid(["a+b/c=\n"])).await;
    let asks = Hook::published("event grid validation");
    let options = Hook::of("").by("OPTIONS").header("webhook-request-origin", "eventgrid.azure.net");
    for hook in [&asks, &options, &Hook::of(r#"[{"id":"1"}]"#)] {
        for query in ["", "token=", "token=a", "token=a+b/c=&token=a"] {
            door.refuses(&hook.clone().query(query), "token").await;
        }
        door.refuses(&hook.clone().header("authorization", "Bearer a"), "token").await;
    }
    let bearer = asks.clone().header("authorization", "Bearer a+b/c=");
    for hook in [asks.clone().query("token=a+b/c="), asks.query("x=1&token=a%2Bb%2Fc%3D"), bearer] {
        let reply = door.greets(&hook).await;
        assert_eq!(reply.status, 200);
        assert_eq!(reply.body, r#"{"validationResponse":"512d38b6-c7b8-40c8-89fe-f46f9e9622b6"}"#);
    }
    let agreed = door.greets(&options.query("token=a+b/c=")).await;
    assert_eq!(agreed.header("webhook-allowed-origin"), Some("eventgrid.azure.net"));
}

#[tokio::test]
async fn an_id_of_event_grid_holds_within_its_topic() {
    let door = Door::new(Provider::event_grid(["hush"])).await;
    let hook = |body: Value| Hook::of(body).query("token=hush");
    let event = |topic: &str, id: &str| json!({ "topic": topic, "id": id });
    door.takes(&hook(json!([event("/a", "1"), event("/b", "1")])), 2).await;
    door.takes(&hook(json!([event("/a", "b/1"), event("/b", "1"), event("/a/b", "1")])), 2).await;
    door.takes(&hook(json!([event(&"/long".repeat(300), "1")])), 1).await;
    let cloud = |id: &str| json!({ "specversion": "1.0", "source": "/c", "id": id });
    door.takes(&hook(cloud("1")), 1).await;
    door.takes(&hook(json!([cloud("1"), cloud("2")])), 1).await;
    assert_eq!(door.ids()[..3], ["/a/1", "/b/1", "/a/b%2F1"]);

    let batch = hook(json!([{}])).header("content-type", "application/cloudevents-batch+json");
    assert_eq!(door.status(&batch).await, 200);
    let letter = door.letters.0.lock().unwrap().pop().unwrap();
    assert_eq!(
        letter.delivery.header("content-type").flatten().next().unwrap(),
        "application/cloudevents+json"
    );
}

#[tokio::test]
async fn pubsub_shows_a_token_and_may_unwrap_its_messages() {
    let door = Door::new(Provider::pubsub_with_token(["hush"])).await;
    let wrapped = |of: &str| Hook::of(json!({ "message": { "messageId": "1" }, "subscription": of }));
    door.refuses(&wrapped("s").query("token=other"), "token").await;
    door.takes(&wrapped("s").query("token=hush"), 1).await;
    door.takes(&wrapped("t").query("token=hush"), 1).await;
    let unwrapped = wrapped("s").query("token=hush").header("x-goog-pubsub-subscription-name", "s");
    door.takes(&unwrapped.header("x-goog-pubsub-message-id", "2"), 1).await;
    assert_eq!(door.ids(), ["s/1", "t/1", "s/2"]);
}

#[tokio::test]
async fn a_token_reaches_no_delivery_and_no_debug() {
    for provider in [Provider::event_grid(["hush"]), Provider::pubsub_with_token(["hush"])] {
        assert!(!format!("{provider:?}").contains("hush"));
        let hook = Hook::of("{}").query("token=hush").header("authorization", "Bearer hush");
        let hook = hook.header("x-original-url", "/hook?token=hush").header("x-trace", "1");
        let door = Door::new(provider).await;
        assert_eq!(
            door.headers_kept(&hook, &["authorization", "x-original-url", "x-trace"]).await,
            ["x-trace"]
        );
    }
}

#[test]
fn a_wrong_setting_names_its_field_and_not_its_value() {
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
}
