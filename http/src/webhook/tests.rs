//! Tests of signature verification. Vectors published by a sender are marked as such. The others were computed with
//! an independent program.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use einmal::{SystemClock, Timestamp};
use futures_util::FutureExt;
use hmac::{Hmac, KeyInit, Mac};
use http::{HeaderMap, HeaderName, Uri};
use sha1::Sha1;
use sha2::{Digest, Sha256};

use super::{Provider, Refused, Verified, Webhook};

/// A signed webhook and its expected event ID.
struct Case {
    name: &'static str,
    provider: Provider,
    uri: &'static str,
    headers: Vec<(&'static str, String)>,
    body: &'static str,
    /// The time of arrival in Unix seconds, or 0 if the sender signs no timestamp.
    at: u64,
    id: Option<&'static str>,
}

impl Case {
    fn verify(&self) -> Result<Verified, Refused> {
        let mut headers = HeaderMap::new();
        for (name, value) in &self.headers {
            headers.append(HeaderName::from_static(name), value.parse().unwrap());
        }
        let uri = self.uri.parse::<Uri>().unwrap();
        let body = Bytes::from_static(self.body.as_bytes());
        let at = Timestamp::from_micros(self.at * 1_000_000);
        let webhook = Webhook { uri: &uri, headers: &headers, body: &body, at };
        self.provider.verify(&webhook, &SystemClock).now_or_never().unwrap()
    }

    fn signature(&mut self) -> &mut String {
        let signature =
            self.headers.iter_mut().find(|(name, _)| name.contains("signature") || name.contains("hmac"));
        &mut signature.unwrap().1
    }
}

const SLACK: &str = "token=xyzz0WbapA4vBCDEFasx0q6G&team_id=T1DC2JH3J&team_domain=testteamnow&channel_id=G8PSS9T3V&\
    channel_name=foobar&user_id=U2CERLKJA&user_name=roadrunner&command=%2Fwebhook-collect&text=&response_url=https%3A\
    %2F%2Fhooks.slack.com%2Fcommands%2FT1DC2JH3J%2F397700885554%2F96rGlfmibIGlgcZRskXaIFfN&trigger_id=398738663015\
    .47445629121.803a0bc887a14d10d2c447fce8b6703c";

fn cases() -> Vec<Case> {
    let standard = |id: &str, time: u64, signature: &str| {
        vec![
            ("webhook-id", id.to_owned()),
            ("webhook-timestamp", time.to_string()),
            ("webhook-signature", signature.to_owned()),
        ]
    };
    let one = |name: &'static str, value: &str| vec![(name, value.to_owned())];
    let case = |name, provider: Result<Provider, _>, headers, body, at, id| Case {
        name,
        provider: provider.unwrap(),
        uri: "/hook",
        headers,
        body,
        at,
        id,
    };
    let mut svix = standard(
        "msg_p5jXN8AQM9LWM0D4loKWxJek",
        1_614_265_330,
        "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=",
    );
    for (header, name) in svix.iter_mut().zip(["svix-id", "svix-timestamp", "svix-signature"]) {
        header.0 = name;
    }
    let mut github =
        one("x-hub-signature-256", "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17");
    github.extend([("x-github-hook-id", "7".to_owned()), ("x-github-delivery", "72d3162e".to_owned())]);
    let mut shopify = one("x-shopify-hmac-sha256", "qBvrsZF7RfB1iS6BX6IHqJTp5L911P7intnPeTPsH0I=");
    shopify.push(("x-shopify-webhook-id", "b54557e4".to_owned()));
    let mut slack =
        one("x-slack-signature", "v0=a2114d57b48eac39b9ad189dd8316235a7b4a8d21a10bd27519666489c69b503");
    slack.push(("x-slack-request-timestamp", "1531420618".to_owned()));
    let mut twilio = one("x-twilio-signature", "RSOYDt4T1cUTdK1PDd93/VVr8B8=");
    twilio.push(("i-twilio-idempotency-token", "token-1".to_owned()));
    let user = r#"{"email":"test@example.com","username":"test_user"}"#;
    let mut all = vec![
        // Published.
        case(
            "standard",
            Provider::standard_webhooks(["whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oD"]),
            standard(
                "msg_27UH4WbU6Z5A5EzD8u03UvzRbpk",
                1_649_367_553,
                "v1,tZ1I4/hDygAJgO5TYxiSd6Sd0kDW6hPenDe+bTa3Kkw=",
            ),
            user,
            1_649_367_553,
            Some("msg_27UH4WbU6Z5A5EzD8u03UvzRbpk"),
        ),
        // Published.
        case(
            "svix",
            Provider::svix(["MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"]),
            svix,
            r#"{"test": 2432232314}"#,
            1_614_265_330,
            Some("msg_p5jXN8AQM9LWM0D4loKWxJek"),
        ),
        case(
            "standard by ed25519",
            Provider::standard_webhooks(["whpk_A6EHv/POEL4dcN0Y50vAmWfk1jCbpQ1fHdyGZBJVMbg="]),
            standard(
                "msg_27UH4WbU6Z5A5EzD8u03UvzRbpk",
                1_649_367_553,
                "v1a,CnkujwXFUOk59gNZFCCzmJ2MkkC0yKa+OmyYFXFtPnxkRhEkUBAd4PGNNNjLh4huOXNuqy+Eyxud5+wHP2ezBA==",
            ),
            user,
            1_649_367_553,
            Some("msg_27UH4WbU6Z5A5EzD8u03UvzRbpk"),
        ),
        // Published.
        case(
            "github",
            Provider::github(["It's a Secret to Everybody"]),
            github,
            "Hello, World!",
            0,
            Some("7/72d3162e"),
        ),
        // Published.
        case(
            "slack",
            Provider::slack(["8f742231b10e8888abcd99yyyzzz85a5"]),
            slack,
            SLACK,
            1_531_420_618,
            None,
        ),
        // Published.
        case(
            "twilio",
            Provider::twilio(["12345"], "https://mycompany.com/myapp.php"),
            twilio,
            "To=%2B18005551212&CallSid=CA1234567890ABCDE&Caller=%2B14158675309&Digits=1234&From=%2B14158675309",
            0,
            Some("token-1"),
        ),
        case(
            "stripe",
            Provider::stripe(["whsec_test_secret"]),
            one(
                "stripe-signature",
                "t=1492774577,v1=88a022085c6bdb887b02cb26ff76dd681234d9675c0f22844059f55552a8883a,v0=6ffbb59b",
            ),
            r#"{"id":"evt_test_webhook","object":"event"}"#,
            1_492_774_577,
            Some("evt_test_webhook"),
        ),
        case(
            "shopify",
            Provider::shopify(["hush"]),
            shopify,
            r#"{"id":820982911946154508}"#,
            0,
            Some("b54557e4"),
        ),
        case(
            "paddle",
            Provider::paddle(["pdl_ntfset_test"]),
            one(
                "paddle-signature",
                "ts=1671552777;h1=d827279759fa5f6dbdc1658a932652edc57a4fabe682004fc4398a4257a61974",
            ),
            r#"{"event_id":"evt_01"}"#,
            1_671_552_777,
            Some("evt_01"),
        ),
        case(
            "square",
            Provider::square(["sigkey"], "https://example.com/webhook"),
            one("x-square-hmacsha256-signature", "JI0t1Cc0/7JQU351TERc7UHc28P1GHXfBIn0Wd05rqc="),
            r#"{"event_id":"e1"}"#,
            0,
            Some("e1"),
        ),
    ];
    if let Some(twilio) = all.iter_mut().find(|case| case.name == "twilio") {
        twilio.uri = "/behind/a/proxy?foo=1&bar=2";
    }
    all
}

#[test]
fn valid_signature_yields_the_event_id() {
    let all = cases();
    assert_eq!(all.len(), 10);
    for case in all {
        assert_eq!(case.verify(), Ok(Verified::Event(case.id.map(str::to_owned))), "{}", case.name);
    }
}

#[test]
fn tampered_body_or_signature_is_refused() {
    for body in ["", "{}", "Hello, World?"] {
        for mut case in cases() {
            case.body = body;
            assert_eq!(case.verify(), Err(Refused::Signature), "{}", case.name);
        }
    }
    for mut case in cases() {
        let original = case.signature().clone();
        // Change one character at a time. The result is usually still valid base64 or hex.
        for at in (0..original.len()).rev().take(40) {
            let mut changed = original.clone().into_bytes();
            changed[at] = if changed[at] == b'1' { b'2' } else { b'1' };
            *case.signature() = String::from_utf8(changed).unwrap();
            // Stripe's `v0` signature is not verified, so changing it has no effect.
            let harmless = case.name == "stripe" && at > original.len() - 12;
            assert_eq!(case.verify().is_ok(), harmless, "{} at {at}", case.name);
        }
        *case.signature() = String::new();
        assert!(case.verify().is_err(), "{}", case.name);
        case.headers.retain(|(name, _)| !name.contains("signature") && !name.contains("hmac"));
        assert!(matches!(case.verify(), Err(Refused::Header(_))), "{}", case.name);
    }
}

#[test]
fn timestamp_tolerance_applies_to_past_and_future() {
    for mut case in cases().into_iter().filter(|case| case.at != 0) {
        let signed = case.at;
        let tolerance = if case.name == "paddle" { 5 } else { 300 };
        for (at, good) in [
            (signed - tolerance, true),
            (signed + tolerance, true),
            (signed - tolerance - 1, false),
            (signed + tolerance + 1, false),
        ] {
            case.at = at;
            assert_eq!(case.verify().is_ok(), good, "{} at {at}", case.name);
        }
        case.provider = case.provider.clone().tolerance(Duration::from_secs(3600));
        assert!(case.verify().is_ok(), "{}", case.name);
    }
}

#[test]
fn any_configured_secret_is_accepted_during_rotation() {
    let mut case = cases().remove(0);
    let (old, new) = ("whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oD", "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw");
    case.provider = Provider::standard_webhooks([new, old]).unwrap();
    assert!(case.verify().is_ok());
    // Surround the valid signature with an unknown version, a wrong signature and a malformed entry.
    let signature = case.signature().clone();
    *case.signature() = format!("v9,abc v1,bm8= v1 {signature}");
    assert!(case.verify().is_ok());
    case.provider = Provider::standard_webhooks([new]).unwrap();
    assert_eq!(case.verify(), Err(Refused::Signature));
    assert!(!format!("{:?}", case.provider).contains("MfKQ"));
}

/// The signed text is `id.time.body`, so a dot in the ID would shift the fields that follow.
#[test]
fn id_with_a_dot_is_refused() {
    let mut case = cases().remove(0);
    case.headers[0].1 = "msg.1649367553".to_owned();
    assert_eq!(case.verify(), Err(Refused::Header("webhook-id")));
}

#[test]
fn empty_or_malformed_secrets_are_refused() {
    assert!(Provider::github([""]).is_err() && Provider::github::<&str>([]).is_err());
    for secret in ["whsec_", "whsec_no base64", "whpk_c2hvcnQ=", ""] {
        assert!(Provider::standard_webhooks([secret]).is_err(), "{secret:?}");
    }
}

#[test]
fn or_body_as_id_uses_the_body_hash() {
    let mut case = cases().into_iter().find(|case| case.name == "slack").unwrap();
    case.provider = case.provider.clone().or_body_as_id();
    let Ok(Verified::Event(Some(id))) = case.verify() else { unreachable!() };
    assert_eq!(id.len(), 64);
}

/// Slack sends this challenge to verify ownership of the endpoint. The test signs it with the secret of a published
/// vector.
#[test]
fn slack_challenge_requires_a_valid_signature() {
    let mut case = cases().into_iter().find(|case| case.name == "slack").unwrap();
    case.body = r#"{"type":"url_verification","challenge":"3eZbrw1a"}"#;
    assert_eq!(case.verify(), Err(Refused::Signature));
    let signed = [b"v0:1531420618:", case.body.as_bytes()].concat();
    let mac =
        Hmac::<Sha256>::new_from_slice(b"8f742231b10e8888abcd99yyyzzz85a5").unwrap().chain_update(signed);
    *case.signature() = format!("v0={}", to_hex(&mac.finalize().into_bytes()));
    assert_eq!(case.verify(), Ok(Verified::Challenge("3eZbrw1a".to_owned())));
}

/// If the body is not a form, Twilio puts its hash in the query and signs that.
#[test]
fn twilio_json_body_is_verified_by_its_hash() {
    let mut case = cases().into_iter().find(|case| case.name == "twilio").unwrap();
    case.body = r#"{"a":1}"#;
    let query = format!("bodySHA256={}", to_hex(&Sha256::digest(case.body)));
    case.uri = format!("/behind/a/proxy?{query}").leak();
    let mac = Hmac::<Sha1>::new_from_slice(b"12345").unwrap();
    let mac = mac.chain_update(format!("https://mycompany.com/myapp.php?{query}"));
    *case.signature() = STANDARD.encode(mac.finalize().into_bytes());
    assert_eq!(case.verify(), Ok(Verified::Event(Some("token-1".to_owned()))));
    case.body = r#"{"a":2}"#;
    assert_eq!(case.verify(), Err(Refused::Signature));
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn presets_have_the_expected_retry_behaviour_and_limits() {
    let url = "https://a.example/hook";
    let key = "58".to_owned() + &"66".repeat(31);
    for (provider, comes_back, result_content_type, hours, mib) in [
        (Provider::stripe(["a"]), true, false, 30 * 24, 1),
        (Provider::standard_webhooks(["a"]), true, false, 76, 1),
        (Provider::github(["a"]), false, false, 72, 25),
        (Provider::shopify(["a"]), true, false, 4, 1),
        (Provider::slack(["a"]), true, true, 0, 1),
        (Provider::slack(["a"]).map(Provider::not_reading), true, false, 0, 1),
        (Provider::twilio(["a"], url), false, true, 4, 1),
        (Provider::square(["a"], url), true, false, 24, 1),
        (Provider::paddle(["a"]), true, false, 90 * 24, 1),
        (Provider::svix(["a"]), true, false, 90 * 24, 1),
        (Provider::meta(["a"], "b"), true, false, 7 * 24, 3),
        (Provider::adyen(["aa"]), true, false, 30 * 24, 1),
        (Provider::hubspot(["a"], url), true, false, 24, 8),
        (Provider::zoom(["a"]), true, false, 1, 1),
        (Provider::discord([&key]), true, false, 0, 1),
        (Provider::discord_interactions([&key]), false, true, 0, 1),
        (Provider::event_grid(["a"]), true, false, 24, 2),
        (Provider::pubsub_with_token(["a"]), true, false, 7 * 24, 16),
    ] {
        let provider = provider.unwrap();
        let actual = (
            provider.comes_back,
            provider.result_content_type.is_some(),
            provider.repeats_for.as_secs() / 3600,
            provider.max_body >> 20,
        );
        assert_eq!(actual, (comes_back, result_content_type, hours, mib), "{provider:?}");
    }
}
