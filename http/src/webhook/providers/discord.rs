//! The Discord presets. Discord signs with Ed25519, and deliberately sends invalid signatures to check for a 401.

use std::time::Duration;

use ed25519_dalek::VerifyingKey;
use einmal::InvalidSetting;
use http::{HeaderValue, StatusCode, header};

use super::{Provider, decode_all, ids};
use crate::webhook::verify::decode_hex;
use crate::webhook::{Answer, Refused, Verified, Webhook};

const REDELIVERY_PERIOD: Duration = Duration::from_secs(600);

impl Provider {
    /// Creates a provider for Discord's webhook events, from the application's public keys in hex.
    ///
    /// Events have no ID, so they are identified by their content, which includes a timestamp. `PING` is handled
    /// without calling the handler. A signature may be 15 min old, because a redelivery may reuse the original
    /// signature.
    ///
    /// # Errors
    /// Fails if there is no key, or a key is not an Ed25519 public key.
    pub fn discord<T: AsRef<str>>(public_keys: impl IntoIterator<Item = T>) -> Result<Self, InvalidSetting> {
        // Discord requires a content type even though there is no body.
        let received = Answer::empty(StatusCode::NO_CONTENT)
            .header(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        let pong = received.clone();
        let discord = ed25519_provider("discord", public_keys, move |webhook| {
            match webhook.id_at("/type").as_deref() {
                // Type 0 is `PING`.
                Some("0") => Verified::Handshake(pong.clone()),
                _ => Verified::Event(ids::from_object(webhook, &[])),
            }
        })?;
        Ok(discord.received(received).repeats_for(REDELIVERY_PERIOD).tolerance(Duration::from_secs(900)))
    }

    /// Creates a provider for Discord's interactions, such as commands. The event ID is the body's `id`. Discord uses
    /// the handler's result, and does not redeliver. `PING` is handled without calling the handler.
    ///
    /// # Errors
    /// Fails in the same cases as [`discord`](Provider::discord).
    pub fn discord_interactions<T: AsRef<str>>(
        public_keys: impl IntoIterator<Item = T>,
    ) -> Result<Self, InvalidSetting> {
        let classify = |webhook: &Webhook<'_>| match webhook.id_at("/type").as_deref() {
            // For interactions, type 1 is `PING`, and type 1 in the response is `PONG`.
            Some("1") => Verified::Handshake(Answer::json(r#"{"type":1}"#)),
            _ => Verified::Event(webhook.id_at("/id")),
        };
        let discord = ed25519_provider("discord-interactions", public_keys, classify)?;
        Ok(discord.reading("application/json").repeats_for(Duration::ZERO).comes_back(false))
    }
}

/// Creates a provider that verifies Discord's signature, and then calls `classify` to tell events from handshakes.
fn ed25519_provider<T: AsRef<str>>(
    name: &str,
    public_keys: impl IntoIterator<Item = T>,
    classify: impl Fn(&Webhook<'_>) -> Verified + Send + Sync + 'static,
) -> Result<Provider, InvalidSetting> {
    let mut discord = Provider::with_check(name, move |provider, webhook| {
        let time = webhook.header("x-signature-timestamp")?;
        webhook.signed_at(time, "x-signature-timestamp", provider.tolerance)?;
        let signature = decode_hex(webhook.header("x-signature-ed25519")?).unwrap_or_default();
        let is_valid = provider.keys.verify_ed25519(&[time.as_bytes(), webhook.body], &signature);
        if is_valid { Ok(classify(webhook)) } else { Err(Refused::Signature) }
    });
    let problem = "must be the application's public keys, 64 hex digits each, not its token or its secret";
    let read = |text: &str| VerifyingKey::from_bytes(&decode_hex(text)?.try_into().ok()?).ok();
    discord.keys.public = decode_all("public_keys", public_keys, problem, read)?;
    Ok(discord)
}
