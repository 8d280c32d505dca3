//! The webhook providers, each with a second implementation of the content that its sender signs.

use std::collections::{BTreeSet, HashMap};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use ed25519_dalek::{Signer, SigningKey};
use einmal::InvalidSetting;
use einmal_http::webhook::{Fetch, FetchError, Provider};
use hmac::{Hmac, KeyInit, Mac};
use percent_encoding::percent_decode;
use serde_json::Value;
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};

type Request = http::Request<Bytes>;

pub(crate) struct Preset {
    pub(crate) name: &'static str,
    pub(crate) provider: fn() -> Result<Provider, InvalidSetting>,
    /// Returns the signed content, or `None` if a part of it is missing.
    pub(crate) canonical: fn(&Request) -> Option<Vec<u8>>,
    pub(crate) sign: fn(&[u8]) -> String,
    /// The headers of the seeds.
    pub(crate) heads: &'static [&'static str],
    /// The start of the names of the test vectors that become seeds, and further bodies from the tests.
    pub(crate) vectors: &'static str,
    pub(crate) bodies: &'static [&'static str],
}

const SECRET: &str = "not-base64!";
const URL: &str = "https://example.com/hook";
const TOPIC: &str = "arn:aws:sns:us-west-2:131990247566:dongie-standard-topic";
const SENDGRID_KEY: &str = "MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAE83T4O/n84iotIvIW4mdBgQ/7dAfSmpqIM8kF9mN1flpVKS3GRqe62gw+2f\
    NNRaINXvVpiglSI8eNEc6wEA3F+g==";

/// A provider that signs the body.
const BODY: Preset = Preset {
    name: "GitHub",
    provider: || Provider::github([SECRET]),
    canonical: |request| Some(request.body().to_vec()),
    sign: |content| hex(&hmac(content)),
    heads: &["x-hub-signature-256: sha256=$SIG\nx-github-delivery: 1"],
    vectors: "none",
    bodies: &[r#"{"id":"1","event_id":"1","type":"url_verification","challenge":"c"}"#, "payload=%7B%7D"],
};

const BASE64: Preset = Preset { sign: |content| STANDARD.encode(hmac(content)), ..BODY };

/// A provider that presents a token instead of signing.
const TOKEN: Preset = Preset {
    name: "Event Grid",
    provider: || Provider::event_grid([SECRET]),
    canonical: token,
    sign: |_| SECRET.to_owned(),
    heads: &[
        "query: token=$SIG",
        "authorization: Bearer $SIG\ncontent-type: application/cloudevents-batch+json",
        "method: OPTIONS\nquery: token=$SIG\nwebhook-request-origin: a",
    ],
    vectors: "event grid",
    bodies: &[r#"[{"topic":"/a","id":"b/1"},{"specversion":"1.0","source":"/c","id":"1"}]"#],
};

const STANDARD_WEBHOOKS: Preset = Preset {
    name: "Standard Webhooks",
    provider: || Provider::standard_webhooks([format!("whpk_{}", STANDARD.encode(key().verifying_key()))]),
    canonical: |request| standard(request, "webhook"),
    sign: |content| STANDARD.encode(key().sign(content).to_bytes()),
    heads: &["webhook-id: 1\nwebhook-timestamp: 1\nwebhook-signature: v1,AA== v1a,$SIG"],
    ..BODY
};

const DISCORD: Preset = Preset {
    name: "Discord",
    provider: || Provider::discord([hex(key().verifying_key().as_bytes())]),
    canonical: |request| before_body(request, header(request, "x-signature-timestamp")?),
    sign: |content| hex(&key().sign(content).to_bytes()),
    heads: &["x-signature-ed25519: $SIG"],
    vectors: "discord",
    bodies: &[],
};

/// These are verified by the replacement of ring.
const PAYPAL: Preset = Preset {
    name: "PayPal",
    provider: || Provider::paypal(["ID"], Keys),
    canonical: |request| {
        let [id, time] = ["id", "time"].map(|name| header(request, &format!("paypal-transmission-{name}")));
        Some(format!("{}|{}|ID|{}", id?, time?, crc32fast::hash(request.body())).into())
    },
    sign: |content| STANDARD.encode(Sha256::digest(content)),
    heads: &["paypal-transmission-sig: $SIG"],
    vectors: "paypal",
    bodies: &[],
};

pub(crate) const PRESETS: &[Preset] = &[
    BODY,
    STANDARD_WEBHOOKS,
    DISCORD,
    PAYPAL,
    TOKEN,
    Preset { name: "CloudEvents", provider: || Provider::cloud_events([SECRET]), ..TOKEN },
    Preset {
        name: "Pub/Sub with a token",
        provider: || Provider::pubsub_with_token([SECRET]),
        vectors: "pubsub",
        ..TOKEN
    },
    Preset {
        name: "Discord interactions",
        provider: || Provider::discord_interactions([hex(key().verifying_key().as_bytes())]),
        ..DISCORD
    },
    Preset {
        name: "Svix",
        provider: || Provider::svix([SECRET]),
        canonical: |it| standard(it, if it.headers().contains_key("svix-id") { "svix" } else { "webhook" }),
        heads: &["svix-id: 1\nsvix-timestamp: 1\nsvix-signature: v1,$SIG"],
        ..BASE64
    },
    Preset {
        name: "Stripe",
        provider: || Provider::stripe([SECRET]),
        canonical: |it| before_body(it, &format!("{}.", pair(header(it, "stripe-signature")?, ',', "t=")?)),
        heads: &["stripe-signature: t=1,v1=00,v1=$SIG"],
        ..BODY
    },
    Preset {
        name: "Paddle",
        provider: || Provider::paddle([SECRET]),
        canonical: |it| before_body(it, &format!("{}:", pair(header(it, "paddle-signature")?, ';', "ts=")?)),
        heads: &["paddle-signature: ts=1;h1=$SIG"],
        ..BODY
    },
    Preset {
        name: "Slack",
        provider: || Provider::slack([SECRET]).map(Provider::or_body_as_id),
        canonical: |it| before_body(it, &format!("v0:{}:", header(it, "x-slack-request-timestamp")?)),
        heads: &["x-slack-request-timestamp: 1\nx-slack-signature: v0=$SIG"],
        ..BODY
    },
    Preset {
        name: "Zoom",
        provider: || Provider::zoom([SECRET]),
        canonical: |it| before_body(it, &format!("v0:{}:", header(it, "x-zm-request-timestamp")?)),
        heads: &["x-zm-signature: v0=$SIG"],
        vectors: "zoom",
        ..BODY
    },
    Preset {
        name: "Meta",
        provider: || Provider::meta([SECRET], SECRET),
        heads: &[
            "x-hub-signature-256: sha256=$SIG",
            "method: GET\nquery: hub.mode=subscribe&hub.challenge=1&hub.verify_token=not-base64!",
        ],
        vectors: "meta",
        bodies: &[
            r#"{"entry":[{"changes":[{"value":{"contacts":[{"wa_id":"1"}],"statuses":[{"recipient_id":"1"},{}]}}]}]}"#,
            r#"{"entry":[{"id":"7","time":1,"messaging":[{"timestamp":1}]},{"id":7}]}"#,
        ],
        ..BODY
    },
    Preset {
        name: "Shopify",
        provider: || Provider::shopify([SECRET]),
        heads: &["x-shopify-hmac-sha256: $SIG\nx-shopify-webhook-id: 1"],
        ..BASE64
    },
    Preset {
        name: "Square",
        provider: || Provider::square([SECRET], URL),
        canonical: |request| before_body(request, URL),
        heads: &["x-square-hmacsha256-signature: $SIG"],
        ..BASE64
    },
    Preset {
        name: "HubSpot",
        provider: || Provider::hubspot([SECRET], URL),
        canonical: hubspot,
        heads: &["x-hubspot-signature-v3: $SIG\nquery: to=a%40b%20c"],
        vectors: "hubspot",
        ..BASE64
    },
    Preset {
        name: "Adyen",
        provider: || Provider::adyen([hex(SECRET.as_bytes())]),
        canonical: adyen,
        heads: &["hmacsignature: $SIG", "content-type: application/json"],
        vectors: "adyen",
        ..BASE64
    },
    Preset {
        name: "Twilio",
        provider: || Provider::twilio([SECRET], URL),
        canonical: twilio,
        sign: |content| {
            let mac = Hmac::<sha1::Sha1>::new_from_slice(SECRET.as_bytes()).unwrap().chain_update(content);
            STANDARD.encode(mac.finalize().into_bytes())
        },
        heads: &[
            "x-twilio-signature: $SIG",
            "x-twilio-signature: $SIG\nquery: bodySHA256=4f53cda18c2baa0c0354bb5f9a3ecbe5ed12ab4d8e11ba873c2f11161202b945",
        ],
        bodies: &["MessageSid=SM1&MessageStatus=sent&To=%2B1", "[]"],
        ..BODY
    },
    Preset {
        name: "SNS",
        provider: || Provider::sns([TOPIC], Keys),
        canonical: sns,
        heads: &["content-type: text/plain"],
        vectors: "sns",
        ..PAYPAL
    },
    Preset {
        name: "Pub/Sub",
        provider: || Provider::pubsub("https://example.com", ["push@example.iam.gserviceaccount.com"], Keys),
        canonical: |it| {
            Some(header(it, "authorization")?.split_once(' ')?.1.trim().rsplit_once('.')?.0.into())
        },
        sign: |content| URL_SAFE_NO_PAD.encode(Sha256::digest(content)),
        heads: &["content-type: application/json"],
        vectors: "pubsub",
        ..PAYPAL
    },
    Preset {
        name: "SendGrid",
        provider: || Provider::sendgrid([SENDGRID_KEY]),
        canonical: |it| before_body(it, header(it, "x-twilio-email-event-webhook-timestamp")?),
        heads: &["x-twilio-email-event-webhook-signature: $SIG"],
        vectors: "sendgrid",
        ..PAYPAL
    },
];

/// Serves the keys of the tests in place of every host.
struct Keys;

#[async_trait::async_trait]
impl Fetch for Keys {
    async fn get(&self, url: &str, _: usize) -> Result<Bytes, FetchError> {
        Ok(match url.ends_with("/oauth2/v3/certs") {
            true => include_str!("../../../http/tests/server/webhooks/vectors/self-made.jwks").into(),
            false => include_str!("../../../http/tests/server/webhooks/vectors/self-made.pem").into(),
        })
    }
}

fn key() -> &'static SigningKey {
    static KEY: std::sync::LazyLock<SigningKey> =
        std::sync::LazyLock::new(|| SigningKey::from_bytes(&[7; 32]));
    &KEY
}

fn hmac(content: &[u8]) -> Vec<u8> {
    let mac = Hmac::<Sha256>::new_from_slice(SECRET.as_bytes()).unwrap();
    mac.chain_update(content).finalize().into_bytes().to_vec()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn header<'a>(request: &'a Request, name: &str) -> Option<&'a str> {
    let [value] = request.headers().get_all(name).iter().collect::<Vec<_>>()[..] else { return None };
    value.to_str().ok()
}

fn pair<'a>(pairs: &'a str, separator: char, start: &str) -> Option<&'a str> {
    pairs.split(separator).find_map(|pair| pair.trim().strip_prefix(start))
}

fn before_body(request: &Request, start: &str) -> Option<Vec<u8>> {
    Some([start.as_bytes(), request.body()].concat())
}

/// Nothing is signed, but the token must be there.
fn token(request: &Request) -> Option<Vec<u8>> {
    let query = percent_decode(request.uri().query().unwrap_or_default().as_bytes()).decode_utf8_lossy();
    [&query, header(request, "authorization").unwrap_or_default()]
        .iter()
        .any(|it| it.contains(SECRET))
        .then(Vec::new)
}

fn standard(request: &Request, prefix: &str) -> Option<Vec<u8>> {
    let [id, time] = ["id", "timestamp"].map(|name| header(request, &format!("{prefix}-{name}")));
    before_body(request, &format!("{}.{}.", id?, time?))
}

fn url(request: &Request) -> String {
    request.uri().query().map_or(URL.to_owned(), |query| format!("{URL}?{query}"))
}

fn hubspot(request: &Request) -> Option<Vec<u8>> {
    let decode = |url: String, it: char| url.replace(&format!("%{:02X}", u32::from(it)), &it.to_string());
    let url = ":/?@!$'()*,;".chars().fold(url(request), decode);
    let time = header(request, "x-hubspot-request-timestamp")?;
    Some([b"POST", url.as_bytes(), request.body(), time.as_bytes()].concat())
}

fn twilio(request: &Request) -> Option<Vec<u8>> {
    let sorted = |form| form_urlencoded::parse(form).collect::<BTreeSet<_>>();
    let query = sorted(request.uri().query().unwrap_or_default().as_bytes());
    let form: String = match query.iter().find(|(name, _)| name == "bodySHA256") {
        Some((_, hash)) => {
            hash.eq_ignore_ascii_case(&hex(&Sha256::digest(request.body()))).then(String::new)?
        }
        None => sorted(request.body()).iter().map(|(name, value)| format!("{name}{value}")).collect(),
    };
    Some((url(request) + &form).into())
}

/// Only one signature is made, so every item must have the same signed fields.
fn adyen(request: &Request) -> Option<Vec<u8>> {
    const FIELDS: &str = "pspReference originalReference merchantAccountCode merchantReference amount/value \
        amount/currency eventCode success";
    if header(request, "hmacsignature").is_some() {
        return Some(request.body().to_vec());
    }
    let body: HashMap<String, &RawValue> = einmal::__private::json::read(request.body()).ok()?;
    let items: Vec<&RawValue> = serde_json::from_str(body.get("notificationItems")?.get()).ok()?;
    let signed = |item: &&RawValue| {
        let item: Value = serde_json::from_str(item.get()).ok()?;
        let field = |name| match item.pointer(&format!("/NotificationRequestItem/{name}")) {
            None | Some(Value::Null) => String::new(),
            Some(value) => value.as_str().map_or_else(|| value.to_string(), str::to_owned),
        };
        Some(FIELDS.split(' ').map(field).collect::<Vec<_>>().join(":").into_bytes())
    };
    let mut all = items.iter().map(signed).collect::<Option<BTreeSet<_>>>()?;
    all.pop_first().filter(|_| all.is_empty())
}

fn sns(request: &Request) -> Option<Vec<u8>> {
    let body: Value = einmal::__private::json::read(request.body()).ok()?;
    let names = match body.get("Type")?.as_str()? {
        "Notification" => "Message MessageId Subject Timestamp TopicArn Type",
        _ => "Message MessageId SubscribeURL Timestamp Token TopicArn Type",
    };
    let fields = names.split(' ').filter_map(|name| Some(format!("{name}\n{}\n", body.get(name)?.as_str()?)));
    Some(fields.collect::<String>().into())
}
