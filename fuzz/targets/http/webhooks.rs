//! Checks a webhook provider: a request is refused if its signed content, in the provider's canonical form, was changed.
//!
//! The fuzzer can't guess a signature, so [`PLACEHOLDER`] in its input is replaced by a valid one.

use std::time::Duration;

use einmal::{Context, Failure, MemoryStore};
use einmal_fuzz::{reached, seeds, split_once};
use einmal_http::webhook::WebhookReceiver;
use http::{Method, StatusCode};
use http_body_util::Full;
use serde_json::Value;
use tower_service::Service;

use crate::providers::Preset;
use crate::{Edit, request};

const PLACEHOLDER: &str = "$SIG";

pub(crate) async fn check(preset: &Preset, text: &[u8], edit: &Edit<'_>) {
    // Any time is accepted, so that only the signature can refuse a changed timestamp.
    let provider = (preset.provider)().unwrap().tolerance(Duration::MAX);
    // Wait mode is refused for a sender that never retries.
    let provider = provider.comes_back(true);
    let handler =
        |context: Context| std::future::ready(context.json::<Value>().map(drop) as Result<(), Failure>);
    let mut receiver =
        WebhookReceiver::builder(provider, "fuzz").build(MemoryStore::default(), handler).unwrap();

    let signed = (preset.canonical)(&request(text));
    let signature = (preset.sign)(signed.as_deref().unwrap_or_default());
    let (mut wire, mut rest) = (Vec::new(), text);
    while let Some((before, after)) = split_once(rest, PLACEHOLDER.as_bytes()) {
        wire.extend([before, signature.as_bytes()].concat());
        rest = after;
    }
    wire.extend(rest);

    for (text, is_edited) in [(&wire, false), (&edit.apply(&wire), true)] {
        let request = request(text);
        let (canonical, is_post) = ((preset.canonical)(&request), request.method() == Method::POST);
        let is_unsigned_handshake = preset.name == "Slack" && is_ssl_check(request.body());
        let status = receiver.call(request.map(Full::new)).await.unwrap().status();
        if !is_post || is_unsigned_handshake {
            continue;
        }
        if canonical.is_none() || canonical.as_deref() != Some(signed.as_deref().unwrap_or_default()) {
            assert_eq!(status, StatusCode::UNAUTHORIZED, "{}", preset.name);
            if is_edited {
                reached("a changed webhook");
            }
        } else if status != StatusCode::UNAUTHORIZED && !is_edited {
            reached(preset.name);
        }
    }
}

fn is_ssl_check(body: &[u8]) -> bool {
    String::from_utf8_lossy(body).split('&').filter(|field| !field.starts_with("token=")).eq(["ssl_check=1"])
}

/// Returns the provider's test vectors, with the placeholder instead of their signatures.
pub(crate) fn seeds(preset: &Preset) -> Vec<String> {
    let mut texts = Vec::new();
    for file in ["published", "self-made"] {
        let vectors = seeds::read(&format!("http/tests/server/webhooks/vectors/{file}.json"));
        let vectors: serde_json::Map<String, Value> = serde_json::from_str(&vectors).unwrap();
        for (_, mut vector) in vectors.into_iter().filter(|(name, _)| name.starts_with(preset.vectors)) {
            let headers = vector["headers"].as_object_mut().unwrap();
            headers.retain(|name, _| !preset.heads.iter().any(|head| head.contains(&format!("{name}: "))));
            if let Some(Value::String(token)) = headers.get_mut("authorization") {
                *token = format!("{}.{PLACEHOLDER}", token.rsplit_once('.').unwrap().0);
            }
            let mut text = seeds::from_vector(&vector);
            if let Some((before, rest)) = text.split_once("Signature\":\"") {
                text = format!("{before}Signature\":\"{PLACEHOLDER}\"{}", rest.split_once('"').unwrap().1);
            }
            texts.extend(preset.heads.iter().map(|head| format!("{head}{text}")));
        }
    }
    for body in preset.bodies {
        texts.extend(preset.heads.iter().map(|head| format!("{head}\n\n{body}")));
    }
    texts
}
